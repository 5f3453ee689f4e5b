//! Lapsed sessions: a session that timed out keeps its write leases and stored responses until its client reclaims it.
//!
//! The state machine refuses every request of a lapsed session, so a client always learns of the lapse before it changes anything.

use mooseng_types::{ChunkIndex, InodeId, SessionId, TimeNs};

use super::{lease, lock};
use crate::codec::v1::row::Number;
use crate::key;
use crate::response::Response;
use crate::tables::Tables;

/// Marks an open session as lapsed.
pub(crate) fn begin(t: &mut Tables, stamp: TimeNs, session: SessionId) -> Response {
    if t.windows.contains_key(&session) && !t.lapsed.contains_key(&session) {
        let steady = t.clock.steady(stamp);
        t.lapsed.insert(session, steady);
        t.rows.put(&key::lapse(session), Number(steady.raw().cast_unsigned()).encode().into());
    }
    Response::Done
}

/// Removes the mark, because the session was reclaimed or closed.
pub(crate) fn end(t: &mut Tables, session: SessionId) {
    if t.lapsed.remove(&session).is_some() {
        t.rows.delete(&key::lapse(session));
    }
}

/// Ends the write lease of a chunk if its holder has lapsed. A holder that reclaimed its session in the meantime keeps the lease.
pub(crate) fn revoke(t: &mut Tables, inode: InodeId, index: ChunkIndex) -> Response {
    let Some((chunk, mut row)) = t.chunk_at(inode, index) else { return Response::Done };
    if row.lease.is_some_and(|holder| t.lapsed.contains_key(&holder)) {
        if !row.is_uncommitted() && row.lease.is_some_and(|holder| t.locks.holds(holder, inode)) {
            lock::note_unfenced(t, inode, chunk, row.granted);
        }
        lease::skip_version(&mut row);
        let file_size = t.inode(inode).map_or(0, |file| file.size);
        lease::end_with_session(t, chunk, row, file_size);
    }
    Response::Done
}
