//! Converts and interprets the messages about quotas.

use mooseng_types::quota::{Account, Amount, QuotaSummary, UNLIMITED};

use crate::convert::BadMessage;
use crate::pb;

impl From<Account> for pb::QuotaAccount {
    fn from(account: Account) -> Self {
        let (kind, id) = account.raw();
        Self { kind: kind.into(), id }
    }
}

/// Converts an account that must be present.
pub fn account(wire: Option<pb::QuotaAccount>) -> Result<Account, BadMessage> {
    wire.and_then(|account| Account::from_raw(account.kind.try_into().ok()?, account.id))
        .ok_or(BadMessage { field: "account" })
}

impl From<Amount> for pb::QuotaAmount {
    fn from(Amount { inodes, bytes }: Amount) -> Self {
        Self { inodes, bytes }
    }
}

/// Converts an amount; an absent one is zero.
#[must_use]
pub fn amount(wire: Option<pb::QuotaAmount>) -> Amount {
    wire.map_or(Amount::ZERO, |amount| Amount { inodes: amount.inodes, bytes: amount.bytes })
}

impl pb::QuotaNotice {
    /// Returns the summary and the recalled accounts.
    #[must_use]
    pub fn parse(&self) -> (QuotaSummary, Vec<Account>) {
        let Self { generation, has_directories, has_owners, .. } = *self;
        let recalled = self.recalled.iter().filter_map(|recalled| account(Some(*recalled)).ok()).collect();
        (QuotaSummary { generation, has_directories, has_owners }, recalled)
    }
}

impl pb::QuotaStatus {
    /// Names the account for a person.
    #[must_use]
    pub fn subject(&self) -> String {
        let name = match account(self.account) {
            Ok(Account::Directory(inode)) if self.has_moved => {
                format!("directory {inode}, formerly {}", String::from_utf8_lossy(&self.path))
            }
            Ok(Account::Directory(_)) | Err(_) => {
                format!("directory {}", String::from_utf8_lossy(&self.path))
            }
            Ok(owner) => owner.to_string(),
        };
        if self.cell == 0 { name } else { format!("{name} in cell {}", self.cell) }
    }

    /// Returns the name, the usage and the lower limit of each resource that has a limit.
    pub fn resources(&self) -> impl Iterator<Item = (&'static str, u64, u64)> {
        let used = amount(self.used);
        let limit = amount(self.soft).zip(amount(self.hard), u64::min);
        [("bytes", used.bytes, limit.bytes), ("inodes", used.inodes, limit.inodes)]
            .into_iter()
            .filter(|(_, _, limit)| *limit != UNLIMITED)
    }

    /// Whether a limit that is in force is reached.
    #[must_use]
    pub fn is_full(&self) -> bool {
        // The room must take one more inode and one more byte.
        let room = amount(self.limit) - amount(self.used);
        !Amount::object(1).fits(room)
    }
}
