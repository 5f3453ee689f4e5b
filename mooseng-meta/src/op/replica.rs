//! Records the copies and shards that repair creates or removes.

use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, FormatVersion, FsError, ServerId};

use super::{allocation, doubtful_holes};
use crate::chunk::ChunkRow;
use crate::layout::Layout;
use crate::reply::Reply;
use crate::tables::{ChunkTableMut, Tables};

/// Adds a copy, if it has the committed version and no session holds the chunk's write lease.
pub(crate) fn add(
    tables: &mut Tables,
    chunk: ChunkId,
    version: ChunkVersion,
    server: ServerId,
) -> Result<Reply, FsError> {
    let mut row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    let mut copies = row.layout.copies()?.to_vec();
    // Listing a copy that has missed a write would let readers get old bytes. Repair makes another one.
    if row.lease.is_some() || row.committed != version || copies.contains(&server) {
        return Err(FsError::Stale);
    }

    copies.push(server);
    row.layout = Layout::Copies(copies);
    tables.put_chunk(chunk, &row);
    Ok(Reply::Done)
}

/// Removes a copy from the row, but never the last one, which may still return.
pub(crate) fn remove(tables: &mut Tables, chunk: ChunkId, server: ServerId) -> Result<Reply, FsError> {
    let mut row = tables.chunk(chunk).ok_or(FsError::Invalid)?;
    let mut copies = row.layout.copies()?.to_vec();
    if !copies.contains(&server) || copies.len() == 1 {
        return Err(FsError::Invalid);
    }
    // A copy that left under a lease could have the lease's version without its later writes.
    if row.lease.is_some() && tables.format_version >= FormatVersion::RESILIENCE {
        return Err(FsError::Stale);
    }

    copies.retain(|&other| other != server);
    change_layout(tables, &mut row, Layout::Copies(copies))?;
    tables.put_chunk(chunk, &row);
    Ok(Reply::Done)
}

/// Begins a *reconciliation*, which makes a chunk's copies identical again. It issues a version that no session holds.
/// Each server that adopts that version fences off earlier writers.
pub(crate) fn begin_reconcile(
    tables: &mut Tables,
    chunk: ChunkId,
    granted: ChunkVersion,
) -> Result<Reply, FsError> {
    let mut row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    let has_busy_patch = tables.patch_over(chunk, &row).is_some_and(|(_, patch)| !patch.is_quiet());
    if row.lease.is_some() || row.granted != granted || row.is_uncommitted() || has_busy_patch {
        return Err(FsError::Stale);
    }
    if granted.raw() == u32::MAX {
        return Err(FsError::Io);
    }

    tables.chunk_table_mut().reserve_version(chunk, &mut row);
    Ok(Reply::Done)
}

impl ChunkTableMut<'_> {
    /// Issues a version under which nothing is written, so that the chunk keeps its content tag.
    pub(super) fn reserve_version(&mut self, chunk: ChunkId, row: &mut ChunkRow) {
        self.reserve_exactly(chunk, row, self.tables.timelines().next_version(chunk, row.granted));
    }

    /// Like `reserve_version`, for a version that may lie further ahead.
    pub(super) fn reserve_exactly(&mut self, chunk: ChunkId, row: &mut ChunkRow, version: ChunkVersion) {
        let tag = self.tables.cuts().tag_to_keep(chunk, row);
        row.granted = version;
        self.tables.put_chunk(chunk, row);
        if let Some(tag) = tag {
            self.tables.cuts_mut().set_content_tag(chunk, row, tag);
        }
    }
}

/// Commits this version, which makes copies without it stale. The chunk keeps only the holes that are among `zeros`.
pub(crate) fn end_reconcile(
    tables: &mut Tables,
    chunk: ChunkId,
    version: ChunkVersion,
    zeros: &ByteRanges,
) -> Result<Reply, FsError> {
    let mut row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    // This refuses an erasure-coded chunk, because shards never change their version.
    row.layout.copies()?;
    if row.lease.is_some() || row.granted != version || row.is_uncommitted() {
        return Err(FsError::Stale);
    }

    // Readers may get other bytes from now on, so the content tag changes.
    for view in mirrored_views(tables, chunk, &row) {
        tables.cuts_mut().record_pins(chunk, &view);
        tables.cuts_mut().mark_chunk_changed(chunk, &view);
    }
    row.committed = version;
    row.differs = false;
    // The chosen copy may be an older one that missed a punch, and so has data where the row has holes.
    if tables.chunk_table().keeps_doubtful_holes() {
        tables.put_chunk(chunk, &row);
        doubtful_holes::resolve(tables, chunk, zeros);
    } else {
        allocation::forget_holes(tables, &mut row);
        tables.put_chunk(chunk, &row);
    }
    Ok(Reply::Done)
}

