//! Commits written data to a file.

use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    ByteRanges, ChunkId, ChunkIndex, ChunkVersion, FILE_SIZE_MAX, FsError, InodeId, SessionId, TimeNs,
};

use super::allocation::{self, Recount};
use super::lapse;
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
fn drop_covered(t: &mut Tables, chunk: ChunkId, patch: &mut ChunkRow) {
    let length = patch.valid_length;
    let at = patch.position();
    let is_covered = |below: &mut PatchBase| below.patched.gaps(&(0..length)).next().is_none();
    if let Some(below) = patch.below.take_if(is_covered) {
        t.kill_base(below.chunk, at);
        t.drop_successor(chunk);
    } else if let Some(below) = &mut patch.below {
        let visible = t.first_visible(below.chunk, at, &below.patched);
        t.kill_bases_above(std::mem::replace(&mut below.chunk, visible), Some(visible), at);
    }
}

/// Commits the chunks atomically: one lost lease fails them all.
pub(crate) fn commit(
    t: &mut Tables,
    session: SessionId,
    inode: InodeId,
    update: FileUpdate,
    chunks: &[CommittedChunk],
) -> Result<Reply, FsError> {
    t.need_session(session)?;
    let mut file = t.need_file(inode)?;
    // A merge sets the flag without waiting for leases. Their holders' writes are concurrent with it.
    if chunks.is_empty() || !t.is_shared() {
        file.flags.check_mutable()?;
    }
    if update.size_at_least > FILE_SIZE_MAX {
        return Err(FsError::FileTooLarge);
    }
    for committed in chunks {
        let held = t.chunk(committed.chunk).is_some_and(|row| {
            row.inode == inode
                && row.index == committed.index
                && row.lease == Some(session)
                && row.granted == committed.version
                // Committed shards are immutable, so their lease must end.
                && (committed.release || row.layout.code().is_none())
        });
        if !held {
            return Err(FsError::LeaseLost);
        }
    }
    if chunks.iter().any(|committed| t.longest_pin((inode, committed.index)).is_some()) {
        return Err(FsError::LeaseHeld);
    }

    for committed in chunks {
        lapse::end_suspension(t, committed.chunk);
    }
    for committed in chunks {
        t.preserve_extent((inode, committed.index));
    }
    let size = file.size.max(update.size_at_least);
    let recount = Recount::begin(t, (inode, &file), size, chunks.iter().map(|committed| committed.index));
    for committed in chunks {
        let Some(mut row) = t.chunk(committed.chunk) else { continue };
        row.holes = allocation::holes_after(t, &row, committed.blocks.as_ref(), size);
        row.commit(committed.version, size, &committed.written);
        drop_covered(t, committed.chunk, &mut row);
        if committed.release {
            t.set_lease(committed.chunk, &mut row, None);
        }
        t.put_chunk(committed.chunk, &row);
        super::tail::committed(t, committed.chunk, &row, committed.opens_tail);
    }
    // The grant required the session to write the inline data into the chunk.
    if chunks.iter().any(|committed| committed.index.raw() == 0) && t.rows.contains(&key::inline(inode)) {
        t.rows.delete(&key::inline(inode));
    }
    if !chunks.is_empty() || size != file.size {
        file.count_change();
    }
    t.set_size(&mut file, size);
    Recount::finish(recount, t, &mut file);
    file.mtime = update.mtime;
    file.ctime = update.stamp;
    t.put_inode(inode, &file);
    Ok(Reply::Attr(file.attr(inode)))
}
