//! *While the cluster is Protected, no committed chunk depends on one region* (see docs/design/regions.md). Regions are
//! those in which the simulator runs the servers, not those in the rows, and the disks must hold what the rows list.

use std::collections::BTreeMap;

use mooseng_meta::{ChunkRow, MetaState};
use mooseng_types::{ChunkId, ReplicaId, ServerId};

use super::CopiesOnDisk;

/// Returns the chunks that the loss of some region would destroy. A server that is absent from `on_disk` is assumed to
/// hold what the rows list. A copy in doubt counts, since it has all synced data.
pub(crate) fn survives_region(
    state: &MetaState,
    regions: &BTreeMap<ServerId, usize>,
    on_disk: &CopiesOnDisk,
) -> Vec<String> {
    let chunks = state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
    let problem = |(chunk, row): (ChunkId, ChunkRow)| {
        let region = critical_region(chunk, &row, regions, on_disk)?;
        Some(format!(
            "survives_region: the cluster is Protected, but {chunk} depends on region {region}: {row:?}"
        ))
    };
    chunks.into_iter().filter(|(_, row)| !row.is_uncommitted()).filter_map(problem).collect()
}

/// Returns a region without which too few copies or shards of a chunk remain.
fn critical_region(
    chunk: ChunkId,
    row: &ChunkRow,
    regions: &BTreeMap<ServerId, usize>,
    on_disk: &CopiesOnDisk,
) -> Option<usize> {
    let is_stored = |(server, replica): &(ServerId, ReplicaId)| {
        on_disk.get(server).is_none_or(|copies| {
            copies.iter().any(|(stored, version, _)| stored == replica && *version >= row.committed)
        })
    };
    let stored = row.layout.replicas(chunk).filter(is_stored);
    let holders: Vec<usize> = stored.filter_map(|(server, _)| regions.get(&server).copied()).collect();
    let needed = row.layout.code().map_or(1, |code| usize::from(code.data()));
    regions.values().copied().find(|lost| holders.iter().filter(|region| *region != lost).count() < needed)
}
