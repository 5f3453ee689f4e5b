//! Adopts the copies and shards of a lost history, and records the files that it has changed. A *lost history* is what
//! the masters had applied after the state to which they were restored (docs/design/restore.md).

use std::ops::Range;

use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, FsError, InodeId, SessionId};

use super::{allocation, doubtful_holes, replica};
use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::key;
use crate::layout::Layout;
use crate::reply::Reply;
use crate::tables::{Tables, Timelines};
use crate::timeline::Adoption;

/// Points a row at the replicas of a lost version, unless the chunk has been written since the restore.
pub(crate) fn adopt(tables: &mut Tables, chunk: ChunkId, found: &Adoption) -> Result<Reply, FsError> {
    let mut row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    if row.lease.is_some() || !tables.timelines().lost_versions(chunk, &row).contains(&found.version) {
        return Err(FsError::Stale);
    }
    if found.layout.replicas(chunk).next().is_none() {
        return Err(FsError::Invalid);
    }

    let (inode, _) = tables.shared_chunks().position_of(chunk, &row);
    if let (Layout::Copies(listed), Layout::Copies(newest)) = (&row.layout, &found.layout) {
        // Readers accept a newer copy. The committed version stays, so that repair knows to reconcile them.
        let others = listed.iter().filter(|server| !newest.contains(server));
        row.layout = Layout::Copies(newest.iter().chain(others).copied().collect());
        tables.put_chunk(chunk, &row);
    } else {
        convert(tables, chunk, row, found)?;
    }
    if found.is_changed {
        note_changed(tables, inode);
        // The lost history may have written into the holes, so they count as data.
        if let Some(mut row) = tables.chunk(chunk).filter(|row| tables.patch_over(chunk, row).is_none()) {
            allocation::forget_holes(tables, &mut row);
            tables.put_chunk(chunk, &row);
        }
    }
    Ok(Reply::Done)
}

/// Adopts a chunk that was encoded or decoded. Decoding has merged any patch that the backup has.
fn convert(
    tables: &mut Tables,
    chunk: ChunkId,
    mut row: ChunkRow,
    found: &Adoption,
) -> Result<Reply, FsError> {
    let is_encoded = found.layout.code().is_some();
    let has_new_patch = tables.timelines().has_new_patch(chunk, &row);
    // The layout stays if a mirror's pin depends on it, if the chunk is a shared patch, or if the chunk was decoded but
    // the patch over it has been written since the restore.
    if tables.cuts().is_layout_pinned(&row)
        || (row.is_shared() && row.below.is_some())
        || (has_new_patch && !is_encoded)
    {
        return Err(FsError::Stale);
    }
    tables.goals().must_allow(&found.layout)?;
    if row.differs && tables.chunk_table().keeps_doubtful_holes() {
        // Only the lost history knew what its reconciliation found in the holes.
        doubtful_holes::resolve(tables, chunk, &ByteRanges::new());
        row = tables.chunk(chunk).unwrap_or(row);
    }
    // A patch is encoded only after it has come to cover its underlying chunk.
    if let Some(below) = row.below.take() {
        tables.shared_chunks_mut().kill_base(below.chunk, row.position());
        tables.shared_chunks_mut().drop_successor(chunk);
    }
    // Any version after that of the decoding may be a writer's.
    row.differs = !is_encoded && found.version > row.committed.next();
    let merged = if has_new_patch { None } else { tables.patch_over(chunk, &row) };
    replica::replace_layout(tables, (chunk, row), merged, found.version, &found.layout)
}

/// Shares the chunk underneath a restored patch, as a lost history may have done. That may also have merged the two and
/// written to the result, so the file counts as changed.
pub(crate) fn keep_patch(tables: &mut Tables, base: ChunkId) -> Result<Reply, FsError> {
    let row = tables.chunk(base).ok_or(FsError::Stale)?;
    if tables.timelines().lost_versions(base, &row).is_empty() || tables.patch_over(base, &row).is_none() {
        return Err(FsError::Stale);
    }

    note_changed(tables, row.inode);
    tables.shared_chunks_mut().freeze(base);
    Ok(Reply::Done)
}

/// Records the files that a session was writing at the time of the backup. It went on under the same versions.
pub(super) fn note_writer(tables: &mut Tables, session: SessionId) {
    // The key of a write lease is the table byte, the session and the chunk.
    let leased = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, 9));
    for chunk in tables.rows.collect(&key::leases(session), &[], usize::MAX, leased) {
        if let Some(row) = tables.chunk(chunk).filter(|row| !row.is_detached()) {
            note_changed(tables, row.inode);
        }
    }
}

/// Records that a lost history may have changed this file.
pub(super) fn note_changed(tables: &mut Tables, inode: InodeId) {
    tables.rows.put(&key::changed_file(inode), Number(tables.timeline.restore.number).encode().into());
}

/// Drops the record of a file that is deleted.
pub(super) fn end_file(tables: &mut Tables, inode: InodeId) {
    // Only a cell that has been restored has such records.
    if tables.timeline.restore.number > 0 && tables.rows.contains(&key::changed_file(inode)) {
        tables.rows.delete(&key::changed_file(inode));
    }
}

impl Timelines<'_> {
    /// Returns the versions that a lost history may have given to a file's chunk. There are none once the chunk has
    /// been written or reconciled.
    #[must_use]
    #[doc(hidden)]
    pub fn lost_versions(self, chunk: ChunkId, row: &ChunkRow) -> Range<ChunkVersion> {
        let first = ChunkVersion::from_raw(row.committed.raw().saturating_add(1));
        let is_in_file = !row.is_uncommitted() && !row.is_detached();
        first..if is_in_file { self.next_version(chunk, row.committed) } else { first }
    }

    /// Whether the patch over a chunk may have bytes from after the restore.
    #[must_use]
    #[doc(hidden)]
    pub fn has_new_patch(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.tables
            .patch_over(chunk, row)
            .is_some_and(|(patch, over)| over.lease.is_some() || self.lost_versions(patch, &over).is_empty())
    }
}
