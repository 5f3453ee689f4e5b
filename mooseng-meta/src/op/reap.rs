//! Final deletion of orphans and dead chunks.

use std::collections::BTreeMap;

use mooseng_types::quota::Account;
use mooseng_types::{CellId, ChunkId, ChunkIndex, FileKind, InodeId};

use crate::codec::v1::row::{Number, decode};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum chunks of one object removed per command, which bounds the delay of other commands.
const CHUNKS_MAX: usize = 1024;
/// The chunks per orphan that a shared scan reads at most. It also passes over those of files that stay.
const SCANNED_PER_ORPHAN: usize = 4;

/// Removes orphans, skipping objects that have a name or that a staged round names again. An orphan with very many
/// chunks is removed over several commands.
pub(crate) fn orphans(tables: &mut Tables, inodes: &[InodeId]) -> Reply {
    let mut scanned = scan_neighbours(tables, inodes);
    for &inode in inodes {
        if super::install::is_expected(tables, inode) || tables.path_table().awaits_commit(inode) {
            continue;
        }
        if tables.rows.contains(&key::orphan(inode)) {
            reap(tables, inode, scanned.remove(&inode));
        } else if tables.rows.contains(&key::linkable(inode)) {
            super::unnamed::abandon(tables, inode);
            reap(tables, inode, scanned.remove(&inode));
        }
    }
    Reply::Done
}

/// Returns the complete chunk lists of some of these objects. Neighbouring ids share one scan, because starting a scan
/// costs a seek in every level of the store.
fn scan_neighbours(tables: &Tables, inodes: &[InodeId]) -> BTreeMap<InodeId, Vec<(ChunkIndex, ChunkId)>> {
    let mut lists = BTreeMap::new();
    // Neighbours differ only in the last byte of their ids, so their keys have a common prefix.
    let are_neighbours = |a: &InodeId, b: &InodeId| a < b && a.raw() >> u8::BITS == b.raw() >> u8::BITS;
    for group in inodes.chunk_by(are_neighbours).filter(|group| group.len() > 1) {
        let from = key::file_chunks(group[0]);
        let limit = group.len() * SCANNED_PER_ORPHAN;
        let read = |key: &[u8], value: &[u8]| {
            let (_, index) = key::pin::extent(key);
            (InodeId::from_raw(key::number_at(key, 1)), (index, decode::<Number>(key, value).chunk()))
        };
        let rows = tables.rows.collect(&from[..from.len() - 1], &from, limit, read);
        // A scan that has reached its limit may lack chunks of its last file, and of all later ones.
        let cut_at = rows.get(limit - 1).map(|(inode, _)| inode);
        for inode in group.iter().take_while(|inode| cut_at.is_none_or(|cut_at| *inode < cut_at)) {
            let start = rows.partition_point(|(file, _)| file < inode);
            let own = rows[start..].iter().take_while(|(file, _)| file == inode);
            lists.insert(*inode, own.map(|(_, placed)| *placed).collect());
        }
    }
    lists
}

/// Removes an orphan, or some of its chunks if it has very many. `chunks` is its complete list, if a scan has read
/// that.
fn reap(tables: &mut Tables, inode: InodeId, chunks: Option<Vec<(ChunkIndex, ChunkId)>>) {
    let Some(row) = tables.inode(inode) else { return };
    if row.is_file() {
        if tables.is_shared() {
            // A file that is partly reaped must not be linked back.
            tables.path_table_mut().undisplace(inode);
        }
        let chunks =
            chunks.unwrap_or_else(|| tables.chunks_from(inode, ChunkIndex::from_raw(0), CHUNKS_MAX + 1));
        for &(index, chunk) in chunks.iter().take(CHUNKS_MAX) {
            if let Some(row) = tables.shared_chunks().chunk_in(chunk, (inode, index)) {
                tables.kill_chunk(chunk, row);
            }
        }
        if chunks.len() > CHUNKS_MAX {
            // The object stays an orphan, and a later command removes its other chunks.
            return;
        }
        if tables.rows.contains(&key::inline(inode)) {
            tables.rows.delete(&key::inline(inode));
        }
        tables.counters.totals.used_bytes -= row.size;
    }
    if row.kind == FileKind::Symlink {
        tables.rows.delete(&key::target(inode));
    }
    if row.xattr_names > 0 {
        for key in tables.rows.collect(&key::xattrs(inode), &[], usize::MAX, |key, _| key.to_vec()) {
            tables.rows.delete(&key);
        }
    }
    super::acl::delete(tables, inode, &row);
    super::lock::end_file(tables, inode);
    super::places::end_deletion(tables, inode);
    super::adopt::end_file(tables, inode);
    tables.rows.delete(&key::inode(inode));
    super::tree_snapshot::end_object(tables, inode);
    tables.goals_mut().leave_class(row.class);
    if tables.cell == CellId::ROOT {
        // Only a round gives an ordinary orphan a name again, so here this row is written only once.
        tables.rows.delete_written_once(&key::orphan(inode));
    } else {
        tables.rows.delete(&key::orphan(inode));
    }
    if row.is_dir() {
        super::local::unmark(tables, inode);
        super::quota::put(tables, Account::Directory(inode), None);
    }
    tables.counters.totals.inodes -= 1;
}

/// Drops the records of dead chunks whose copies are all deleted.
pub(crate) fn drop_dead(tables: &mut Tables, chunks: &[ChunkId]) -> Reply {
    for &chunk in chunks {
        let key = key::dead_chunk(chunk);
        if tables.rows.contains(&key) {
            tables.rows.delete(&key);
            tables.touched.chunks.push(chunk);
        }
    }
    Reply::Done
}
