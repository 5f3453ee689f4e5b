//! *The metadata tables are consistent* on every master, as a file system check verifies (`fsck(8)`).

use mooseng_meta::MetaState;

/// Returns the violations that the check finds on a master.
pub(crate) fn consistent(master: u64, state: &MetaState) -> Vec<String> {
    mooseng_meta::check(state).iter().map(|found| format!("consistent: master {master}: {found}")).collect()
}
