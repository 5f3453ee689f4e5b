//! Open tails: last chunks whose copies may have synced bytes beyond the committed length
//! (docs/design/synced-appends.md).

use mooseng_types::{CHUNK_SIZE, ChunkId, FsError, InodeId, SessionId, TimeNs};

use super::allocation::Recount;
use super::lease;
use super::suspension;
use crate::chunk::{ChunkRow, Tail};
use crate::key;
use crate::reply::Reply;
use crate::tables::{SessionTable, SessionTableMut, Tables};

/// Closes the tail of a committed chunk, and opens it again if the writer asks for that.
pub(super) fn committed(tables: &mut Tables, chunk: ChunkId, row: &ChunkRow, opens: bool) {
    tables.session_table_mut().drop_tail(chunk, row);
    // Only a chunk that is no patch, has no holes and has room to grow can be a tail. A file has at most one.
    let is_plain = row.below.is_none() && row.holes.is_empty() && u64::from(row.valid_length) < CHUNK_SIZE;
    if let Some(writer) = row.lease
        && opens
        && is_plain
        && !tables.is_shared()
        && !tables.tails.contains_key(&row.inode)
    {
        let tail = Tail { chunk, writer, opened: tables.context.index };
        tables.session_table_mut().put_tail(row.inode, tail);
    }
}

/// Closes a tail whose copies have `length` bytes. `opened`, the index of the log entry that opened it, identifies it.
pub(crate) fn recover(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    opened: u64,
    length: u32,
) -> Result<Reply, FsError> {
    let chunk = tables.tails.get(&inode).filter(|tail| tail.opened == opened).ok_or(FsError::Stale)?.chunk;
    let mut row = tables.chunk(chunk).ok_or(FsError::Stale)?;
    let mut file = tables.need_file(inode)?;
    tables.shared_chunks_mut().preserve_extent(row.position());
    tables.session_table_mut().drop_tail(chunk, &row);
    tables.touched.chunks.push(chunk);
    if tables.shared_chunks().supports_integrity()
        && length < row.valid_length
        && tables.timeline.holds_deletions
    {
        // No copy has reported the length, so the backup may lack synced appends.
        super::adopt::note_changed(tables, inode);
    }
    if length <= row.valid_length || u64::from(length) > CHUNK_SIZE || row.layout.code().is_some() {
        return Ok(Reply::Done);
    }
    suspension::end(tables, chunk);
    tables.cuts_mut().record_pins(chunk, &row);
    let size = file.size.max(row.index.start() + u64::from(length));
    let recount = Recount::begin(tables, (inode, &file), size, [row.index]);
    row.valid_length = length;
    if row.lease.is_none() {
        // The version changes the content tag, under which a mirror may have the shorter chunk.
        lease::skip_version(&mut row);
        row.differs = true;
    }
    tables.put_chunk(chunk, &row);
    tables.set_size(&mut file, size);
    Recount::finish(recount, tables, &mut file);
    file.touch(stamp);
    tables.put_inode(inode, &file);
    Ok(Reply::Done)
}

impl SessionTable<'_> {
    pub(crate) fn is_tail(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.tables.tails.get(&row.inode).is_some_and(|tail| tail.chunk == chunk)
    }

    /// Returns the chunks with an open tail, except those whose lease belongs to a session for which `is_listed` holds:
    /// the caller lists those with the leases. Each row names its writer as the holder, because a tail holds up cuts as
    /// a lease does.
    pub(super) fn other_tails(
        self,
        is_listed: impl Fn(SessionId) -> bool,
    ) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        self.tables.tails.values().filter_map(move |tail| {
            let row = self.tables.chunk(tail.chunk).filter(|row| !row.lease.is_some_and(&is_listed))?;
            Some((tail.chunk, ChunkRow { lease: Some(tail.writer), ..row }))
        })
    }
}

impl SessionTableMut<'_> {
    pub(super) fn put_tail(&mut self, inode: InodeId, tail: Tail) {
        self.tables.rows.put(&key::tail(inode), tail.encode().into());
        self.tables.tails.insert(inode, tail);
    }

    pub(super) fn take_tail(&mut self, inode: InodeId) -> Option<Tail> {
        let tail = self.tables.tails.remove(&inode)?;
        self.tables.rows.delete(&key::tail(inode));
        Some(tail)
    }

    pub(crate) fn drop_tail(&mut self, chunk: ChunkId, row: &ChunkRow) {
        if self.tables.session_table().is_tail(chunk, row) {
            self.take_tail(row.inode);
        }
    }
}
