//! Sends the readers of a chunk that their cell cannot supply to the same content in a mirror or member.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkIndex, FormatVersion, FsError};

use super::call::Call;
use crate::service::decoding::inode;
use crate::service::lost_chunks::missing_at;

/// How long a failed reader waits for an offer if all other cells report.
const PATIENCE: Duration = Duration::from_secs(5);

/// The same if one does not, for example during its election.
const PATIENCE_WITH_SILENT_CELL: Duration = Duration::from_secs(30);

/// Replaces the locations of unreadable chunks by those that other cells have offered.
pub(in crate::service) fn redirect(
    call: &mut Call<'_>,
    state: &MetaState,
    request: &schema::LocateRequest,
    locations: &mut [pb::ChunkLocation],
) -> Result<(), CallError> {
    let groups = call.groups;
    let id = state.cell();
    let now = call.now.mono;
    let siblings = || groups.root().state().cell_map().siblings(id);
    // Earlier chunkservers would serve a newer version. After a restore, an absent server may have the newest bytes.
    if siblings().next().is_none()
        || state.format_version() < FormatVersion::INTEGRITY
        || state.timelines().timeline().holds_deletions
    {
        return Ok(());
    }
    for location in locations {
        let cell = call.cells.state(id);
        let at = (inode(request.inode), ChunkIndex::from_raw(location.index));
        let has_failed = request.unreadable && location.index == request.first_index;
        let is_unreadable = has_failed
            || cell.rounds.remote_reads.has_failed(at, now)
            || missing_at(state, &cell.ledger, at).is_some();
        if !is_unreadable {
            continue;
        }

        let Some(wanted) = call.locator(state, request.session).replaceable(at) else { continue };
        let reads = &mut call.cells.state(id).rounds.remote_reads;
        if has_failed && let Some(waited) = reads.note_failure(wanted, now) {
            let all_report = siblings().all(|sibling| groups.reports().fresh(sibling.id, now).is_some());
            if waited < if all_report { PATIENCE } else { PATIENCE_WITH_SILENT_CELL } {
                return Err(FsError::LeaseHeld.into());
            }
        }
        if let Some(source) = reads.take_source(wanted, now) {
            *location = call.locator(state, request.session).remote_location(&wanted, &source);
        }
    }
    Ok(())
}
