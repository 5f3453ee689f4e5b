//! Suspended write leases.
//!
//! A *cut* takes the snapshot that a round sends to other cells. It *suspends* the leases of a [lapsed](super::lapse)
//! session instead of ending them: it takes their chunks as a crash would leave them. The holder's next grant or commit
//! waits for the snapshot's pins on the chunk, like any new writer.

use mooseng_types::ChunkId;

use super::{doubtful_holes, shared};
use crate::chunk::ChunkRow;
use crate::snapshot::{ContentTag, SnapshotId};
use crate::tables::Tables;

/// Marks the content tag of a suspended lease. The other bits are the number of the snapshot that suspended it.
pub(super) const SUSPENDED: u64 = 1 << 63;

/// Suspends the leases of lapsed sessions and the `stalled` ones, just before this snapshot begins. A content tag,
/// which identifies a chunk's bytes, normally derives from its version. A holder continues under the same version, so
/// each of these chunks gets a special tag.
pub(super) fn suspend_leases(tables: &mut Tables, snapshot: SnapshotId, stalled: Vec<(ChunkId, ChunkRow)>) {
    // The holder of a stalled lease is active, and may have synced an overwrite since the last cut, without a grant or
    // a commit. Ending an earlier suspension gives the chunk a new tag below.
    for (chunk, row) in &stalled {
        if tables.cuts().pins_on(*chunk, row).is_empty() {
            end(tables, *chunk);
        }
    }
    let leased: Vec<_> = tables
        .session_table()
        .leased_chunks(|holder| tables.lapsed.contains_key(&holder))
        .chain(stalled)
        .collect();
    for (chunk, mut row) in leased {
        if !row.is_uncommitted() && !is_suspended(tables, chunk, &row) {
            doubtful_holes::begin(tables, &mut row);
            tables.put_chunk(chunk, &row);
            tables.cuts_mut().set_content_tag(
                chunk,
                &row,
                ContentTag { chunk, change: SUSPENDED | snapshot.raw() },
            );
            tables.cuts_mut().mark_chunk_changed(chunk, &row);
        }
    }
}

/// Ends the suspension of a chunk's lease, if it has one. Must precede any use or end of the lease. The next round then
/// ships the chunk again, because the holder may have written to it after a subscriber read it.
pub(super) fn end(tables: &mut Tables, chunk: ChunkId) {
    let Some(row) = tables.chunk(chunk).filter(|row| is_suspended(tables, chunk, row)) else { return };
    tables.cuts_mut().record_pins(chunk, &row);
    tables.cuts_mut().drop_content_tag(chunk);
    tables.cuts_mut().mark_chunk_changed(chunk, &row);
    // A displaced file is one that a merge has replaced while it was open. Recording an edit would link it back, which
    // only a write may do.
    if tables.is_shared() && !tables.path_table().is_displaced(row.inode) {
        shared::record_edit(tables, row.inode);
    }
}

pub(super) fn is_suspended(tables: &Tables, chunk: ChunkId, row: &ChunkRow) -> bool {
    let has_been_cut = tables.rows.snapshots().last != 0;
    has_been_cut && row.lease.is_some() && tables.cuts().content_tag(chunk, row).change & SUSPENDED != 0
}
