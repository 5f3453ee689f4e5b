//! The lock around the [`Budget`] for dirty data. A permit returns its bytes when dropped.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Condvar;
use parking_lot::Mutex;

use crate::pure::writeback::budget::{Budget, Group, Share};

/// The budget of all cells together.
#[derive(Debug)]
pub(crate) struct SharedBudget {
    budget: Mutex<Budget>,
    freed: Condvar,
}

/// One file's part of a [`SharedBudget`].
#[derive(Debug)]
pub(crate) struct Account {
    shared: Arc<SharedBudget>,
    /// Locked after the budget.
    share: Mutex<Share>,
}

/// Some of an account's bytes.
#[derive(Debug)]
pub(crate) struct Permit {
    account: Arc<Account>,
    bytes: usize,
    is_stalled: bool,
}

impl SharedBudget {
    pub(crate) fn new(limit: usize, guaranteed: usize) -> Arc<Self> {
        Arc::new(Self { budget: Mutex::new(Budget::new(limit, guaranteed)), freed: Condvar::default() })
    }

    /// Returns an empty permit of a new account, to merge others into.
    pub(crate) fn empty_permit(self: &Arc<Self>) -> Permit {
        let account = Arc::new(Account { shared: Arc::clone(self), share: Mutex::default() });
        Permit { account, bytes: 0, is_stalled: false }
    }

    /// Returns the bytes in use.
    pub(crate) fn used(&self) -> usize {
        self.budget.lock().used()
    }
}

impl Account {
    /// Acquires `bytes` within the cell's `span`, waiting at most `time_limit`. Returns `None` on timeout.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        group: Group,
        bytes: usize,
        span: usize,
        time_limit: Duration,
    ) -> Option<Permit> {
        // This predicate also takes the bytes: when it returns `false`, they belong to the share.
        let is_full = |budget: &mut Budget| !budget.take(&mut self.share.lock(), group, bytes, span);
        let wait = self.shared.freed.wait_while_for(&mut self.shared.budget.lock(), is_full, time_limit);
        if wait.timed_out() {
            return None;
        }
        Some(Permit { account: Arc::clone(self), bytes, is_stalled: false })
    }

    fn change(&self, change: impl FnOnce(&mut Budget, &mut Share)) {
        change(&mut self.shared.budget.lock(), &mut self.share.lock());
        self.shared.freed.notify_all();
    }
}

impl Permit {
    pub(crate) fn account(&self) -> Arc<Account> {
        Arc::clone(&self.account)
    }

    /// Releases any bytes beyond `bytes`.
    pub(crate) fn keep(&mut self, bytes: usize) {
        let surplus = self.bytes.saturating_sub(bytes);
        if surplus > 0 {
            self.bytes = bytes;
            self.account.change(|budget, share| budget.release(share, surplus));
        }
    }

    /// Records whether the account's data waits for a retry. Only one of its permits may do so.
    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        if self.is_stalled != is_stalled {
            self.is_stalled = is_stalled;
            self.account.change(|budget, share| budget.set_stalled(share, is_stalled));
        }
    }

    /// Merges `other`, which must belong to the same account.
    pub(crate) fn merge(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.account, &other.account));
        // `other` is emptied, so that its drop returns nothing to the budget.
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.keep(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: Group = (mooseng_types::CellId::ROOT, None);

    #[test]
    fn dropped_permit_returns_its_bytes() {
        let mut held = SharedBudget::new(10, 2).empty_permit();
        let account = held.account();
        held.merge(account.acquire(GROUP, 6, usize::MAX, Duration::ZERO).unwrap());
        assert!(account.acquire(GROUP, 5, usize::MAX, Duration::ZERO).is_none());
        held.keep(5);
        held.merge(account.acquire(GROUP, 5, usize::MAX, Duration::ZERO).unwrap());
        assert_eq!(account.shared.used(), 10);
        drop(held);
        assert_eq!(account.shared.used(), 0);
    }

    #[test]
    fn acquire_blocks_until_bytes_are_released() {
        let account = SharedBudget::new(10, 2).empty_permit().account();
        let held = account.acquire(GROUP, 10, usize::MAX, Duration::ZERO).unwrap();
        let waiter = std::thread::spawn(move || {
            account.acquire(GROUP, 10, usize::MAX, Duration::from_secs(10)).map(|permit| permit.bytes)
        });
        drop(held);
        assert_eq!(waiter.join().unwrap(), Some(10));
    }
}
