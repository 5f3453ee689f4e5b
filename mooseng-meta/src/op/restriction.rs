//! Sets the immutable and append-only flags.

use mooseng_types::{ChunkIndex, FormatVersion, FsError, InodeFlags, InodeId, TimeNs};

use crate::lease_conflict::LeaseConflict;
use crate::reply::Reply;
use crate::tables::Tables;

/// Replaces an object's restrictions. Adding one gives `LeaseHeld` while the file has any write lease. Chunkservers
/// would go on accepting the holder's writes, and the holder must first commit the data that it has accepted from
/// programs.
pub(crate) fn set(
    tables: &mut Tables,
    stamp: TimeNs,
    inode: InodeId,
    wanted: InodeFlags,
) -> Result<Reply, FsError> {
    let mut row = tables.need(inode)?;
    if tables.format_version < FormatVersion::POSIX || !(row.is_file() || row.is_dir()) {
        return Err(FsError::NotSupported);
    }
    let wanted = wanted.restrictions();
    if wanted.has(InodeFlags::IMMUTABLE) && wanted != row.flags.restrictions() {
        // As on ext4, the other flags of an object that stays immutable cannot change.
        row.flags.check_mutable()?;
    }
    if lease_conflict(tables, inode, wanted).is_some() {
        return Err(FsError::LeaseHeld);
    }

    row.flags = row.flags.with(InodeFlags::RESTRICTIONS, false) | wanted;
    row.ctime = stamp;
    tables.put_inode(inode, &row);
    Ok(Reply::Attr(row.attr(inode)))
}

/// Returns a lease that blocks the change.
pub(crate) fn lease_conflict(tables: &Tables, inode: InodeId, wanted: InodeFlags) -> Option<LeaseConflict> {
    // These are the wanted restrictions without those that the object has already.
    let added = wanted.restrictions().with(tables.inode(inode)?.flags, false);
    if added.is_empty() {
        return None;
    }
    let chunks = tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX);
    chunks.into_iter().find_map(|(_, chunk)| LeaseConflict::of(&tables.chunk(chunk)?, None))
}
