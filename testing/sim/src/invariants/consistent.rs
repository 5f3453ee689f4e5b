//! *The metadata tables are consistent* on every master, as a file system check verifies (`fsck(8)`).

use mooseng_meta::MetaState;

/// Returns the violations that the check finds on a master. No run restores a whole group, so none may seem restored.
pub(crate) fn consistent(master: u64, state: &MetaState) -> Vec<String> {
    let mut found: Vec<_> = mooseng_meta::check(state).iter().map(ToString::to_string).collect();
    found.extend(
        state.timelines().timeline().holds_deletions.then(|| "a fault was taken for a restore".to_owned()),
    );
    found.iter().map(|found| format!("consistent: master {master}: {found}")).collect()
}
