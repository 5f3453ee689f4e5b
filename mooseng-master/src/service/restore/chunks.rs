//! The requests that concern chunks which repair has yet to find after a restore.

use std::time::Duration;

use mooseng_meta::{ChunkRow, Command, ContentCommand, MetaState};
use mooseng_protocol::{convert, pb};
use mooseng_types::{ChunkId, ChunkVersion};

use crate::group::Now;
use crate::repair::{Inspector, Ledger};
use crate::service::cells::Cells;
use crate::service::cluster::Cluster;

/// Records the encodings that a chunkserver has reported.
pub(crate) fn described(cells: &mut Cells, now: Duration, shards: &[pb::DescribedShard]) {
    for it in shards {
        if let Ok(shard) = convert::replica(it.chunk, it.index)
            && let Some(cell) = cells.led_mut(shard.chunk().cell())
            && let Some(known) = cell.ledger.encoding_mut(shard.chunk(), ChunkVersion::from_raw(it.version))
        {
            let pb::ShardEncoding { data_shards, parity_shards, chunk_length } =
                it.encoding.unwrap_or_default();
            known.add(shard.index(), convert::code(data_shards, parity_shards).ok(), chunk_length);
            cell.ledger.mark(shard.chunk(), now);
        }
    }
}

/// Whether a command would lease a chunk that a lost history may have changed. The write would hide that change, or
/// patch shards that no longer exist.
pub(crate) fn must_wait(
    cluster: &Cluster,
    ledger: &Ledger,
    state: &MetaState,
    now: Now,
    command: &Command,
) -> bool {
    let Command::Content(
        ContentCommand::GrantWrite { inode, index, .. } | ContentCommand::GrantParts { inode, index, .. },
    ) = *command
    else {
        return false;
    };
    if !state.timeline().holds_deletions {
        return false;
    }
    let Some((_, top, row)) = state.locate(inode, index, 1).unwrap_or_default().pop() else { return false };
    let registry = &cluster.registry;
    let inspector = Inspector { state, registry, ledger, now: now.wall };
    let will_report = |(id, _)| {
        registry.get(id).is_some_and(|it| {
            !it.has_reported(state.cell()) && (it.is_up(now.mono) || cluster.is_young(now.mono))
        })
    };
    let is_open = |chunk: ChunkId| {
        state.chunk(chunk).filter(|row| !state.lost_versions(chunk, row).is_empty()).is_some_and(|row| {
            row.layout.replicas(chunk).any(will_report)
                || ledger.sought.contains(chunk) && ledger.is_missing(chunk)
                || inspector.search(chunk, &row).is_some()
        })
    };
    let mut chunks = std::iter::once(top).chain(row.below.as_ref().map(|it| it.chunk));
    row.lease.is_none() && (chunks.any(is_open) || may_be_found(inspector, top, &row))
}

/// Whether the chunks at a file's position are not where their rows say, and the search for them has not ended. A
/// reader would take them for lost.
pub(crate) fn may_be_found(inspector: Inspector<'_>, top: ChunkId, view: &ChunkRow) -> bool {
    let Inspector { state, ledger, .. } = inspector;
    let chunks = || {
        let ids = std::iter::once(top).chain(view.below.as_ref().map(|it| it.chunk));
        ids.filter_map(|chunk| Some((chunk, state.chunk(chunk)?)))
    };
    let is_sought = |(chunk, row): (ChunkId, ChunkRow)| {
        ledger.sought.contains(chunk) || inspector.search(chunk, &row).is_some()
    };
    state.timeline().holds_deletions
        && view.lease.is_none()
        && chunks().any(|(chunk, row)| inspector.is_displaced(chunk, &row))
        && (!ledger.has_reports || !ledger.is_counted() || chunks().any(is_sought))
}