/// Returns a chunk as each file sees it that has it in place, if that may concern a mirror.
fn mirrored_views(tables: &Tables, chunk: ChunkId, row: &ChunkRow) -> Vec<ChunkRow> {
    if !row.is_shared() || tables.rows.snapshots().snapshots.is_empty() {
        return vec![row.clone()];
    }
    let mut views = Vec::new();
    for (holder, _) in tables.shared_chunks().references(chunk, usize::MAX) {
        // The references of live files come first.
        if !holder.is_live_file() {
            break;
        }
        let (inode, index) = holder.at;
        if let Some((placed, view)) = tables.chunk_at(inode, index)
            && placed == chunk
        {
            views.push(view);
        }
    }
    views
}

/// Changes a chunk's layout. The new copies or shards were built from committed data under a version reserved for them.
/// They include the chunk's patch, if any; a write to the patch invalidates that version ([`super::grant`]).
pub(crate) fn reshape(
    tables: &mut Tables,
    chunk: ChunkId,
    version: ChunkVersion,
    layout: &Layout,
) -> Result<Reply, FsError> {
    let row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    // Shards are immutable. Copies must have been identical and quiescent when the version was issued.
    let was_quiescent = row.layout.code().is_some() || row.committed.next() == row.granted;
    let is_untouched = row.lease.is_none() && !row.differs && was_quiescent && row.committed < version;
    let patch = tables.patch_over(chunk, &row);
    // The chunk must not be a patch itself, and no writer may be changing the patch over it.
    let is_stack_quiet = row.below.is_none() && patch.as_ref().is_none_or(|(_, patch)| patch.is_quiet());
    if !is_untouched || !is_stack_quiet || row.granted != version || row.is_uncommitted() {
        return Err(FsError::Stale);
    }
    if tables.cuts().is_layout_pinned(&row) {
        return Err(FsError::Stale);
    }
    if tables.format_version < FormatVersion::CODES || layout.replicas(chunk).next().is_none() {
        return Err(FsError::Invalid);
    }

    replace_layout(tables, (chunk, row), patch, version, layout)
}

/// Commits a new layout of a chunk, which includes the bytes of this patch.
pub(super) fn replace_layout(
    tables: &mut Tables,
    (chunk, mut row): (ChunkId, ChunkRow),
    patch: Option<(ChunkId, ChunkRow)>,
    version: ChunkVersion,
    layout: &Layout,
) -> Result<Reply, FsError> {
    let tag = match &patch {
        Some((patch, over)) => tables.cuts().tag_to_keep(*patch, over),
        None => tables.cuts().tag_to_keep(chunk, &row),
    };
    change_layout(tables, &mut row, layout.clone())?;
    row.committed = version;
    row.granted = version.max(row.granted);
    if let Some((_, over)) = &patch {
        row.valid_length = over.valid_length;
        row.holes.clone_from(&over.holes);
    }
    // The row is stored before it replaces the patch, so that snapshots see no change of the extent.
    tables.put_chunk(chunk, &row);
    if let Some((patch, over)) = patch {
        if tag.is_some()
            && let Some(birth) = tables.cuts().birth(patch)
        {
            tables.cuts_mut().set_birth(chunk, birth);
        }
        tables.kill_patch(patch, over, chunk);
    }
    if let Some(tag) = tag {
        tables.cuts_mut().set_content_tag(chunk, &row, tag);
    }
    Ok(Reply::Done)
}

/// Assigns a shard to the server that received it at the committed version.
pub(crate) fn move_shard(
    tables: &mut Tables,
    chunk: ChunkId,
    version: ChunkVersion,
    index: u8,
    server: ServerId,
) -> Result<Reply, FsError> {
    let mut row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    let Layout::Striped(stripe) = row.layout.clone() else { return Err(FsError::Stale) };
    if row.committed != version {
        return Err(FsError::Stale);
    }

    let moved = stripe.with(index, server).ok_or(FsError::Invalid)?;
    change_layout(tables, &mut row, Layout::Striped(moved))?;
    tables.put_chunk(chunk, &row);
    Ok(Reply::Done)
}

/// Gives a row another layout, unless that would break the rule of regions.
fn change_layout(tables: &mut Tables, row: &mut ChunkRow, layout: Layout) -> Result<(), FsError> {
    tables.goals().must_allow(&layout)?;
    tables.goals_mut().note_layout(Some(&row.layout), &layout);
    row.layout = layout;
    Ok(())
}
