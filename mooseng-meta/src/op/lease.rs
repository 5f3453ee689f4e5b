//! Ends leases without a commit.

use mooseng_types::{ChunkId, ChunkIndex, FormatVersion, FsError, InodeId, SessionId};

use super::doubtful_holes;
use super::suspension;
use crate::chunk::ChunkRow;
use crate::reply::Reply;
use crate::tables::Tables;

/// Ends a chunk's lease. Copies may hold uncommitted bytes beyond the file's end, even after an earlier commit under
/// the same lease. These must not appear when the file grows, so the chunk's valid length is cut to `file_size`.
///
/// A chunk without a commit has no valid bytes and is dropped. Below `FormatVersion::DIRECT` it is kept, and its copies
/// stay on their servers until the next write to it.
pub(crate) fn end(tables: &mut Tables, chunk: ChunkId, mut row: ChunkRow, file_size: u64) {
    if row.is_uncommitted() && tables.format_version >= FormatVersion::DIRECT {
        return match row.below.take() {
            Some(below) => tables.kill_patch(chunk, row, below.chunk),
            None => tables.kill_chunk(chunk, row),
        };
    }
    suspension::end(tables, chunk);
    tables.set_lease(chunk, &mut row, None);
    row.invalidate_beyond(file_size);
    tables.put_chunk(chunk, &row);
}

/// Prepares the revocation of a lease. A client treats the next version as a renewal of its own lease; skipping one shows
/// it that the lease was broken.
pub(crate) fn skip_version(row: &mut ChunkRow) {
    if row.granted.raw() < u32::MAX {
        row.granted = row.granted.next();
    }
}

/// Ends the lease of a terminated session. It may have died during a write, so the copies may differ in their valid
/// bytes.
pub(crate) fn end_with_session(tables: &mut Tables, chunk: ChunkId, mut row: ChunkRow, file_size: u64) {
    row.differs |= !row.is_uncommitted();
    doubtful_holes::begin(tables, &mut row);
    end(tables, chunk, row, file_size);
}

/// Releases the session's leases on these chunks, skipping those it does not hold. A writer that failed to write all
/// copies identically releases its lease without committing its version. If the chunk has an earlier commit, it is
/// marked as `differs` (from `FormatVersion::ADMINISTRATION` on), so that repair reconciles its copies.
pub(crate) fn release(
    tables: &mut Tables,
    session: SessionId,
    inode: InodeId,
    indexes: &[ChunkIndex],
) -> Result<Reply, FsError> {
    tables.need_session(session)?;
    let file_size = tables.need_file(inode)?.size;

    for &index in indexes {
        let held = tables.chunk_at(inode, index).filter(|(_, row)| row.lease == Some(session));
        if let Some((chunk, mut row)) = held {
            let is_uneven = !row.is_uncommitted() && row.committed < row.granted;
            row.differs |= is_uneven && tables.format_version >= FormatVersion::ADMINISTRATION;
            if is_uneven {
                doubtful_holes::begin(tables, &mut row);
            }
            end(tables, chunk, row, file_size);
        }
    }
    Ok(Reply::Done)
}
