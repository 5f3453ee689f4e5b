//! The requests that concern chunks which repair has yet to find after a restore.

use std::time::Duration;

use mooseng_meta::{ChunkRow, Command, ContentCommand, MetaState};
use mooseng_protocol::{convert, pb};
use mooseng_types::{ChunkId, ChunkVersion, FsError};

use crate::group::Now;
use crate::repair::{Availability, Inspector, Ledger};
use crate::service::cells::Cells;
use crate::service::cluster::Cluster;

/// Records the encodings that a chunkserver has reported.
pub(crate) fn record_encodings(cells: &mut Cells, now: Duration, shards: &[pb::DescribedShard]) {
    for reported in shards {
        if let Ok(shard) = convert::replica(reported.chunk, reported.index)
            && let Some(cell) = cells.led_mut(shard.chunk().cell())
            && let Some(known) =
                cell.ledger.encoding_mut(shard.chunk(), ChunkVersion::from_raw(reported.version))
        {
            let pb::ShardEncoding { data_shards, parity_shards, chunk_length } =
                reported.encoding.unwrap_or_default();
            known.add(shard.index(), convert::code(data_shards, parity_shards).ok(), chunk_length);
            cell.ledger.mark(shard.chunk(), now);
        }
    }
}

/// Refuses a command that would lease a chunk which a lost history may have changed. A lost history is what happened
/// between the backup and the restore of the metadata. The write would hide that change, or patch shards that no longer
/// exist. The client repeats the request after [`FsError::LeaseHeld`].
pub(crate) fn check_grant(
    cluster: &Cluster,
    ledger: &Ledger,
    state: &MetaState,
    now: Now,
    command: &Command,
) -> Result<(), FsError> {
    let Command::Content(
        ContentCommand::GrantWrite { inode, index, .. } | ContentCommand::GrantParts { inode, index, .. },
    ) = *command
    else {
        return Ok(());
    };
    let placed =
        if state.timelines().was_restored() { state.imports().placed_chunk((inode, index)) } else { None };
    let Some((top, top_row)) = placed.filter(|(_, row)| row.lease.is_none()) else { return Ok(()) };
    let registry = &cluster.registry;
    // Deletions are held until an operator confirms the restore.
    let is_unconfirmed = state.timelines().timeline().holds_deletions;
    let inspector = Inspector::new(state, registry, ledger, now.wall, now.mono);
    let will_report = |(id, _)| {
        registry.get(id).is_some_and(|server| {
            !server.has_reported(state.cell()) && (server.is_up(now.mono) || cluster.is_young(now.mono))
        })
    };
    // A chunk is displaced if the servers in its row have not reported enough replicas for a read. It is undecided if:
    // - repair has a search for it, and the restore is unconfirmed or the chunk is displaced;
    // - the restore is unconfirmed, and one of its servers has yet to report; or
    // - it is displaced, and the ledger still lists it as sought.
    let is_undecided = |(chunk, row): (ChunkId, ChunkRow)| {
        (is_unconfirmed || inspector.is_displaced(chunk, &row)) && inspector.search(chunk, &row).is_some()
            || is_unconfirmed && row.layout.replicas(chunk).any(will_report)
            || ledger.sought.contains(chunk) && inspector.is_displaced(chunk, &row)
    };
    if restored_chunks(state, top, &top_row).any(is_undecided) {
        return Err(FsError::LeaseHeld);
    }
    // Before the confirmation, every displaced chunk counts as missing. Afterwards the ledger must agree, and the chunk
    // must have no damaged copies, because those may yet be salvaged, as in any cluster.
    let is_missing = |(chunk, row): &(ChunkId, ChunkRow)| {
        (is_unconfirmed || ledger.is_missing(*chunk) && registry.damaged(*chunk).next().is_none())
            && inspector.is_displaced(*chunk, row)
    };
    let Some((chunk, row)) = restored_chunks(state, top, &top_row).find(is_missing) else { return Ok(()) };
    let is_absent = |(server, _)| ledger.availabilities.of(server) != Availability::Serving;
    // The writer waits while reports are incomplete, or while a server that may have the chunk is away: any server
    // before the confirmation, and afterwards one of its own.
    let may_appear = !(ledger.has_reports && ledger.is_counted())
        || is_unconfirmed && ledger.availabilities.away() > 0
        || row.layout.replicas(chunk).any(is_absent);
    Err(if may_appear { FsError::LeaseHeld } else { FsError::Io })
}

/// Returns those chunks at a file's position that have not been written since a restore. The position has `top` and, if
/// that is a patch, the chunks underneath it.
fn restored_chunks(
    state: &MetaState,
    top: ChunkId,
    top_row: &ChunkRow,
) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
    std::iter::once(top)
        .chain(top_row.below.iter().flat_map(|below| state.shared_chunks().stack_ids(below.chunk)))
        .filter_map(|chunk| Some((chunk, state.chunk(chunk)?)))
        .filter(|(chunk, row)| !state.timelines().lost_versions(*chunk, row).is_empty())
}

/// Whether the chunks at a file's position are not where their rows say, and the search for them has not ended. A
/// reader would take them for lost.
pub(crate) fn may_be_found(inspector: Inspector<'_>, top: ChunkId, top_row: &ChunkRow) -> bool {
    let Inspector { state, ledger, .. } = inspector;
    let chunks = || restored_chunks(state, top, top_row);
    let is_sought = |(chunk, row): (ChunkId, ChunkRow)| {
        ledger.sought.contains(chunk) || inspector.search(chunk, &row).is_some()
    };
    state.timelines().timeline().holds_deletions
        && top_row.lease.is_none()
        && chunks().any(|(chunk, row)| inspector.is_displaced(chunk, &row))
        && (!ledger.has_reports || !ledger.is_counted() || chunks().any(is_sought))
}
