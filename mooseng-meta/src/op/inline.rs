//! Small files stored inline in the metadata.

use bytes::{Bytes, BytesMut};
use mooseng_types::{ChunkIndex, FsError, INLINE_MAX, InodeId, TimeNs};

use super::allocation;
use crate::inode::InodeRow;
use crate::key;
use crate::lease_conflict::LeaseConflict;
use crate::reply::Reply;
use crate::tables::Tables;

/// Where to write.
#[derive(Clone, Copy)]
pub(crate) enum At {
    /// At this offset, in bytes.
    Offset(u32),
    /// At the current end of the file.
    End,
}

/// Writes inline data. Returns `EBUSY` while a session writes the file's first chunk. Returns `EINVAL` if that chunk
/// exists or the data does not fit; the caller must then write a chunk.
pub(crate) fn write(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    at: At,
    data: &Bytes,
) -> Result<Reply, FsError> {
    let (mut file, end) = admit(tables, inode, at, data)?;
    match tables.chunk_at(inode, ChunkIndex::from_raw(0)) {
        Some((_, row)) if row.held_by_another(None).is_some() => return Err(FsError::LeaseHeld),
        Some(_) => return Err(FsError::Invalid),
        None => {}
    }

    let old = tables.inline(inode).unwrap_or_default();
    tables.rows.put(&key::inline(inode), patched(&old, (end as usize) - data.len(), data));
    let old_size = file.size;
    tables.set_size(&mut file, old_size.max(end));
    allocation::inline_grew(tables, &mut file, old_size, end.saturating_sub(old.len() as u64));
    file.touch(stamp);
    file.count_change();
    tables.put_inode(inode, &file);
    Ok(Reply::Attr(file.attr(inode)))
}

/// Returns the lease that blocks the write.
pub(crate) fn lease_conflict(tables: &Tables, inode: InodeId, at: At, data: &Bytes) -> Option<LeaseConflict> {
    admit(tables, inode, at, data).ok()?;
    LeaseConflict::of(&tables.chunk_at(inode, ChunkIndex::from_raw(0))?.1, None)
}

/// Returns the file and the end offset of the write. Rejects writes that cannot be inline, regardless of leases.
fn admit(tables: &Tables, inode: InodeId, at: At, data: &Bytes) -> Result<(InodeRow, u64), FsError> {
    let file = tables.need_file(inode)?;
    let offset = match at {
        At::Offset(offset) => offset.into(),
        At::End => file.size,
    };
    file.flags.check_write(offset, file.size)?;
    let end = offset.saturating_add(data.len() as u64);
    if data.is_empty() || end > INLINE_MAX { Err(FsError::Invalid) } else { Ok((file, end)) }
}

/// Returns `old` with `data` at `offset`, zero-filling any gap.
fn patched(old: &Bytes, offset: usize, data: &Bytes) -> Bytes {
    let end = offset + data.len();
    if offset == 0 && end >= old.len() {
        return data.clone();
    }
    let mut new = BytesMut::zeroed(old.len().max(end));
    new[..old.len()].copy_from_slice(old);
    new[offset..end].copy_from_slice(data);
    new.freeze()
}
