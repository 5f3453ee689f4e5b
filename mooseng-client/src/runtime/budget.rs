//! Limits the bytes held at once. A permit returns its bytes when dropped.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mooseng_env::Signal;

use crate::lock;

/// A byte limit for all cells together. A cell may exceed it while it holds at most `guaranteed` bytes, because stalled
/// cells never return theirs.
#[derive(Debug)]
pub(crate) struct SharedBudget {
    limit: usize,
    guaranteed: usize,
    used: Mutex<usize>,
    freed: Signal,
}

/// One cell's part of a [`SharedBudget`].
#[derive(Debug)]
pub(crate) struct Budget {
    shared: Arc<SharedBudget>,
    /// Changed only while the total is locked.
    own: AtomicUsize,
}

/// Some of a budget's bytes.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Arc<Budget>,
    bytes: usize,
}

impl SharedBudget {
    pub(crate) fn new(limit: usize, guaranteed: usize) -> Arc<Self> {
        Arc::new(Self { limit, guaranteed, used: Mutex::new(0), freed: Signal::default() })
    }

    /// Returns the part of a new cell.
    pub(crate) fn part(self: &Arc<Self>) -> Arc<Budget> {
        Arc::new(Budget { shared: Arc::clone(self), own: AtomicUsize::new(0) })
    }

    /// Returns the bytes in use.
    pub(crate) fn used(&self) -> usize {
        *lock(&self.used)
    }
}

impl Budget {
    /// Returns an empty permit, to merge others into.
    pub(crate) fn empty_permit(self: &Arc<Self>) -> Permit {
        Permit { budget: Arc::clone(self), bytes: 0 }
    }

    /// Acquires `bytes`, waiting at most `time_limit`. Returns `None` on timeout.
    pub(crate) fn acquire(self: &Arc<Self>, bytes: usize, time_limit: Duration) -> Option<Permit> {
        let shared = &*self.shared;
        let used = lock(&shared.used);
        let fits = |used: &usize| {
            *used + bytes <= shared.limit || self.own.load(Ordering::Relaxed) + bytes <= shared.guaranteed
        };
        let mut used = if fits(&used) {
            used
        } else {
            let waited = shared.freed.wait_timeout_while(used, time_limit, |used| !fits(used));
            waited.unwrap_or_else(std::sync::PoisonError::into_inner).0
        };
        if !fits(&used) {
            return None;
        }
        *used += bytes;
        self.own.fetch_add(bytes, Ordering::Relaxed);
        Some(Permit { budget: Arc::clone(self), bytes })
    }

    fn release(&self, bytes: usize) {
        if bytes > 0 {
            let mut used = lock(&self.shared.used);
            *used -= bytes;
            self.own.fetch_sub(bytes, Ordering::Relaxed);
            drop(used);
            self.shared.freed.notify_all();
        }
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
        let budget = SharedBudget::new(10, 2).part();
        let mut held = budget.empty_permit();
        held.merge(budget.acquire(6, Duration::ZERO).unwrap());
        assert!(budget.acquire(5, Duration::ZERO).is_none());
        held.keep(5);
        held.merge(budget.acquire(5, Duration::ZERO).unwrap());
        assert_eq!(budget.shared.used(), 10);
        drop(held);
        assert_eq!(budget.shared.used(), 0);
    }

    #[test]
    fn stalled_cell_leaves_others_their_guaranteed_bytes() {
        let shared = SharedBudget::new(10, 2);
        let (stalled, healthy) = (shared.part(), shared.part());
        let _stuck = stalled.acquire(10, Duration::ZERO).unwrap();
        let held = healthy.acquire(2, Duration::ZERO).unwrap();
        assert!(healthy.acquire(1, Duration::ZERO).is_none() && stalled.acquire(1, Duration::ZERO).is_none());
        drop(held);
        assert!(healthy.acquire(2, Duration::ZERO).is_some());
    }

    #[test]
    fn acquire_blocks_until_bytes_are_released() {
        let budget = SharedBudget::new(10, 2).part();
        let held = budget.acquire(10, Duration::ZERO).unwrap();
        let other = Arc::clone(&budget);
        let waiter =
            std::thread::spawn(move || other.acquire(10, Duration::from_secs(10)).map(|permit| permit.bytes));
        drop(held);
        assert_eq!(waiter.join().unwrap(), Some(10));
    }
}
