//! *Every chunk reaches its goal automatically, and no stray copies remain*. This compares the rows with the
//! chunkservers' disks.

use std::collections::BTreeMap;

use mooseng_meta::{ChunkRow, MetaState, ServerMode};
use mooseng_types::{ChunkId, ChunkVersion, FormatVersion, ReplicaId, ServerId, TimeNs};

use super::CopyOnDisk;

/// Each server's copies and shards.
pub(crate) type CopiesOnDisk = BTreeMap<ServerId, Vec<CopyOnDisk>>;

fn copy(on_disk: &CopiesOnDisk, server: ServerId, chunk: ChunkId) -> Option<(ChunkVersion, bool)> {
    replica(on_disk, server, ReplicaId::full_copy(chunk))
}

/// Returns a server's copy or shard.
fn replica(on_disk: &CopiesOnDisk, server: ServerId, wanted: ReplicaId) -> Option<(ChunkVersion, bool)> {
    let copies = on_disk.get(&server)?;
    let (_, version, in_doubt) = copies.iter().find(|(replica_id, ..)| *replica_id == wanted)?;
    Some((*version, *in_doubt))
}

/// Returns the servers that hold good shards of a chunk.
fn good_shards(on_disk: &CopiesOnDisk, chunk: ChunkId, row: &ChunkRow) -> Vec<ServerId> {
    let is_good = |(server, replica_id): &(ServerId, ReplicaId)| {
        replica(on_disk, *server, *replica_id)
            .is_some_and(|(version, in_doubt)| version == row.committed && !in_doubt)
    };
    row.layout.replicas(chunk).filter(is_good).map(|(server, _)| server).collect()
}

fn counted(row: &ChunkRow) -> &[ServerId] {
    row.layout.copies().unwrap_or_default()
}

/// Whether each of a server's chunks is also available elsewhere, intact and equally new.
pub(crate) fn is_expendable(state: &MetaState, on_disk: &CopiesOnDisk, server: ServerId) -> bool {
    state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX).into_iter().all(|(chunk, row)| {
        if let Some(code) = row.layout.code() {
            let good = good_shards(on_disk, chunk, &row);
            let has_one = row.layout.replicas(chunk).any(|(other, _)| other == server);
            let left = good.iter().filter(|other| **other != server).count();
            return !has_one || left >= usize::from(code.data());
        }
        let others = counted(&row).iter().filter(|other| **other != server);
        let newest =
            copy(on_disk, server, chunk).map_or(row.committed, |(version, _)| version.max(row.committed));
        let is_current = |other: &&ServerId| {
            copy(on_disk, **other, chunk).is_some_and(|(version, in_doubt)| version >= newest && !in_doubt)
        };
        !counted(&row).contains(&server) || others.filter(is_current).count() > 0
    })
}

/// Checks that every unleased chunk with a good copy meets its goal and has no copy on a draining server. No chunk may
/// stay in doubt if the format version supports reconciliation. `now` is the leader's time, since old content may need
/// more copies.
pub(crate) fn heals(state: &MetaState, on_disk: &CopiesOnDisk, now: TimeNs) -> Vec<String> {
    let drained: Vec<ServerId> = state
        .servers()
        .into_iter()
        .filter(|row| row.mode == ServerMode::Draining)
        .map(|row| row.server)
        .collect();
    let mut problems = Vec::new();
    for (chunk, row) in state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX) {
        if row.lease.is_some() {
            problems.push(format!("heals: {chunk} still has a lease"));
        }
        if let Some(code) = row.layout.code() {
            let (good, all) = (good_shards(on_disk, chunk, &row).len(), usize::from(code.shards()));
            if good < all {
                problems.push(format!("heals: {chunk} has {good} of {all} shards: {row:?}"));
            }
            continue;
        }
        let wanted = state
            .goals()
            .goal_of(chunk, &row, now)
            .map_or(1, |(goal, _)| goal.while_written().copies().len());
        let quiet = row.lease.is_none() && row.committed == row.granted && !row.differs;
        let states: Vec<_> =
            counted(&row).iter().map(|server| (*server, copy(on_disk, *server, chunk))).collect();
        let is_good = |(version, in_doubt): (ChunkVersion, bool)| version >= row.committed && !in_doubt;
        let good = states.iter().filter(|(_, state)| state.is_some_and(is_good)).count();
        let all_reported = states.iter().all(|(_, state)| state.is_some());
        if state.format_version() >= FormatVersion::CLASSES
            && good == 0
            && all_reported
            && !states.is_empty()
            && row.committed.raw() > 0
        {
            problems.push(format!("heals: {chunk} stays in doubt: {states:?}, {row:?}"));
        }
        if quiet && good > 0 && good < wanted {
            problems.push(format!("heals: {chunk} has {good} of {wanted} copies: {states:?}, {row:?}"));
        }
        if let Some(server) =
            counted(&row).iter().find(|server| quiet && good >= wanted && drained.contains(server))
        {
            problems.push(format!("heals: {chunk} has a copy on {server}, which is drained: {row:?}"));
        }
    }
    problems
}

/// Whether every copy listed in a row exists. Some may be missing permanently: if all copies are in doubt, or if copies
/// may differ and the format version lacks reconciliation.
pub(crate) fn all_copies_exist(state: &MetaState, on_disk: &CopiesOnDisk) -> bool {
    let rows = state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
    let is_there =
        |(server, replica_id): (ServerId, ReplicaId)| replica(on_disk, server, replica_id).is_some();
    rows.iter().all(|(chunk, row)| row.layout.replicas(*chunk).all(is_there))
}

/// Checks that every copy on a server is listed in a row or pending deletion.
pub(crate) fn no_orphan_chunk(state: &MetaState, on_disk: &CopiesOnDisk) -> Vec<String> {
    let mut problems = Vec::new();
    for (server, copies) in on_disk {
        for (replica_id, version, in_doubt) in
            copies.iter().filter(|(replica_id, ..)| replica_id.chunk().cell() == state.cell())
        {
            let chunk = replica_id.chunk();
            let is_counted = match state.chunk(chunk) {
                // Nothing is removed while too few copies exist or a write is in progress.
                Some(row) if row.layout.code().is_some() => {
                    row.layout.replicas(chunk).any(|counted| counted == (*server, *replica_id))
                        || good_shards(on_disk, chunk, &row).len() < row.layout.replicas(chunk).count()
                        // A client is waiting to write it.
                        || row.committed != row.granted
                }
                Some(row) => {
                    (replica_id.is_full_copy() && counted(&row).contains(server))
                        || counted(&row).len() < 2
                        || row.lease.is_some()
                        || row.committed != row.granted
                        || row.differs
                        || has_doubt(on_disk, &row, chunk)
                }
                None => state.chunk_table().is_dead(chunk),
            };
            if !is_counted {
                problems.push(format!(
                    "no_orphan_chunk: {server} has {replica_id} in {version}, in doubt: {in_doubt}: {:?}",
                    state.chunk(chunk)
                ));
            }
        }
    }
    problems
}

/// Whether a listed copy is not good, which blocks the removal of unlisted ones.
fn has_doubt(on_disk: &CopiesOnDisk, row: &ChunkRow, chunk: ChunkId) -> bool {
    let bad = |server: &ServerId| {
        copy(on_disk, *server, chunk).is_none_or(|(version, in_doubt)| in_doubt || version < row.committed)
    };
    counted(row).iter().any(bad)
}
