//! Quotas and credit. All times are steady ones.

use std::ops::Bound;

use mooseng_types::quota::{Account, Amount, QuotaSummary};
use mooseng_types::{InodeId, SessionId, TimeNs};

use crate::key::usage as key;
use crate::tables::Accounts;
use crate::usage::Usage;

impl Accounts<'_> {
    /// Returns what every client must know.
    #[must_use]
    #[doc(hidden)]
    pub fn quota_summary(self) -> QuotaSummary {
        let quotas = &self.tables.quotas;
        // The accounts of users and groups sort after those of directories.
        let has_owners = quotas.limits.range(Account::User(0)..).next().is_some();
        QuotaSummary { generation: quotas.generation, has_directories: quotas.has_directories(), has_owners }
    }

    /// Returns the number of quotas.
    #[must_use]
    #[doc(hidden)]
    pub fn quota_count(self) -> usize {
        self.tables.quotas.limits.len()
    }

    /// Returns the accounts with quotas, in order.
    #[doc(hidden)]
    pub fn quotas_after(self, after: Option<Account>) -> impl Iterator<Item = Account> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.tables.quotas.limits.range(range).map(|(account, _)| *account)
    }

    /// Returns the quotas that limit a file, each with the bytes that it counts of the file. None limits a prepaid
    /// file, which takes over the content of files that are about to be deleted.
    #[must_use]
    #[doc(hidden)]
    pub fn quota_charges(self, inode: InodeId) -> Vec<(Account, u64)> {
        let tables = self.tables;
        let Some(row) = tables.inode(inode).filter(|row| row.is_file() && row.size > 0 && !row.is_prepaid())
        else {
            return Vec::new();
        };
        let accounts = tables
            .accounts()
            .quotas_around(inode)
            .into_iter()
            .chain([Account::User(row.uid), Account::Group(row.gid)]);
        let charge = |account| {
            Some((account, Usage::of(&row).amount(tables.quotas.limits.get(&account)?.counts).bytes))
        };
        accounts.filter_map(charge).collect()
    }

    /// Returns the first accounts that have used nine tenths of a limit.
    #[must_use]
    #[doc(hidden)]
    pub fn quotas_near_limit(self, limit: usize) -> Vec<Account> {
        self.tables
            .rows
            .collect(key::ALARMS, &[], limit.min(self.quota_count()), |key, _| key::account_in(key))
    }

    /// Returns the result of a session's latest request for credit.
    #[must_use]
    #[doc(hidden)]
    pub fn last_credit(self, account: Account, session: SessionId) -> Amount {
        self.tables.quotas.credit(account, session).last_grant
    }

    /// Returns the accounts in which a session has more credit than the limits leave, as after a grace period or a lapse.
    #[doc(hidden)]
    pub fn excess_credit(self, session: SessionId, now: TimeNs) -> impl Iterator<Item = Account> {
        let quotas = &self.tables.quotas;
        quotas.accounts_of(session).filter(move |account| {
            self.quota(*account, now)
                .is_none_or(|quota| !quotas.credit(*account, session).left.fits(quota.limit - quota.used))
        })
    }
}
