//! Final deletion of orphans and dead chunks.

use mooseng_types::{ChunkId, ChunkIndex, FileKind, InodeId};

use crate::key;
use crate::response::Response;
use crate::tables::Tables;

/// Maximum chunks of one object removed per command, which bounds the delay of other commands.
const CHUNKS_MAX: usize = 1024;

/// Removes orphans, skipping objects that have a name. An orphan with very many chunks is removed over several
/// commands.
pub(crate) fn orphans(t: &mut Tables, inodes: &[InodeId]) -> Response {
    for &inode in inodes {
        if t.rows.contains(&key::orphan(inode)) {
            reap(t, inode);
        } else if t.rows.contains(&key::linkable(inode)) {
            super::unnamed::abandon(t, inode);
            reap(t, inode);
        }
    }
    Response::Done
}

fn reap(t: &mut Tables, inode: InodeId) {
    let Some(row) = t.inode(inode) else { return };
    if row.is_file() {
        let chunks = t.chunks_from(inode, ChunkIndex::from_raw(0), CHUNKS_MAX + 1);
        for &(_, chunk) in chunks.iter().take(CHUNKS_MAX) {
            if let Some(row) = t.chunk(chunk) {
                t.kill_chunk(chunk, row);
            }
        }
        if chunks.len() > CHUNKS_MAX {
            return;
        }
        if t.rows.contains(&key::inline(inode)) {
            t.rows.delete(&key::inline(inode));
        }
        t.counters.totals.used_bytes -= row.size;
    }
    if row.kind == FileKind::Symlink {
        t.rows.delete(&key::target(inode));
    }
    if row.xattr_names > 0 {
        for key in t.rows.collect(&key::xattrs(inode), &[], usize::MAX, |key, _| key.to_vec()) {
            t.rows.delete(&key);
        }
    }
    super::acl::delete(t, inode, &row);
    super::lock::end_file(t, inode);
    t.rows.delete(&key::inode(inode));
    t.leave_class(row.class);
    // An ordinary orphan never regains a name, so this row is written only once.
    t.rows.delete_written_once(&key::orphan(inode));
    t.counters.totals.inodes -= 1;
}

/// Drops the records of dead chunks whose copies are all deleted.
pub(crate) fn drop_dead(t: &mut Tables, chunks: &[ChunkId]) -> Response {
    for &chunk in chunks {
        let key = key::dead_chunk(chunk);
        if t.rows.contains(&key) {
            t.rows.delete(&key);
            t.touched.chunks.push(chunk);
        }
    }
    Response::Done
}
