//! The client's credit under quotas: what it may accept from programs without asking (docs/design/usage.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mooseng_types::InodeId;
use mooseng_types::quota::{Account, Amount, ByteCount, QuotaSummary};

use crate::pure::eviction::EvictionFilter;

/// Unused credit is returned after this time.
const IDLE: Duration = Duration::from_secs(5);
/// How long the directory quotas of objects are cached. A restore from the trash changes them without notice.
const TREES_TERM: Duration = Duration::from_secs(60);
/// The most cached objects, and separately owners without a quota.
const CACHED_MAX: usize = 1 << 16;

/// The directory quotas that limit an object.
pub(crate) type Tree = Arc<[Account]>;

/// What a change adds to a quota, depending on which bytes that counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Need {
    pub(crate) length: Amount,
    /// `None` if it was not worked out, because no account was known to count it.
    pub(crate) allocated: Option<Amount>,
}

impl From<Amount> for Need {
    fn from(amount: Amount) -> Self {
        Self { length: amount, allocated: Some(amount) }
    }
}

#[derive(Debug, Default)]
struct Balance {
    left: Amount,
    /// Calls that have spent credit, and have yet to buffer their change.
    spenders: usize,
    /// A thread is taking or returning credit.
    is_busy: bool,
    is_recalled: bool,
    used_at: Duration,
}

/// The outcome of an attempt to spend.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Spending {
    /// These accounts were debited. [`Credits::end_spending`] must follow.
    Spent(Vec<Account>),
    /// The account lacks this much. An amount of zero means that the client must first learn which bytes the account
    /// counts. The account is busy until [`Credits::release`].
    Lacks(Account, Amount),
    /// Another thread is busy with one of the accounts.
    Wait,
}

/// The credit of one client in one cell.
#[derive(Debug, Default)]
pub(crate) struct Credits {
    summary: QuotaSummary,
    /// When the summary was current.
    heard_at: Duration,
    trees: BTreeMap<InodeId, Tree>,
    trees_since: Duration,
    /// The accounts that are known to have no quota.
    unlimited: BTreeSet<Account>,
    /// Which bytes quotas count, where that has mattered.
    counts: BTreeMap<Account, ByteCount>,
    balances: BTreeMap<Account, Balance>,
}

impl Credits {
    pub(crate) fn summary(&self) -> QuotaSummary {
        self.summary
    }

    /// Adopts a notice that was current at this time.
    pub(crate) fn apply_notice(&mut self, (summary, recalled): (QuotaSummary, Vec<Account>), at: Duration) {
        if at < self.heard_at {
            return;
        }
        self.heard_at = at;
        let previous = std::mem::replace(&mut self.summary, summary);
        if previous != summary {
            self.void();
        }
        if at >= self.trees_since + TREES_TERM {
            self.trees = BTreeMap::new();
            self.trees_since = at;
        }
        for account in recalled {
            let balance = self.balances.entry(account).or_default();
            balance.left = Amount::ZERO;
            balance.is_recalled = true;
        }
    }

    /// Stops the use of all credit and cached answers, because quotas have changed or the session has timed out.
    pub(crate) fn void(&mut self) {
        self.trees.clear();
        self.unlimited.clear();
        self.counts.clear();
        for balance in self.balances.values_mut() {
            balance.left = Amount::ZERO;
            balance.is_recalled = true;
        }
    }

    /// Returns the directory quotas of an object; `None` if they are not cached.
    pub(crate) fn tree(&self, inode: InodeId) -> Option<Tree> {
        if self.summary.has_directories { self.trees.get(&inode).cloned() } else { Some(Tree::default()) }
    }

    /// Caches an answer to a question that was asked under this summary.
    pub(crate) fn set_tree(&mut self, inode: InodeId, tree: Tree, asked_under: QuotaSummary) {
        if self.trees.len() >= CACHED_MAX {
            let mut filter = EvictionFilter::default();
            self.trees.retain(|_, _| filter.keeps());
        }
        if asked_under == self.summary && asked_under.has_directories {
            self.trees.insert(inode, tree);
        }
    }

