//! Stand-ins: what snapshots get instead of a chunk that a lapsed session has leased (docs/design/snapshots.md).
//!
//! The holder may return and go on writing, so it keeps its chunk. Chunkservers copy that once, and all snapshots share
//! the copy until the holder is back or its lease ends.

use mooseng_types::{ByteRanges, ChunkId, FsError, ServerId, SessionId};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::detached::{DetachedGoal, NO_FILE, SHARED};
use crate::key::{self, tree};
use crate::layout::Layout;
use crate::pin::ExtentId;
use crate::reply::Reply;
use crate::sharing::{Holder, Reference};
use crate::tables::{SharedChunks, SharedChunksMut, Tables};

fn row_key(at: ExtentId) -> Vec<u8> {
    tree::of_extent(tree::STAND_INS, at)
}

fn holder(at: ExtentId) -> Holder {
    Holder { table: Holder::STAND_IN, at }
}

impl ChunkRow {
    /// Returns the ranges that a stand-in needs, or `None` if it is a whole chunk.
    pub(crate) fn stand_in_ranges(&self) -> Option<&ByteRanges> {
        self.below.as_ref().map(|below| &below.patched).filter(|patched| !patched.is_empty())
    }
}

impl SharedChunks<'_> {
    /// Whether a lapsed session holds a chunk's lease, and the masters know its length.
    fn is_abandoned(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.supports_integrity()
            && row.lease.is_some_and(|holder| self.tables.lapsed.contains_key(&holder))
            && !self.tables.session_table().is_tail(chunk, row)
    }

    /// Returns the chunk of a stand-in. It is detached until it is complete, and shared afterwards.
    pub(crate) fn stand_in(self, at: ExtentId) -> Option<ChunkId> {
        self.tables.row(&row_key(at)).map(Number::chunk)
    }

    /// Returns what a snapshot gets in place of a leased chunk, or `None` if it must wait. If a lapsed session holds
    /// the lease, that is the base of a patch without a commit, or else the complete stand-in.
    pub(crate) fn substitute(self, chunk: ChunkId, row: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        if !self.is_abandoned(chunk, row) {
            return None;
        }
        if row.is_uncommitted() {
            return self.base_of(row);
        }
        let stand_in = self.stand_in(row.position())?;
        let stored = self.tables.chunk(stand_in).filter(ChunkRow::is_shared)?;
        let reference: Reference = self.tables.row(&holder(row.position()).key(stand_in))?;
        Some((stand_in, reference.view(stored, row.position())))
    }

    /// Whether only the lack of a stand-in keeps snapshots from passing a chunk's lease.
    pub(crate) fn lacks_stand_in(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.is_abandoned(chunk, row) && !row.is_uncommitted() && self.substitute(chunk, row).is_none()
    }

    /// Returns the chunk at a position if it lacks a stand-in.
    pub(crate) fn needing_stand_in(self, at: ExtentId) -> Option<(ChunkId, ChunkRow)> {
        self.tables.chunk_at(at.0, at.1).filter(|(chunk, row)| self.lacks_stand_in(*chunk, row))
    }
}

impl SharedChunksMut<'_> {
    /// Gives up the stand-in at a position, if any. Snapshots that have it keep it.
    pub(crate) fn drop_stand_in(&mut self, at: ExtentId) {
        let Some(chunk) = self.tables.shared_chunks().stand_in(at) else { return };
        self.tables.rows.delete(&row_key(at));
        if self.tables.shared_chunks().is_shared_chunk(chunk) {
            self.release_extent(chunk, holder(at))
        } else {
            self.tables.chunk_table_mut().kill_detached(chunk)
        }
    }

    /// Gives up the stand-ins of a session's chunks, because it may write again.
    pub(super) fn drop_stand_ins_of(&mut self, session: SessionId) {
        // The key of a write lease is the table byte, the session and the chunk.
        let leased = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, 9));
        for chunk in self.tables.rows.collect(&key::leases(session), &[], usize::MAX, leased) {
            if let Some(row) = self.tables.chunk(chunk) {
                self.drop_stand_in(row.position());
            }
        }
    }
}

/// Allocates the stand-in that these servers are to fill. It replaces any earlier attempt.
pub(crate) fn begin(tables: &mut Tables, at: ExtentId, servers: &[ServerId]) -> Result<Reply, FsError> {
    tables.shared_chunks().needing_stand_in(at).ok_or(FsError::Stale)?;
    if servers.is_empty() {
        return Err(FsError::Invalid);
    }
    let goal = DetachedGoal::Class(tables.need(at.0)?.class);
    let layout = Layout::Copies(servers.to_vec());
    tables.goals().must_allow(&layout)?;
    let chunk = tables.new_chunk()?;

    tables.shared_chunks_mut().drop_stand_in(at);
    tables.put_chunk(chunk, &ChunkRow::detached(goal, layout));
    tables.rows.put(&row_key(at), Number(chunk.raw()).encode().into());
    Ok(Reply::Done)
}

/// Makes a complete stand-in available to snapshots, or discards it.
pub(crate) fn end(
    tables: &mut Tables,
    at: ExtentId,
    chunk: ChunkId,
    is_complete: bool,
) -> Result<Reply, FsError> {
    let (_, leased) = tables.shared_chunks().needing_stand_in(at).ok_or(FsError::Stale)?;
    if tables.shared_chunks().stand_in(at) != Some(chunk) {
        return Err(FsError::Stale);
    }
    let ChunkRow { layout, granted, .. } = tables.chunk(chunk).ok_or(FsError::Stale)?;

    if !is_complete || tables.goals().must_allow(&layout).is_err() {
        tables.shared_chunks_mut().drop_stand_in(at);
        return Ok(Reply::Done);
    }
    let holes =
        if tables.chunk_table().keeps_doubtful_holes() { leased.holes.clone() } else { ByteRanges::new() };
    let view = ChunkRow {
        committed: granted,
        granted,
        lease: None,
        // The holder may have died in the middle of a write, and may have written into holes.
        differs: layout.replicas(chunk).count() > 1 || !holes.is_empty(),
        holes,
        layout,
        below: if leased.stand_in_ranges().is_some() { leased.below.clone() } else { None },
        ..leased
    };
    tables.goals_mut().note_layout(None, &view.layout);
    tables.store_chunk(chunk, &ChunkRow { inode: NO_FILE, index: SHARED, ..view.clone() });
    tables.shared_chunks_mut().hold_extent(chunk, &view, holder(at));
    Ok(Reply::Done)
}
