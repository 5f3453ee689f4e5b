//! The masters' share of `fallocate(2)`: extends a file, zeroes inline data, and drops chunks that a hole covers.

use std::ops::Range;

use bytes::BytesMut;
use mooseng_types::{CHUNK_SIZE, ChunkId, ChunkIndex, FILE_SIZE_MAX, FsError, InodeId, SessionId, TimeNs};

use super::allocation::Recount;
use super::{attr, doubtful_holes};
use crate::chunk::ChunkRow;
use crate::key;
use crate::lease_conflict::LeaseConflict;
use crate::reply::Reply;
use crate::tables::Tables;

/// A range of a file, and what to do with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fallocate {
    /// The requesting session.
    pub session: SessionId,
    /// The file.
    pub inode: InodeId,
    /// The start of the range.
    pub offset: u64,
    /// Its length in bytes; never 0.
    pub length: u64,
    /// Whether the file keeps its size; otherwise it is extended to the end of the range.
    pub keep_size: bool,
    /// Whether the range becomes a hole. The session punches the chunks that have data outside it.
    pub punch: bool,
}

impl Fallocate {
    fn range(&self) -> Result<Range<u64>, FsError> {
        match self.offset.checked_add(self.length) {
            _ if self.length == 0 => Err(FsError::Invalid),
            Some(end) if end <= FILE_SIZE_MAX => Ok(self.offset..end),
            _ => Err(FsError::FileTooLarge),
        }
    }

    /// Returns the chunks that the hole overlaps.
    fn punched_chunks(&self, tables: &Tables, range: &Range<u64>) -> Vec<(ChunkId, ChunkRow)> {
        if !self.punch {
            return Vec::new();
        }
        let Some(first) = ChunkIndex::of_offset(range.start) else { return Vec::new() };
        let count = (range.end - first.start()).div_ceil(CHUNK_SIZE);
        let places = tables.chunks_from(self.inode, first, usize::try_from(count).unwrap_or(usize::MAX));
        let places = places.into_iter().take_while(|(index, _)| index.start() < range.end);
        places
            .filter_map(|(index, chunk)| {
                Some((chunk, tables.shared_chunks().chunk_in(chunk, (self.inode, index))?))
            })
            .collect()
    }

    /// Returns another session's lease in the hole, or beyond the end of a file that grows.
    pub(crate) fn lease_conflict(&self, tables: &Tables) -> Option<LeaseConflict> {
        let range = self.range().ok()?;
        let file = tables.need_file(self.inode).ok()?;
        let session = Some(self.session);
        let in_hole =
            self.punched_chunks(tables, &range).iter().find_map(|(_, row)| LeaseConflict::of(row, session));
        let grows = !self.keep_size && range.end > file.size;
        in_hole
            .or_else(|| grows.then(|| attr::lease_conflict(tables, self.inode, range.end, session)).flatten())
    }

    pub(crate) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        tables.need_session(self.session)?;
        let inode = self.inode;
        let range = self.range()?;
        let mut file = tables.need_file(inode)?;
        if self.punch {
            file.flags.check_unrestricted()?;
        } else {
            file.flags.check_mutable()?;
        }
        if self.lease_conflict(tables).is_some() {
            return Err(FsError::LeaseHeld);
        }

        let size = if self.keep_size { file.size } else { file.size.max(range.end) };
        let mut dropped = self.punched_chunks(tables, &range);
        dropped.retain(|(_, row)| is_covered(tables, row, &range, file.size));
        // Index 0 is always measured, because it stands for the inline data too.
        let indexes = dropped.iter().map(|(_, row)| row.index).chain([ChunkIndex::from_raw(0)]);
        let recount = Recount::begin(tables, (inode, &file), size, indexes);
        for (chunk, row) in dropped {
            tables.kill_chunk(chunk, row);
        }
        if self.punch {
            punch_inline(tables, inode, &range);
        }
        if self.punch || size != file.size {
            file.count_change();
        }
        tables.set_size(&mut file, size);
        Recount::finish(recount, tables, &mut file);
        file.touch(stamp);
        tables.put_inode(inode, &file);
        Ok(Reply::Attr(file.attr(inode)))
    }
}

/// Whether a hole covers all data of a chunk. Under a lease, any of its bytes may be data.
fn is_covered(tables: &Tables, row: &ChunkRow, hole: &Range<u64>, size: u64) -> bool {
    let start = row.index.start();
    let covers = |from: u64, to: u64| hole.start <= start + from && start + to <= hole.end;
    match row.lease {
        Some(_) => covers(0, CHUNK_SIZE),
        None => {
            let data = doubtful_holes::possible_data(tables, row, size);
            data.iter().all(|range| covers(range.start.into(), range.end.into()))
        }
    }
}

fn punch_inline(tables: &mut Tables, inode: InodeId, hole: &Range<u64>) {
    let Some(old) = tables.inline(inode).filter(|old| hole.start < old.len() as u64) else { return };
    let key = key::inline(inode);
    let from = hole.start as usize;
    if hole.end < old.len() as u64 {
        let mut new = BytesMut::from(&old[..]);
        new[from..hole.end as usize].fill(0);
        tables.rows.put(&key, new.freeze());
    } else if from > 0 {
        tables.rows.put(&key, old.slice(..from));
    } else {
        tables.rows.delete(&key);
    }
}
