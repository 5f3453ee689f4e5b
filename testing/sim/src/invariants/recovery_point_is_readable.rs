//! *A reported recovery point can be read in full* (docs/mirrors.md). A report may lag behind the loss of a disk, but
//! only for [`NOTICED_WITHIN`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState};
use mooseng_types::ChunkId;

use super::CopiesOnDisk;

/// Covers a chunkserver's report, the leader's assessment, and the age at which a cell's report is stale.
pub(crate) const NOTICED_WITHIN: Duration = Duration::from_secs(5);

/// The chunks of a cell's files that no disk can supply, and since when.
#[derive(Debug, Default)]
pub(crate) struct UnreadableChunks(BTreeMap<ChunkId, Duration>);

impl UnreadableChunks {
    /// Compares the rows with the disks.
    pub(crate) fn observe(&mut self, state: &MetaState, on_disk: &CopiesOnDisk, now: Duration) {
        let mut rows = state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
        rows.retain(|(chunk, row)| {
            let is_named = !row.is_detached()
                && state
                    .namespace()
                    .getattr(state.shared_chunks().position_of(*chunk, row).0)
                    .is_ok_and(|attr| attr.nlink > 0);
            is_named && !row.is_uncommitted() && is_lost(*chunk, row, on_disk)
        });
        self.0 = rows.iter().map(|(chunk, _)| (*chunk, self.0.get(chunk).copied().unwrap_or(now))).collect();
    }

    /// Returns the violation, if any, by a recovery point that was reported at this time.
    pub(crate) fn check(&self, reported: Duration) -> Option<String> {
        let (chunk, since) = self.0.iter().find(|(_, since)| **since + NOTICED_WITHIN <= reported)?;
        Some(format!("recovery_point_is_readable: one is reported, although {chunk} was lost at {since:?}"))
    }
}

/// A server that is down is assumed to have its replica.
fn is_lost(chunk: ChunkId, row: &ChunkRow, on_disk: &CopiesOnDisk) -> bool {
    let present = row.layout.replicas(chunk).filter(|(server, replica)| {
        on_disk.get(server).is_none_or(|all| all.iter().any(|it| it.0 == *replica && it.1 >= row.committed))
    });
    let distinct: BTreeSet<_> = present.map(|(_, replica)| replica).collect();
    distinct.len() < row.layout.code().map_or(1, |code| code.data().into())
}
