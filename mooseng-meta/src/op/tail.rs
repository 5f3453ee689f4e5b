//! Open tails: last chunks whose copies may have synced bytes beyond the committed length
//! (docs/design/synced-appends.md).

use mooseng_types::{CHUNK_SIZE, ChunkId, FsError, InodeId, SessionId, TimeNs};

use super::allocation::Recount;
use super::{lapse, lease};
use crate::chunk::{ChunkRow, Tail};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Closes the tail of a committed chunk, and opens it again if the writer asks for that.
pub(super) fn committed(t: &mut Tables, chunk: ChunkId, row: &ChunkRow, opens: bool) {
    t.drop_tail(chunk, row);
    let is_plain = row.below.is_none() && row.holes.is_empty() && u64::from(row.valid_length) < CHUNK_SIZE;
    if let Some(writer) =
        row.lease.filter(|_| opens && is_plain && !t.is_shared() && !t.tails.contains_key(&row.inode))
    {
        t.put_tail(row.inode, Tail { chunk, writer, opened: t.context.index });
    }
}

/// Closes a tail whose copies have `length` bytes.
pub(crate) fn recover(
    t: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    opened: u64,
    length: u32,
) -> Result<Reply, FsError> {
    let chunk = t.tails.get(&inode).filter(|tail| tail.opened == opened).ok_or(FsError::Stale)?.chunk;
    let mut row = t.chunk(chunk).ok_or(FsError::Stale)?;
    let mut file = t.need_file(inode)?;
    t.preserve_extent(row.position());
    t.drop_tail(chunk, &row);
    t.touched.chunks.push(chunk);
    if t.supports_integrity() && length < row.valid_length && t.timeline.holds_deletions {
        // No copy has reported the length, so the backup may lack synced appends.
        super::adopt::note_changed(t, inode);
    }
    if length <= row.valid_length || u64::from(length) > CHUNK_SIZE || row.layout.code().is_some() {
        return Ok(Reply::Done);
    }
    lapse::end_suspension(t, chunk);
    t.record_pins(chunk, &row);
    let size = file.size.max(row.index.start() + u64::from(length));
    let recount = Recount::begin(t, (inode, &file), size, [row.index]);
    row.valid_length = length;
    if row.lease.is_none() {
        // The version changes the content tag, under which a mirror may have the shorter chunk.
        lease::skip_version(&mut row);
        row.differs = true;
    }
    t.put_chunk(chunk, &row);
    t.set_size(&mut file, size);
    Recount::finish(recount, t, &mut file);
    file.touch(stamp);
    t.put_inode(inode, &file);
    Ok(Reply::Done)
}

impl Tables {
    pub(crate) fn is_tail(&self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.tails.get(&row.inode).is_some_and(|tail| tail.chunk == chunk)
    }

    pub(super) fn put_tail(&mut self, inode: InodeId, tail: Tail) {
        self.rows.put(&key::tail(inode), tail.encode().into());
        self.tails.insert(inode, tail);
    }

    pub(super) fn take_tail(&mut self, inode: InodeId) -> Option<Tail> {
        self.tails.remove(&inode).inspect(|_| self.rows.delete(&key::tail(inode)))
    }

    pub(crate) fn drop_tail(&mut self, chunk: ChunkId, row: &ChunkRow) {
        if self.is_tail(chunk, row) {
            self.take_tail(row.inode);
        }
    }

    /// Returns the chunks with an open tail, except those whose lease belongs to a session that `is_known`. Each row names
    /// its writer as the holder, because a tail holds up cuts as a lease does.
    pub(super) fn other_tails(
        &self,
        is_known: impl Fn(SessionId) -> bool,
    ) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        self.tails.values().filter_map(move |tail| {
            let row = self.chunk(tail.chunk).filter(|row| !row.lease.is_some_and(&is_known))?;
            Some((tail.chunk, ChunkRow { lease: Some(tail.writer), ..row }))
        })
    }
}
