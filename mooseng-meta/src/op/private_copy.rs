//! Replaces the newest patches of a full stack, or all of it, by a private copy (docs/design/patches.md).
//!
//! A *stack* is a chunk with the patches over it. It is *full* if it must be merged before it can get another patch.

use mooseng_types::{ChunkId, FsError, PATCH_RANGES_MAX, ServerId};

use super::successor;
use crate::chunk::ChunkRow;
use crate::codec::v1::row::tree::Fields as _;
use crate::detached::DetachedGoal;
use crate::key::tree as key;
use crate::layout::Layout;
use crate::pin::ExtentId;
use crate::reply::Reply;
use crate::sharing::PendingCopy;
use crate::tables::{SharedChunks, Tables};

impl SharedChunks<'_> {
    /// Whether a file's chunk must be copied before it is leased. Below format version 21, no patch lies over another.
    pub(crate) fn chunk_needs_copy(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        let Some(below) = &row.below else { return false };
        if self.is_immutable(chunk, row) {
            return !self.supports_integrity() || self.stack_of(row).is_full();
        }
        row.is_full() && row.lease.is_none() && self.is_shared_chunk(below.chunk)
    }

    /// Returns the patch at a position, if its copies and those underneath it are identical and stay so.
    #[must_use]
    #[doc(hidden)]
    pub fn idle_patch(self, at: ExtentId) -> Option<(ChunkId, ChunkRow)> {
        let is_settled = |row: &ChunkRow| {
            row.below.is_some() && row.is_quiet() && self.bases_of(row).iter().all(|(_, base)| !base.differs)
        };
        self.tables.chunk_at(at.0, at.1).filter(|(_, row)| is_settled(row))
    }

    /// Whether the copy of a patch should be a whole chunk. A large patch would save little, and leave the writer with
    /// the slower kind of chunk.
    fn merges_all(self, patch: ChunkId, row: &ChunkRow) -> bool {
        if self.supports_integrity() {
            let stack = self.stack_of(row);
            return !stack.prefers(&stack.merge());
        }
        // Below format version 21, the copy is whole if the patch has over half of the bytes or of the permitted
        // ranges, or may still be written in place.
        row.own_bytes() * 2 > u64::from(row.valid_length)
            || row.below.as_ref().is_some_and(|below| below.patched.len() * 2 > PATCH_RANGES_MAX)
            || !self.is_immutable(patch, row)
    }

    /// Returns the patch that a pending copy will replace, unless it has changed.
    pub(crate) fn source_of(self, at: ExtentId, copy: &PendingCopy) -> Option<(ChunkId, ChunkRow)> {
        let (chunk, row) = self.idle_patch(at)?;
        // A patch loses its successor when it is shared, because a backup could not tell which holder has got that.
        let has_lost_successor = copy.is_successor(self.tables) && self.last_merge(chunk).is_none();
        (copy.source == (chunk, row.granted, row.valid_length) && !has_lost_successor).then_some((chunk, row))
    }
}

/// Allocates the chunk that these servers are to fill. It replaces any earlier attempt.
pub(crate) fn begin(tables: &mut Tables, at: ExtentId, servers: &[ServerId]) -> Result<Reply, FsError> {
    let (source, row) = tables.shared_chunks().idle_patch(at).ok_or(FsError::Stale)?;
    let layout = Layout::Copies(servers.to_vec());
    tables.goals().must_allow(&layout)?;
    let goal = DetachedGoal::Class(tables.need(at.0)?.class);
    let chunk = tables.chunk_table_mut().new_detached(goal, *servers.first().ok_or(FsError::Invalid)?)?;

    if let Some(new) = tables.chunk(chunk) {
        tables.put_chunk(chunk, &ChunkRow { layout, ..new });
    }
    if let Some(earlier) = tables.row::<PendingCopy>(&key::of_extent(key::COPIES, at)) {
        successor::discard(tables, &earlier);
    }
    // A patch over a file's own shards is merged by decoding them.
    let has_shared_base =
        row.below.as_ref().is_some_and(|below| tables.shared_chunks().is_shared_chunk(below.chunk));
    let is_whole_chunk = tables.shared_chunks().merges_all(source, &row)
        || !(has_shared_base || tables.shared_chunks().is_immutable(source, &row));
    // Any other copy is itself a patch, and so needs a successor: the reserved id into which it may later be merged.
    if !is_whole_chunk {
        tables.shared_chunks_mut().reserve_successor(chunk);
    }
    let copy = PendingCopy { chunk, source: (source, row.granted, row.valid_length), merges: is_whole_chunk };
    tables.rows.put(&key::of_extent(key::COPIES, at), copy.to_row());
    Ok(Reply::Done)
}

/// Puts a complete copy in the place of its source, or discards it.
pub(crate) fn end(
    tables: &mut Tables,
    at: ExtentId,
    chunk: ChunkId,
    is_complete: bool,
) -> Result<Reply, FsError> {
    let key = key::of_extent(key::COPIES, at);
    let copy =
        tables.row::<PendingCopy>(&key).filter(|pending| pending.chunk == chunk).ok_or(FsError::Stale)?;
    let ChunkRow { layout, granted, .. } = tables.chunk(chunk).ok_or(FsError::Stale)?;

    tables.rows.delete(&key);
    let is_usable = is_complete && tables.goals().must_allow(&layout).is_ok();
    let source = if is_usable { tables.shared_chunks().source_of(at, &copy) } else { None };
    let Some((source, row)) = source else {
        successor::discard(tables, &copy);
        return Ok(Reply::Done);
    };
    let tag = tables.cuts().tag_to_keep(source, &row);
    let birth = tables.cuts().birth(source);
    let below = if copy.merges { None } else { tables.shared_chunks().merged_patch(&row) };
    let new = ChunkRow { committed: granted, granted, layout, below, ..row.clone() };
    super::stack::replace_patch(tables, (source, row), chunk, &new);
    // The bytes are the same, so mirrors need not fetch them again.
    if let Some(tag) = tag {
        tables.cuts_mut().set_content_tag(chunk, &new, tag);
    }
    if let Some(birth) = birth {
        tables.cuts_mut().set_birth(chunk, birth);
    }
    Ok(Reply::Done)
}
