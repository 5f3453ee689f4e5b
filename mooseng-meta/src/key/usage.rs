//! The keys of table `U`.

use mooseng_types::quota::Account;

/// The progress of the backfill.
pub(crate) const BACKFILL: &[u8] = b"Ub";
/// The prefixes of the rows by account: totals, and changes that have yet to reach them.
pub(crate) const TOTALS: &[u8; 2] = b"Ut";
pub(crate) const CARRIES: &[u8; 2] = b"Uc";

pub(crate) fn of(table: &[u8; 2], account: Account) -> [u8; 11] {
    let (kind, id) = account.raw();
    let mut key = [kind; 11];
    key[..2].copy_from_slice(table);
    key[3..].copy_from_slice(&id.to_be_bytes());
    key
}

/// Returns the account in a key that begins like one from [`of`].
pub(crate) fn account_in(key: &[u8]) -> Account {
    let account = key.get(2).and_then(|kind| Account::from_raw(*kind, super::number_at(key, 3)));
    account.unwrap_or_else(|| crate::damage::stop(key, None, "invalid account"))
}
