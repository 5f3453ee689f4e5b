//! Lapsed sessions: a session that timed out keeps its write leases and stored responses until its client reclaims it.
//!
//! The state machine refuses every request of a lapsed session, so a client always learns of the lapse before it changes anything.
//!
//! A cut *suspends* such a session's leases instead of ending them: it takes their chunks as a crash would leave them,
//! under a content tag of their own. The holder's next grant or commit waits for the pins, like any new writer.

use mooseng_types::{ChunkId, ChunkIndex, FormatVersion, InodeId, SessionId, TimeNs};

use super::{doubtful_holes, lease, lock, shared};
use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::key;
use crate::reply::Reply;
use crate::snapshot::{ContentTag, SnapshotId};
use crate::tables::Tables;

/// Marks the content tag of a suspended lease. The other bits are the number of the snapshot that suspended it.
pub(super) const SUSPENDED: u64 = 1 << 63;

/// Marks an open session as lapsed.
pub(crate) fn begin(t: &mut Tables, stamp: TimeNs, session: SessionId) -> Reply {
    if t.windows.contains_key(&session) && !t.lapsed.contains_key(&session) {
        let steady = t.clock.steady(stamp);
        t.lapsed.insert(session, steady);
        t.rows.put(&key::lapse(session), Number(steady.raw().cast_unsigned()).encode().into());
    }
    Reply::Done
}

/// Removes the mark, because the session was reclaimed or closed.
pub(crate) fn end(t: &mut Tables, session: SessionId) {
    if t.lapsed.remove(&session).is_some() {
        t.rows.delete(&key::lapse(session));
        t.drop_stand_ins_of(session);
    }
}

/// Ends the write lease of a chunk if its holder has lapsed. A holder that reclaimed its session in the meantime keeps the lease.
pub(crate) fn revoke(t: &mut Tables, inode: InodeId, index: ChunkIndex) -> Reply {
    let Some((chunk, mut row)) = t.chunk_at(inode, index) else { return Reply::Done };
    if row.lease.is_some_and(|holder| t.lapsed.contains_key(&holder)) {
        if !row.is_uncommitted() && row.lease.is_some_and(|holder| t.locks.holds(holder, inode)) {
            lock::note_unfenced(t, inode, chunk, row.granted);
        }
        lease::skip_version(&mut row);
        let file_size = t.inode(inode).map_or(0, |file| file.size);
        lease::end_with_session(t, chunk, row, file_size);
    }
    Reply::Done
}

/// Suspends the leases of lapsed sessions and the `stalled` ones, just before this snapshot begins. A holder continues
/// under the same version, so the version cannot identify the bytes.
pub(super) fn suspend_leases(t: &mut Tables, snapshot: SnapshotId, stalled: Vec<(ChunkId, ChunkRow)>) {
    // An active holder may have synced an overwrite since the last cut, without a grant or a commit.
    for (chunk, row) in &stalled {
        if t.pins_on(*chunk, row).is_empty() {
            end_suspension(t, *chunk);
        }
    }
    let leased: Vec<_> = t.leased_chunks(|holder| t.lapsed.contains_key(&holder)).chain(stalled).collect();
    for (chunk, mut row) in leased {
        if !row.is_uncommitted() && !is_suspended(t, chunk, &row) {
            doubtful_holes::begin(t, &mut row);
            t.put_chunk(chunk, &row);
            t.set_content_tag(chunk, &row, ContentTag { chunk, change: SUSPENDED | snapshot.raw() });
            t.mark_chunk_changed(chunk, &row);
        }
    }
}

/// Must precede any use or end of a chunk's lease. If that is suspended, the next round ships the chunk again, because
/// the holder may have written to it after a subscriber read it.
pub(super) fn end_suspension(t: &mut Tables, chunk: ChunkId) {
    let Some(row) = t.chunk(chunk).filter(|row| is_suspended(t, chunk, row)) else { return };
    t.record_pins(chunk, &row);
    t.drop_content_tag(chunk);
    t.mark_chunk_changed(chunk, &row);
    // Only a write links a displaced file back.
    if t.is_shared() && !t.is_displaced(row.inode) {
        shared::record_edit(t, row.inode);
    }
}

pub(super) fn is_suspended(t: &Tables, chunk: ChunkId, row: &ChunkRow) -> bool {
    let has_been_cut = t.rows.snapshots().last != 0;
    has_been_cut && row.lease.is_some() && t.content_tag(chunk, row).change & SUSPENDED != 0
}

impl Tables {
    /// Returns the chunks whose write leases hold up cuts and merges.
    pub(crate) fn active_leases(&self) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        let can_suspend = self.format_version >= FormatVersion::RESILIENCE;
        self.leased_chunks(move |holder| !(can_suspend && self.lapsed.contains_key(&holder)))
    }

    pub(super) fn leased_chunks(
        &self,
        is_wanted: impl Fn(SessionId) -> bool,
    ) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        let leases = self.rows.collect(b"l", &[], usize::MAX, |key, _| {
            (SessionId::from_raw(key::number_at(key, 1)), ChunkId::from_raw(key::number_at(key, 9)))
        });
        let wanted = leases.into_iter().filter(move |(holder, _)| is_wanted(*holder));
        wanted.filter_map(|(_, chunk)| Some((chunk, self.chunk(chunk)?)))
    }
}
