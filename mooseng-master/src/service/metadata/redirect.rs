//! Redirects reads to another cell.
//!
//! If this cell cannot supply a chunk, it asks the other cells of its directory, the mirrors or members. One that has
//! the same content *offers* its copies, and the reader gets their locations.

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
    if siblings().next().is_none() {
        return Ok(());
    }
    // The chunkservers of earlier releases would serve a newer version than the offered one.
    if state.format_version() < FormatVersion::INTEGRITY {
        return Ok(());
    }
    // Until a restore is confirmed, an absent server may have newer bytes than any other cell.
    if state.timelines().timeline().holds_deletions {
        return Ok(());
    }
    for location in locations {
        let cell = call.cells.state(id);
        let at = (inode(request.inode), ChunkIndex::from_raw(location.index));
        let fails_now = request.unreadable && location.index == request.first_index;
        let is_unreadable = fails_now
            || cell.rounds.remote_reads.has_failed(at, now)
            || missing_at(state, &cell.ledger, at).is_some();
        if !is_unreadable {
            continue;
        }

        let Some(wanted) = call.locator(state, request.session).replaceable(at) else { continue };
        let reads = &mut call.cells.state(id).rounds.remote_reads;
        if fails_now && let Some(waited) = reads.note_failure(wanted, now) {
            let all_report = siblings().all(|sibling| groups.reports().fresh(sibling.id, now).is_some());
            let patience = if all_report { PATIENCE } else { PATIENCE_WITH_SILENT_CELL };
            if waited < patience {
                // This error makes the reader ask again, by when an offer may have arrived.
                return Err(FsError::LeaseHeld.into());
            }
        }
        if let Some(source) = reads.take_source(wanted, now) {
            *location = call.locator(state, request.session).remote_location(&wanted, &source);
        }
    }
    Ok(())
}
