//! The totals of trees.

use mooseng_types::quota::{Account, Amount, ByteCount};
use mooseng_types::{ClassId, FormatVersion, FsError, InodeId};

use crate::tables::Accounts;
use crate::usage::{Backfill, Usage};

impl Accounts<'_> {
    /// Whether the totals include all objects.
    #[must_use]
    #[doc(hidden)]
    pub fn has_usage(self) -> bool {
        self.tables.accounting.backfill == Backfill::Done
    }

    /// Whether [`AdvanceUsage`](crate::ClusterCommand::AdvanceUsage) has work.
    #[must_use]
    #[doc(hidden)]
    pub fn has_usage_work(self) -> bool {
        self.tables.format_version >= FormatVersion::RESILIENCE
            && (!self.has_usage() || self.tables.accounting.has_carries)
    }

    /// Returns what a quota of this account would count.
    #[must_use]
    #[doc(hidden)]
    pub fn used_by(self, account: Account) -> Amount {
        self.counted_by(account, ByteCount::Length)
    }

    /// Like [`Self::used_by`], for a quota that counts these bytes.
    #[must_use]
    #[doc(hidden)]
    pub fn counted_by(self, account: Account, counts: ByteCount) -> Amount {
        self.account_usage(account).amount(counts)
    }

    /// Returns the totals of an object and everything below it.
    #[doc(hidden)]
    pub fn usage(self, inode: InodeId) -> Result<Usage, FsError> {
        let mut usage = Usage::of(&self.tables.need(inode)?);
        usage.add(&self.account_usage(Account::Directory(inode)), 1);
        Ok(usage)
    }

    /// Returns the bytes of copies and shards that the classes' goals require.
    #[must_use]
    #[doc(hidden)]
    pub fn stored_bytes(self, usage: &Usage) -> i128 {
        let stored = |(class, bytes): (&ClassId, &i128)| {
            let goal = self.tables.goals().class_or_default(*class)?.keep;
            Some(match goal.code() {
                Some(code) => bytes * i128::from(code.shards()) / i128::from(code.data()),
                None => bytes * goal.copies().len() as i128,
            })
        };
        usage.by_class.iter().filter_map(stored).sum()
    }
}
