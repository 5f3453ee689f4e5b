//! Successors: the chunks into which idle patches are merged (docs/design/restore.md).
//!
//! A merge deletes two chunks of an unchanged file. Its result takes the id after the patch's, which is
//! reserved from the start, so every backup that has the patch also knows where to look for it.

use std::ops::Range;

use mooseng_types::{ChunkId, ChunkVersion, FormatVersion, FsError, ServerId};

use super::{adopt, doubtful_holes};
use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::codec::v1::row::tree::Fields as _;
use crate::detached::DetachedGoal;
use crate::key::{self, tree};
use crate::layout::Layout;
use crate::pin::ExtentId;
use crate::reply::Reply;
use crate::sharing::PendingCopy;
use crate::tables::{SharedChunks, SharedChunksMut, Tables};

fn row_key(patch: ChunkId) -> Vec<u8> {
    tree::numbered(tree::SUCCESSORS, patch.raw())
}

fn successor_of(patch: ChunkId) -> ChunkId {
    ChunkId::from_raw(patch.raw() + 1)
}

impl PendingCopy {
    /// Whether the new chunk is the successor of the patch. Before format version 21, any chunk may have that id. The
    /// version tells them apart: an ordinary new chunk has version 1, and `begin_merge` gives a higher one.
    pub(crate) fn is_successor(&self, tables: &Tables) -> bool {
        self.chunk == successor_of(self.source.0)
            && tables.chunk(self.chunk).is_some_and(|row| row.granted.raw() > 1)
    }
}

impl SharedChunks<'_> {
    /// Whether the format version is 21 or later, which lets a restore follow shared chunks and merged patches.
    pub(crate) fn supports_integrity(self) -> bool {
        self.tables.format_version >= FormatVersion::INTEGRITY
    }

    /// Returns the version of the last attempt to merge a patch, or 0 before the first. `None` if it has no successor.
    pub(crate) fn last_merge(self, patch: ChunkId) -> Option<ChunkVersion> {
        if !self.supports_integrity() {
            return None;
        }
        let Number(version) = self.tables.row(&row_key(patch))?;
        Some(ChunkVersion::from_raw(version.try_into().ok()?))
    }

    /// Returns the patch at a position, if it can be merged into its successor now.
    pub(crate) fn mergeable_patch(self, at: ExtentId) -> Option<(ChunkId, ChunkRow)> {
        self.idle_patch(at)
            .filter(|(patch, row)| self.last_merge(*patch).is_some() && !self.is_immutable(*patch, row))
    }

    /// For a restored patch, returns its successor, and the versions that show that a lost history has merged it.
    #[must_use]
    #[doc(hidden)]
    pub fn lost_merge(self, patch: ChunkId, row: &ChunkRow) -> Option<(ChunkId, Range<ChunkVersion>)> {
        let is_restored = row.below.is_some()
            && row.lease.is_none()
            && !self.tables.timelines().lost_versions(patch, row).is_empty();
        if !is_restored {
            return None;
        }
        let chunk = successor_of(patch);
        let last = self.last_merge(patch)?;
        let pending = self.tables.row::<PendingCopy>(&tree::of_extent(tree::COPIES, row.position()));
        // The leftovers of earlier attempts may be older than the backup. So the last attempt counts only if it is
        // still running. Otherwise the range begins with the next attempt, which is two versions on.
        let is_running = pending.is_some_and(|pending| {
            pending.is_successor(self.tables) && self.source_of(row.position(), &pending).is_some()
        });
        let first = if is_running { last } else { ChunkVersion::from_raw(last.raw().checked_add(2)?) };
        Some((chunk, first..self.tables.timelines().next_version(chunk, last)))
            .filter(|(_, versions)| !versions.is_empty())
    }
}

impl SharedChunksMut<'_> {
    /// Reserves the id after that of a new patch, which must be the last one issued.
    pub(super) fn reserve_successor(&mut self, patch: ChunkId) {
        let next = ChunkId::of_cell(self.tables.cell, self.tables.counters.next_chunk);
        if self.tables.shared_chunks().supports_integrity() && next == Some(successor_of(patch)) {
            self.tables.counters.next_chunk += 1;
            self.tables.rows.put(&row_key(patch), Number(0).encode().into());
        }
    }

    /// Gives up the successor of a chunk that is deleted or shared, or is no longer a patch.
    pub(crate) fn drop_successor(&mut self, patch: ChunkId) {
        if self.tables.shared_chunks().supports_integrity() {
            self.tables.rows.discard(&row_key(patch));
        }
    }
}