    /// Gives a new object the quotas of its directory.
    pub(crate) fn created(&mut self, parent: InodeId, inode: InodeId) {
        if let Some(tree) = self.trees.get(&parent) {
            self.set_tree(inode, Arc::clone(tree), self.summary);
        }
    }

    /// Whether an account may have a quota.
    pub(crate) fn may_limit(&self, account: Account) -> bool {
        (self.summary.has_owners || matches!(account, Account::Directory(_)))
            && !self.unlimited.contains(&account)
    }

    /// Whether one of these accounts is known to count allocated bytes.
    pub(crate) fn counts_allocated(&self, accounts: &[Account]) -> bool {
        accounts.iter().any(|account| self.counts.get(account) == Some(&ByteCount::Allocated))
    }

    /// Caches an answer to a question that was asked under this summary.
    pub(crate) fn set_counts(&mut self, account: Account, counts: ByteCount, asked_under: QuotaSummary) {
        if self.counts.len() >= CACHED_MAX {
            let mut filter = EvictionFilter::default();
            self.counts.retain(|_, _| filter.keeps());
        }
        if asked_under == self.summary {
            self.counts.insert(account, counts);
        }
    }

    /// Debits all accounts or none, so that no caller holds one while it waits for another.
    pub(crate) fn spend(&mut self, accounts: Vec<Account>, need: impl Into<Need>, now: Duration) -> Spending {
        let Need { length, allocated } = need.into();
        let mut debits = Vec::new();
        for account in accounts {
            let amount = match self.counts.get(&account) {
                _ if !self.may_limit(account) => continue,
                // Both ways of counting give the same amount, so it does not matter which one the account uses.
                _ if allocated == Some(length) => length,
                // The caller did not know that an account counts allocated bytes, and must work out its need again.
                Some(ByteCount::Allocated) if allocated.is_none() => return Spending::Wait,
                Some(counts) => counts.choose(length, allocated.unwrap_or(length)),
                None => return self.lacks(account, Amount::ZERO, now),
            };
            let left = self.balances.get(&account).map_or(Amount::ZERO, |balance| balance.left);
            if !amount.fits(left) {
                return self.lacks(account, amount - left, now);
            }
            if amount != Amount::ZERO {
                self.update(account, |balance| balance.used_at = now);
                debits.push((account, amount));
            }
        }
        for (account, amount) in &debits {
            self.update(*account, |balance| {
                balance.left = balance.left - *amount;
                balance.spenders += 1;
            });
        }
        Spending::Spent(debits.into_iter().map(|(account, _)| account).collect())
    }

    /// Tells the caller to get more credit and marks the account busy, or to wait if another thread is busy with it.
    fn lacks(&mut self, account: Account, lack: Amount, now: Duration) -> Spending {
        let balance = self.balances.entry(account).or_default();
        balance.used_at = now;
        if balance.is_busy {
            Spending::Wait
        } else {
            balance.is_busy = true;
            Spending::Lacks(account, lack)
        }
    }

    pub(crate) fn end_spending(&mut self, accounts: &[Account]) {
        for account in accounts {
            self.update(*account, |balance| balance.spenders -= 1);
        }
    }

    fn update(&mut self, account: Account, change: impl FnOnce(&mut Balance)) {
        change(self.balances.entry(account).or_default());
    }

    /// Records the answer to a request for credit; `None` if the account has no quota.
    pub(crate) fn granted(&mut self, account: Account, credit: Option<Amount>, asked_under: QuotaSummary) {
        match credit {
            _ if asked_under != self.summary => {}
            Some(credit) => self.update(account, |balance| balance.left = balance.left + credit),
            None => {
                if self.unlimited.len() >= CACHED_MAX {
                    let mut filter = EvictionFilter::default();
                    self.unlimited.retain(|_| filter.keeps());
                }
                self.unlimited.insert(account);
            }
        }
    }

    /// Returns the accounts whose credit must be returned. They are busy until [`Self::release`].
    pub(crate) fn take_due(&mut self, now: Duration) -> Vec<Account> {
        let mut due = Vec::new();
        for (account, balance) in &mut self.balances {
            if !balance.is_busy && (balance.is_recalled || now >= balance.used_at + IDLE) {
                balance.is_busy = true;
                due.push(*account);
            }
        }
        due
    }

