//! Finds the missing chunk at a file's position, and the writes that must wait for it.

use mooseng_meta::staged_chunks::Position;
use mooseng_meta::{Command, ContentCommand, LeaseConflict, MetaState};
use mooseng_types::ChunkId;

use crate::multiregion::importer::Search;
use crate::repair::Ledger;
use crate::write_lease::NO_SESSION;

/// Returns the missing chunk at a position.
pub(super) fn missing_at(state: &MetaState, ledger: &Ledger, at: Position) -> Option<ChunkId> {
    let (top, _) = state.imports().placed_chunk(at)?;
    state.shared_chunks().stack_ids(top).into_iter().find(|chunk| ledger.is_missing(*chunk))
}

/// Blocks a new lease on a chunk that may be fetched again. It would change the tag by which the chunk is found.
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
    missing_at(state, ledger, (inode, index))?;
    state.imports().extent_to_refetch((inode, index))?;
    search.may_supply((inode, index)).then_some(LeaseConflict { inode, index, holder: NO_SESSION })
}
