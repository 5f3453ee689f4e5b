//! The keys of tables `U` (usage) and `Q` (quotas). An *account* is a directory, a user or a group
//! (docs/design/usage.md).

use mooseng_types::quota::Account;
use mooseng_types::{CellId, InodeId, SessionId};

/// The progress of the backfill, which adds the objects from before format version 20 to the totals.
pub(crate) const BACKFILL: &[u8] = b"Ub";
/// The prefixes of the rows by account: totals, and changes that have yet to reach them.
pub(crate) const TOTALS: &[u8; 2] = b"Ut";
pub(crate) const CARRIES: &[u8; 2] = b"Uc";
pub(crate) const ALARMS: &[u8; 2] = b"Ua";
pub(crate) const CREDITS: &[u8; 2] = b"Us";
pub(crate) const GENERATION: &[u8] = b"Un";
pub(crate) const QUOTAS: &[u8] = b"Q";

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

pub(crate) fn credit(account: Account, session: SessionId) -> Vec<u8> {
    [&of(CREDITS, account)[..], &session.raw().to_be_bytes()].concat()
}

pub(crate) fn session_in_credit(key: &[u8]) -> SessionId {
    SessionId::from_raw(super::number_at(key, 11))
}

/// Returns the prefix of the quotas that a directory holds: its own and, for the root, those of the owners.
pub(crate) fn quotas(holder: InodeId) -> [u8; 9] {
    super::one(QUOTAS[0], holder.raw())
}

/// Returns the key of an account's quota: the directory that holds it, a NUL, and the account's kind and id. Both are 0
/// for the directory's own quota. A round to a mirror carries the part from the NUL on as the name of an extended
/// attribute. No real name begins with a NUL, so the two cannot collide.
pub(crate) fn quota(cell: CellId, account: Account) -> Vec<u8> {
    let (holder, (kind, id)) = match account {
        Account::Directory(directory) => (directory, (0, 0)),
        owner => (cell.root(), owner.raw()),
    };
    [&quotas(holder)[..], &[0, kind], &id.to_be_bytes()].concat()
}

pub(crate) fn account_in_quota(key: &[u8]) -> Option<Account> {
    match *key.get(9..11)? {
        [0, 0] => Account::from_raw(0, super::number_at(key, 1)),
        [0, kind] => Account::from_raw(kind, super::number_at(key, 11)),
        _ => None,
    }
}
