//! Lapsed sessions: a session that timed out keeps its write leases and stored responses until its client reclaims it.
//!
//! The state machine refuses every request of a lapsed session, so a client always learns of the lapse before it changes anything.

use mooseng_types::{ChunkId, ChunkIndex, FormatVersion, InodeId, SessionId, TimeNs};

use super::{lease, lock};
use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::key;
use crate::reply::Reply;
use crate::tables::{SessionTable, Tables};

/// Marks an open session as lapsed.
pub(crate) fn begin(tables: &mut Tables, stamp: TimeNs, session: SessionId) -> Reply {
    if tables.windows.contains_key(&session) && !tables.lapsed.contains_key(&session) {
        let steady = tables.clock.steady(stamp);
        tables.lapsed.insert(session, steady);
        tables.rows.put(&key::lapse(session), Number(steady.raw().cast_unsigned()).encode().into());
    }
    Reply::Done
}

/// Removes the mark, because the session was reclaimed or closed.
pub(crate) fn end(tables: &mut Tables, session: SessionId) {
    if tables.lapsed.remove(&session).is_some() {
        tables.rows.delete(&key::lapse(session));
        tables.shared_chunks_mut().drop_stand_ins_of(session);
    }
}

/// Ends the write lease of a chunk if its holder has lapsed. A holder that reclaimed its session in the meantime keeps the lease.
pub(crate) fn revoke(tables: &mut Tables, inode: InodeId, index: ChunkIndex) -> Reply {
    let Some((chunk, mut row)) = tables.chunk_at(inode, index) else { return Reply::Done };
    if row.lease.is_some_and(|holder| tables.lapsed.contains_key(&holder)) {
        // A holder that also has a lock on the file may still try to write under this version. The record makes the
        // leader wait for the chunk before it grants the next lock.
        if !row.is_uncommitted() && row.lease.is_some_and(|holder| tables.locks.holds(holder, inode)) {
            lock::note_unfenced(tables, inode, chunk, row.granted);
        }
        lease::skip_version(&mut row);
        let file_size = tables.inode(inode).map_or(0, |file| file.size);
        lease::end_with_session(tables, chunk, row, file_size);
    }
    Reply::Done
}

impl SessionTable<'_> {
    /// Returns the chunks whose write leases hold up cuts and merges. Those of lapsed sessions do not, once the format
    /// version lets a cut suspend them.
    pub(crate) fn active_leases(self) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        let can_suspend = self.tables.format_version >= FormatVersion::RESILIENCE;
        self.leased_chunks(move |holder| !(can_suspend && self.tables.lapsed.contains_key(&holder)))
    }

    pub(super) fn leased_chunks(
        self,
        is_wanted: impl Fn(SessionId) -> bool,
    ) -> impl Iterator<Item = (ChunkId, ChunkRow)> {
        // The key of a write lease is the table byte, the session and the chunk.
        let leases = self.tables.rows.collect(b"l", &[], usize::MAX, |key, _| {
            (SessionId::from_raw(key::number_at(key, 1)), ChunkId::from_raw(key::number_at(key, 9)))
        });
        let wanted = leases.into_iter().filter(move |(holder, _)| is_wanted(*holder));
        wanted.filter_map(|(_, chunk)| Some((chunk, self.tables.chunk(chunk)?)))
    }
}