/// Allocates the successor that these servers are to fill.
pub(crate) fn begin_merge(tables: &mut Tables, at: ExtentId, servers: &[ServerId]) -> Result<Reply, FsError> {
    let (patch, row) = tables.shared_chunks().mergeable_patch(at).ok_or(FsError::Stale)?;
    let key = tree::of_extent(tree::COPIES, at);
    // The merge is refused if the versions are used up, or a copy is already pending at this position.
    let last = tables
        .shared_chunks()
        .last_merge(patch)
        .filter(|version| version.raw() < u32::MAX - 1 && !tables.rows.contains(&key));
    // Each attempt skips a version. No attempt has the one in between, so a restore can commit that without accepting
    // the copies that an attempt has left.
    let chunk = successor_of(patch);
    let version = last.ok_or(FsError::Stale)?.next();
    let version = tables.timelines().next_version(chunk, version);
    let layout = Layout::Copies(servers.to_vec());
    if servers.is_empty() {
        return Err(FsError::Invalid);
    }
    tables.goals().must_allow(&layout)?;
    let goal = DetachedGoal::Class(tables.need(at.0)?.class);

    tables.counters.totals.chunks += 1;
    tables.put_chunk(chunk, &ChunkRow { granted: version, ..ChunkRow::detached(goal, layout) });
    tables.rows.put(&row_key(patch), Number(version.raw().into()).encode().into());
    tables.rows.put(
        &key,
        PendingCopy { chunk, source: (patch, row.granted, row.valid_length), merges: true }.to_row(),
    );
    Ok(Reply::Done)
}

/// Removes the chunk of a pending copy. A successor may be needed again, so no late deletion must hit it: repair removes
/// its copies instead, by their version.
pub(super) fn discard(tables: &mut Tables, copy: &PendingCopy) {
    let is_reused = copy.is_successor(tables) && tables.shared_chunks().last_merge(copy.source.0).is_some();
    tables.chunk_table_mut().kill_detached(copy.chunk);
    if is_reused {
        tables.rows.delete(&key::dead_chunk(copy.chunk));
    }
}

/// Replaces a restored patch by the successor into which a lost history has merged it. These servers have replicas of
/// that. All of them have lost versions, so the ordinary search then adopts them.
pub(crate) fn follow_merge(
    tables: &mut Tables,
    patch: ChunkId,
    servers: &[ServerId],
) -> Result<Reply, FsError> {
    let row = tables.chunk(patch).ok_or(FsError::Stale)?;
    let (chunk, versions) = tables.shared_chunks().lost_merge(patch, &row).ok_or(FsError::Stale)?;
    if servers.is_empty() {
        return Err(FsError::Invalid);
    }
    let committed = ChunkVersion::from_raw(versions.start.raw() - 1);

    doubtful_holes::give_up(tables, row.position());
    let row = tables.chunk(patch).unwrap_or(row);
    let key = tree::of_extent(tree::COPIES, row.position());
    if let Some(pending) = tables.row::<PendingCopy>(&key) {
        tables.rows.delete(&key);
        if pending.chunk != chunk {
            tables.chunk_table_mut().kill_detached(pending.chunk);
        }
    }
    let granted = tables.chunk(chunk).map(|row| row.granted);
    // The successor has a row, and is counted, only if a merge into it was pending.
    tables.counters.totals.chunks += u64::from(granted.is_none());
    let granted = granted.map_or(committed, |granted| granted.max(committed));
    let layout = Layout::Copies(servers.to_vec());
    let new = ChunkRow { committed, granted, layout, below: None, differs: false, ..row.clone() };
    adopt::note_changed(tables, row.inode);
    super::stack::replace_patch(tables, (patch, row), chunk, &new);
    tables.cuts_mut().mark_chunk_changed(chunk, &new);
    Ok(Reply::Done)
}
