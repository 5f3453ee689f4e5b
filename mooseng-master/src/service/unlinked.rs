//! Finds what quotas count of the files that are open and have no name.

use mooseng_meta::MetaState;
use mooseng_types::InodeId;
use mooseng_types::quota::Account;

use crate::registry::sessions::Sessions;

/// The unlinked files that one request examines. Closed ones are reaped within seconds.
const EXAMINED_MAX: usize = 4096;

/// The bytes of one open, unlinked file under one quota.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unlinked {
    pub(super) inode: InodeId,
    pub(super) account: Account,
    pub(super) bytes: u64,
}

/// Returns the charges to the accounts for which `is_wanted` holds.
pub(super) fn charges(
    state: &MetaState,
    sessions: &Sessions,
    is_wanted: impl Fn(Account) -> bool,
) -> Vec<Unlinked> {
    let of_file = |inode| {
        let mut charges = state.accounts().quota_charges(inode);
        charges.retain(|(account, _)| is_wanted(*account));
        let counted = (!charges.is_empty() && sessions.is_open(inode)).then_some(charges);
        counted.into_iter().flatten().map(move |(account, bytes)| Unlinked { inode, account, bytes })
    };
    state
        .namespace()
        // Without quotas nothing is charged, so no file is examined.
        .orphans(if state.accounts().quota_count() == 0 { 0 } else { EXAMINED_MAX })
        .into_iter()
        .flat_map(of_file)
        .collect()
}

/// Returns the bytes of these files.
pub(super) fn total<'a>(files: impl IntoIterator<Item = &'a Unlinked>) -> u64 {
    files.into_iter().map(|file| file.bytes).fold(0, u64::saturating_add)
}
