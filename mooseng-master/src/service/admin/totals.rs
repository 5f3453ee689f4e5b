//! What quotas, snapshots and usage queries need to know about a tree's totals.

use mooseng_meta::{Junction, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, InodeId};

use crate::service::decoding::{rejected, require_version};

/// Refuses a feature until the totals are complete.
pub(crate) fn require_totals(state: &MetaState, what: &str) -> Result<(), CallError> {
    require_version(state, FormatVersion::RESILIENCE, what)?;
    if state.accounts().has_usage() {
        return Ok(());
    }
    rejected(format!(
        "{what} are not available until the masters have counted the files from before the upgrade: try again later"
    ))
}

/// Returns the junctions strictly below a directory, each with its path from there. The trees of other cells are
/// attached at them.
pub(crate) fn junctions_below(state: &MetaState, directory: InodeId) -> Vec<pb::JunctionBelow> {
    let below = |junction: &Junction| {
        // The root comes first, so a directory's position is the index of the first component below it.
        let mut above =
            std::iter::once(InodeId::ROOT).chain(junction.components.iter().map(|component| component.inode));
        let depth = above.position(|inode| inode == directory && inode != junction.inode)?;
        let names: Vec<_> =
            junction.components[depth..].iter().map(|component| component.name.as_bytes()).collect();
        Some(pb::JunctionBelow { inode: junction.inode.raw(), path: names.join(&b'/').into() })
    };
    state.cell_map().junctions.values().filter_map(below).collect()
}
