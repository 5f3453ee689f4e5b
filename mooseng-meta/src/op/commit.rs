//! Commits written data to a file.

use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    ByteRanges, ChunkId, ChunkIndex, ChunkVersion, FILE_SIZE_MAX, FsError, InodeId, SessionId, TimeNs,
};

use super::allocation::{self, Recount};
use super::suspension;
use crate::chunk::{ChunkRow, PatchBase};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// A chunk that a session reports as written to every server of its grant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedChunk {
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    /// The chunk, as granted.
    pub chunk: ChunkId,
    /// The version, as granted.
    pub version: ChunkVersion,
    /// Whether the commit also releases the lease.
    pub release: bool,
    /// Whether the writer will sync appends to the chunk without a commit.
    pub opens_tail: bool,
    /// For a patch, the ranges written since the last commit.
    pub written: ByteRanges,
    /// The blocks written and punched since the last commit. Without them the chunk has no holes.
    pub blocks: Option<BlockChanges>,
}

/// The file's new size and times.
pub(crate) struct FileUpdate {
    pub(crate) size_at_least: u64,
    pub(crate) mtime: TimeNs,
    pub(crate) stamp: TimeNs,
}

/// Drops the patches that a patch hides, and the lowest chunk once the patch covers every byte. Outside its ranges, a
/// patch's copies may hold data left by a dead writer.
fn drop_covered(tables: &mut Tables, chunk: ChunkId, patch: &mut ChunkRow) {
    let length = patch.valid_length;
    let at = patch.position();
    let is_covered = |below: &mut PatchBase| below.patched.gaps(&(0..length)).next().is_none();
    // A patch that covers every byte loses its base here, and becomes an ordinary chunk.
    if let Some(below) = patch.below.take_if(is_covered) {
        tables.shared_chunks_mut().kill_base(below.chunk, at);
        tables.shared_chunks_mut().drop_successor(chunk);
    } else if let Some(below) = &mut patch.below {
        let visible = tables.shared_chunks().first_visible(below.chunk, at, &below.patched);
        let former_base = std::mem::replace(&mut below.chunk, visible);
        tables.shared_chunks_mut().kill_bases_above(former_base, Some(visible), at);
    }
}

/// Commits the chunks atomically: one lost lease fails them all.
pub(crate) fn commit(
    tables: &mut Tables,
    session: SessionId,
    inode: InodeId,
    update: FileUpdate,
    chunks: &[CommittedChunk],
) -> Result<Reply, FsError> {
    tables.need_session(session)?;
    let mut file = tables.need_file(inode)?;
    // In a shared directory, a merge may make the file immutable without waiting for its leases. The holders' writes
    // are concurrent with that change, so their commits skip the check.
    if chunks.is_empty() || !tables.is_shared() {
        file.flags.check_mutable()?;
    }
    if update.size_at_least > FILE_SIZE_MAX {
        return Err(FsError::FileTooLarge);
    }
    // A session that has lost its lease may have written under an old version, which the next holder has fenced off.
    if !chunks.iter().all(|committed| holds_lease(tables, session, inode, committed)) {
        return Err(FsError::LeaseLost);
    }
    // A mirror has yet to fetch the old bytes. The leader clones them, and the commit then runs again.
    if chunks.iter().any(|committed| tables.cuts().extent_to_clone((inode, committed.index)).is_some()) {
        return Err(FsError::LeaseHeld);
    }

    for committed in chunks {
        suspension::end(tables, committed.chunk);
    }
    // Without this, a snapshot of the file would show the new bytes.
    for committed in chunks {
        tables.shared_chunks_mut().preserve_extent((inode, committed.index));
    }

    // Another client may have extended the file further, and a commit must not shorten it.
    let size = file.size.max(update.size_at_least);
    let recount =
        Recount::begin(tables, (inode, &file), size, chunks.iter().map(|committed| committed.index));
    for committed in chunks {
        let Some(mut row) = tables.chunk(committed.chunk) else { continue };
        row.holes = allocation::holes_after(tables, &row, committed.blocks.as_ref(), size);
        row.commit(committed.version, size, &committed.written);
        drop_covered(tables, committed.chunk, &mut row);
        if committed.release {
            tables.set_lease(committed.chunk, &mut row, None);
        }
        tables.put_chunk(committed.chunk, &row);
        super::tail::committed(tables, committed.chunk, &row, committed.opens_tail);
    }

    // The grant required the session to write the inline data into the chunk.
    if chunks.iter().any(|committed| committed.index.raw() == 0) && tables.rows.contains(&key::inline(inode))
    {
        tables.rows.delete(&key::inline(inode));
    }
    // Other clients keep their cached data only while this counter stays the same.
    if !chunks.is_empty() || size != file.size {
        file.count_change();
    }
    tables.set_size(&mut file, size);
    Recount::finish(recount, tables, &mut file);
    file.mtime = update.mtime;
    file.ctime = update.stamp;
    tables.put_inode(inode, &file);
    Ok(Reply::Attr(file.attr(inode)))
}

/// Whether the session has the lease, and the version, under which it has written the chunk.
fn holds_lease(tables: &Tables, session: SessionId, inode: InodeId, committed: &CommittedChunk) -> bool {
    let Some(row) = tables.chunk(committed.chunk) else { return false };
    let is_same_lease = row.inode == inode
        && row.index == committed.index
        && row.lease == Some(session)
        && row.granted == committed.version;
    // Committed shards are immutable, so the commit of an erasure-coded chunk must also release its lease.
    is_same_lease && (committed.release || row.layout.code().is_none())
}
