//! Finds the missing chunk at a file's position, and the writes that must wait for it.

use mooseng_meta::staged_chunks::Position;
use mooseng_meta::{Command, ContentCommand, LeaseConflict, MetaState};
use mooseng_types::ChunkId;

use crate::multiregion::importer::Search;
use crate::repair::Ledger;
use crate::write_lease::NO_SESSION;

/// Returns a missing chunk at a position: the file's chunk there, or one underneath it if that is a patch.
pub(super) fn missing_at(state: &MetaState, ledger: &Ledger, at: Position) -> Option<ChunkId> {
    let (top, _) = state.imports().placed_chunk(at)?;
    state.shared_chunks().stack_ids(top).into_iter().find(|chunk| ledger.is_missing(*chunk))
}

/// Returns a conflict if `command` asks for a write lease on a missing chunk that another cell may still supply. That
/// cell finds the bytes by their content tag, which a new lease would change. No session causes the conflict, so its
/// holder is `NO_SESSION`.
pub(super) fn blocking_loss(
    search: Option<&Search>,
    ledger: &Ledger,
    state: &MetaState,
    command: &Command,
) -> Option<LeaseConflict> {
    let search = search?;
    let Command::Content(
        ContentCommand::GrantWrite { inode, index, .. } | ContentCommand::GrantParts { inode, index, .. },
    ) = *command
    else {
        return None;
    };
    let position = (inode, index);
    let may_be_refetched = missing_at(state, ledger, position).is_some()
        && state.imports().extent_to_refetch(position).is_some()
        && search.may_supply(position);
    may_be_refetched.then_some(LeaseConflict { inode, index, holder: NO_SESSION })
}
