//! Limits the bytes held at once. A permit returns its bytes when dropped.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mooseng_env::Signal;

use crate::lock;

/// A byte limit.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    used: Mutex<usize>,
    freed: Signal,
}

/// Some of a budget's bytes.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    /// A budget of `limit` bytes, none of them in use.
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, used: Mutex::new(0), freed: Signal::default() })
    }

    /// Returns an empty permit, to merge others into.
    pub(crate) fn empty_permit(self: &Arc<Self>) -> Permit {
        Permit { budget: Arc::clone(self), bytes: 0 }
    }

    /// Acquires `bytes`, waiting at most `time_limit`. Returns `None` on timeout.
    pub(crate) fn acquire(self: &Arc<Self>, bytes: usize, time_limit: Duration) -> Option<Permit> {
        let used = lock(&self.used);
        let fits = |used: &usize| *used + bytes <= self.limit;
        let mut used = if fits(&used) {
            used
        } else {
            let waited = self.freed.wait_timeout_while(used, time_limit, |used| !fits(used));
            waited.unwrap_or_else(std::sync::PoisonError::into_inner).0
        };
        if !fits(&used) {
            return None;
        }
        *used += bytes;
        Some(Permit { budget: Arc::clone(self), bytes })
    }

    fn release(&self, bytes: usize) {
        if bytes > 0 {
            *lock(&self.used) -= bytes;
            self.freed.notify_all();
        }
    }

    /// Returns the bytes in use.
    pub(crate) fn used(&self) -> usize {
        *lock(&self.used)
    }
}

impl Permit {
    /// Releases any bytes beyond `bytes`.
    pub(crate) fn keep(&mut self, bytes: usize) {
        let surplus = self.bytes.saturating_sub(bytes);
        self.bytes -= surplus;
        self.budget.release(surplus);
    }

    /// Merges `other`, which must belong to the same budget.
    pub(crate) fn merge(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.budget, &other.budget));
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_permit_returns_its_bytes() {
        let budget = Budget::new(10);
        let mut held = budget.empty_permit();
        held.merge(budget.acquire(6, Duration::ZERO).unwrap());
        assert!(budget.acquire(5, Duration::ZERO).is_none());
        held.keep(5);
        held.merge(budget.acquire(5, Duration::ZERO).unwrap());
        assert_eq!(budget.used(), 10);
        drop(held);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn acquire_blocks_until_bytes_are_released() {
        let budget = Budget::new(10);
        let held = budget.acquire(10, Duration::ZERO).unwrap();
        let other = Arc::clone(&budget);
        let waiter =
            std::thread::spawn(move || other.acquire(10, Duration::from_secs(10)).map(|permit| permit.bytes));
        drop(held);
        assert_eq!(waiter.join().unwrap(), Some(10));
    }
}