    /// Gives up the credit of a busy account. Returns whether all that was spent is buffered, and can be flushed.
    pub(crate) fn drain(&mut self, account: Account) -> bool {
        let balance = self.balances.entry(account).or_default();
        balance.left = Amount::ZERO;
        balance.spenders == 0
    }

    /// Ends a thread's work on an account. `is_returned` says that the masters record no credit for it any more.
    pub(crate) fn release(&mut self, account: Account, is_returned: bool) {
        let is_unused = |balance: &Balance| balance.spenders == 0 && !balance.is_recalled;
        // An account that has no quota needs no balance either, once nothing refers to it.
        if is_returned || !self.may_limit(account) && self.balances.get(&account).is_some_and(is_unused) {
            self.balances.remove(&account);
        } else {
            self.update(account, |balance| balance.is_busy = false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: Account = Account::User(1);
    const GROUP: Account = Account::Group(1);
    const SUMMARY: QuotaSummary = QuotaSummary { generation: 1, has_directories: false, has_owners: true };
    const NOW: Duration = Duration::from_secs(1);

    #[test]
    fn each_account_is_debited_by_what_it_counts_once_that_is_known() {
        let mut credits = with_credit(100);
        let need = |allocated: Option<u64>| Need {
            length: Amount::of_bytes(90),
            allocated: allocated.map(Amount::of_bytes),
        };
        assert_eq!(credits.spend(vec![USER], need(None), NOW), Spending::Lacks(USER, Amount::ZERO));
        credits.set_counts(USER, ByteCount::Allocated, SUMMARY);
        credits.release(USER, false);
        assert_eq!(credits.spend(vec![USER], need(None), NOW), Spending::Wait);
        assert_eq!(credits.spend(vec![USER], need(Some(10)), NOW), Spending::Spent(vec![USER]));
        assert_eq!(
            credits.spend(vec![USER], need(Some(91)), NOW),
            Spending::Lacks(USER, Amount::of_bytes(1))
        );
    }

    fn with_credit(bytes: u64) -> Credits {
        let mut credits = Credits::default();
        credits.apply_notice((SUMMARY, vec![]), NOW);
        credits.granted(USER, Some(Amount::of_bytes(bytes)), SUMMARY);
        credits
    }

    #[test]
    fn spending_debits_all_accounts_or_none() {
        let mut credits = with_credit(10);
        let need = Amount::of_bytes(7);
        assert_eq!(credits.spend(vec![USER, GROUP], need, NOW), Spending::Lacks(GROUP, need));
        assert_eq!(credits.spend(vec![USER, GROUP], need, NOW), Spending::Wait);
        credits.granted(GROUP, None, SUMMARY);
        credits.release(GROUP, false);
        assert_eq!(credits.spend(vec![USER, GROUP], need, NOW), Spending::Spent(vec![USER]));
        assert_eq!(credits.spend(vec![USER], need, NOW), Spending::Lacks(USER, Amount::of_bytes(4)));
    }

    #[test]
    fn return_waits_for_spenders_and_holds_up_new_ones() {
        let mut credits = with_credit(10);
        credits.spend(vec![USER], Amount::of_bytes(1), NOW);
        assert_eq!((credits.take_due(NOW), credits.take_due(NOW + IDLE)), (vec![], vec![USER]));
        assert!(!credits.drain(USER));
        assert_eq!(credits.spend(vec![USER], Amount::of_bytes(1), NOW), Spending::Wait);
        credits.end_spending(&[USER]);
        assert!(credits.drain(USER));
    }

    #[test]
    fn changed_quota_voids_credit_and_late_answers() {
        let mut credits = with_credit(10);
        let need = Amount::of_bytes(1);
        credits.apply_notice((QuotaSummary { generation: 2, ..SUMMARY }, vec![]), NOW * 3);
        credits.apply_notice((SUMMARY, vec![]), NOW * 2);
        credits.granted(USER, None, SUMMARY);
        assert_eq!(credits.spend(vec![USER], need, NOW), Spending::Lacks(USER, need));
    }
}
