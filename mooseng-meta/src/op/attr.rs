//! Attribute changes, including the file size.

use mooseng_types::{
    ChunkId, ChunkIndex, FILE_SIZE_MAX, FsError, InodeId, SessionId, SetAttr, SetTime, TimeNs,
};

use super::allocation::Recount;
use crate::chunk::ChunkRow;
use crate::key;
use crate::lease_conflict::LeaseConflict;
use crate::reply::Reply;
use crate::tables::Tables;

const MODE_BITS: u16 = 0o7777;

fn time(set: SetTime, stamp: TimeNs) -> TimeNs {
    match set {
        SetTime::Now => stamp,
        SetTime::At(at) => at,
    }
}

/// Applies `change`. The kernel clears set-uid bits after a `chown` and sends that as a mode change.
pub(crate) fn set(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    change: &SetAttr,
    session: Option<SessionId>,
) -> Result<Reply, FsError> {
    if let Some(session) = session {
        tables.need_session(session)?;
    }
    let mut row = tables.need(inode)?;
    row.flags.check_set_attr(change, row.size)?;
    let mut affected_chunks = Vec::new();
    if let Some(size) = change.size
        && let Some(end) = resized_at(tables, inode, size)?
    {
        affected_chunks = affected(tables, inode, end, session)?;
    }
    if *change == SetAttr::default() {
        return Ok(Reply::Attr(row.attr(inode)));
    }

    if let Some(size) = change.size {
        let recount =
            Recount::begin(tables, (inode, &row), size, affected_chunks.iter().map(|(_, chunk)| chunk.index));
        if size < row.size {
            shorten(tables, inode, (row.size, size), affected_chunks);
        }
        if size != row.size {
            row.count_change();
        }
        tables.set_size(&mut row, size);
        Recount::finish(recount, tables, &mut row);
        row.mtime = stamp;
    }
    row.mode = change.mode.map_or(row.mode, |mode| mode & MODE_BITS);
    row.uid = change.uid.unwrap_or(row.uid);
    row.gid = change.gid.unwrap_or(row.gid);
    row.atime = change.atime.map_or(row.atime, |set| time(set, stamp));
    row.mtime = change.mtime.map_or(row.mtime, |set| time(set, stamp));
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    Ok(Reply::Attr(row.attr(inode)))
}

/// Records a read. It changes no other time, and yields to any change of the access time since the reader saw `previous`.
pub(crate) fn set_access_time(tables: &mut Tables, inode: InodeId, previous: TimeNs, atime: TimeNs) -> Reply {
    if let Some(mut row) = tables.inode(inode)
        && row.atime == previous
        && row.flags.check_mutable().is_ok()
    {
        row.atime = atime;
        tables.put_inode(inode, &row);
    }
    Reply::Done
}

/// Returns the lower of the old and new size, or `None` if the size is unchanged.
fn resized_at(tables: &Tables, inode: InodeId, size: u64) -> Result<Option<u64>, FsError> {
    let old = tables.need_file(inode)?.size;
    if size > FILE_SIZE_MAX {
        return Err(FsError::FileTooLarge);
    }
    Ok((size != old).then(|| size.min(old)))
}

/// Returns the chunks beyond `end` that a resize affects: truncation shortens or removes them, and extension may expose
/// uncommitted bytes. Fails while another session holds a lease on one.
fn affected(
    tables: &Tables,
    inode: InodeId,
    end: u64,
    session: Option<SessionId>,
) -> Result<Vec<(ChunkId, ChunkRow)>, FsError> {
    let Some(first) = ChunkIndex::of_offset(end) else { return Ok(Vec::new()) };
    let mut affected_chunks = Vec::new();
    for (index, chunk) in tables.chunks_from(inode, first, usize::MAX) {
        let row = tables.shared_chunks().chunk_in(chunk, (inode, index)).ok_or(FsError::Io)?;
        if row.held_by_another(session).is_some() {
            return Err(FsError::LeaseHeld);
        }
        affected_chunks.push((chunk, row));
    }
    Ok(affected_chunks)
}

/// Returns the lease that blocks a change of the file's size.
pub(crate) fn lease_conflict(
    tables: &Tables,
    inode: InodeId,
    size: u64,
    session: Option<SessionId>,
) -> Option<LeaseConflict> {
    let first = ChunkIndex::of_offset(resized_at(tables, inode, size).ok()??)?;
    tables
        .chunks_from(inode, first, usize::MAX)
        .into_iter()
        .find_map(|(_, chunk)| LeaseConflict::of(&tables.chunk(chunk)?, session))
}

/// Ends the lease of a patch that lies over another, and returns the chunk that is then in its place. The pins of a
/// suspended lease record only two lengths, so they must become holders of an idle stack before it is truncated.
fn end_lease_of_stack(
    tables: &mut Tables,
    chunk: ChunkId,
    row: ChunkRow,
    file_size: u64,
) -> Option<(ChunkId, ChunkRow)> {
    if row.lease.is_none()
        || tables.shared_chunks().base_of(&row).is_none_or(|(_, base)| base.below.is_none())
    {
        return Some((chunk, row));
    }
    let (inode, index) = row.position();
    super::lease::end(tables, chunk, row, file_size);
    tables.chunk_at(inode, index)
}

/// Truncates a file's content: removes the chunks beyond `size`, shortens the one in which it ends, and trims any
/// inline data.
fn shorten(
    tables: &mut Tables,
    inode: InodeId,
    (old_size, size): (u64, u64),
    chunks: Vec<(ChunkId, ChunkRow)>,
) {
    for (chunk, row) in chunks {
        if row.index.start() >= size {
            tables.kill_chunk(chunk, row);
        } else if let Some((chunk, mut row)) = end_lease_of_stack(tables, chunk, row, old_size) {
            tables.shared_chunks_mut().preserve_extent(row.position());
            tables.cuts_mut().record_pins(chunk, &row);
            tables.shared_chunks_mut().shorten_bases(&row, size);
            match row.below.as_ref().map(|below| below.chunk) {
                // A patch without a commit has no data, so its base takes its place again.
                Some(base) if row.is_uncommitted() => tables.kill_patch(chunk, row, base),
                _ => {
                    super::suspension::end(tables, chunk);
                    tables.set_lease(chunk, &mut row, None);
                    row.invalidate_beyond(size);
                    tables.put_chunk(chunk, &row);
                }
            }
        }
    }
    let Ok(length) = usize::try_from(size) else { return };
    match tables.inline(inode) {
        Some(_) if length == 0 => tables.rows.delete(&key::inline(inode)),
        Some(inline) if length < inline.len() => tables.rows.put(&key::inline(inode), inline.slice(..length)),
        _ => {}
    }
}
