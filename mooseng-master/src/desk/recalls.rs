//! Recalls of write leases. A lease is recalled once, however many requests wait for it. The recall is resent only if
//! the holder does not acknowledge it, or does not release the lease for a while. A recall ends when the lease has
//! moved or no request wants it any more.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{LeaseInTheWay, MetaState, MovesLeases};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkIndex, InodeId, SessionId};

use super::requests::{Answer, answer};
use super::{Desk, changes};
use crate::conn::ConnId;
use crate::group::{Group, Groups};

/// The resend interval of an unacknowledged recall. The holder's queue may be full, or it may have reconnected.
const AGAIN: Duration = Duration::from_millis(250);
/// The resend interval of an acknowledged recall while the lease is still held, since the release may have failed. A
/// recall that no request has wanted for this long is dropped.
const AGAIN_ACKNOWLEDGED: Duration = Duration::from_secs(2);
/// The maximum number of outstanding recalls. A request that needs another one asks again later.
const RECALLS_MAX: usize = 4096;
/// The maximum number of conflicting leases recalled at once for one request.
const AT_ONCE_MAX: u32 = 64;

/// The outstanding recalls of a cell.
#[derive(Debug, Default)]
pub(super) struct Recalls {
    out: BTreeMap<Recalled, Out>,
    last: u64,
}

#[derive(Debug)]
struct Out {
    number: u64,
    holder: SessionId,
    /// When a request last wanted the lease.
    wanted: Duration,
    /// The connection and time of the last transmission.
    sent: Option<(ConnId, Duration)>,
    acknowledged: bool,
}

impl Out {
    fn is_due(&self, conn: ConnId, now: Duration) -> bool {
        let Some((over, sent)) = self.sent else { return true };
        let passed = now.saturating_sub(sent);
        if self.acknowledged { passed >= AGAIN_ACKNOWLEDGED } else { over != conn || passed >= AGAIN }
    }
}

impl Recalls {
    /// Starts leading in this term, with recall numbers above those of earlier leaders.
    pub(super) fn begin(&mut self, term: u64) {
        self.last = self.last.max(term << 32);
    }

    /// Drops all recalls when this master loses leadership.
    pub(super) fn end(&mut self) {
        self.out.clear();
    }

    /// Records that a request waits for a lease of `holder`. Returns whether the recall is new.
    fn want(&mut self, what: Recalled, holder: SessionId, now: Duration) -> bool {
        if let Some(out) = self.out.get_mut(&what).filter(|out| out.holder == holder) {
            out.wanted = now;
            return false;
        }
        if self.out.len() >= RECALLS_MAX {
            return false;
        }
        self.last += 1;
        let out = Out { number: self.last, holder, wanted: now, sent: None, acknowledged: false };
        self.out.insert(what, out);
        true
    }

    /// Returns the recalls to send now, in request order. `conn` maps a session to its connection.
    fn due(&mut self, now: Duration, conn: impl Fn(SessionId) -> Option<ConnId>) -> Vec<(ConnId, Recall)> {
        let mut due = Vec::new();
        for (what, out) in &mut self.out {
            let Some(conn) = conn(out.holder).filter(|conn| out.is_due(*conn, now)) else { continue };
            (out.sent, out.acknowledged) = (Some((conn, now)), false);
            due.push((conn, Recall { session: out.holder, number: out.number, what: *what }));
        }
        due.sort_unstable_by_key(|(_, recall)| recall.number);
        due
    }

    /// Records that the holder has queued the recall, if it acknowledges over the connection on which the recall was
    /// sent.
    fn acknowledged(&mut self, holder: SessionId, number: u64, over: ConnId) {
        let mut out = self.out.values_mut();
        let out = out.find(|out| (out.number, out.holder) == (number, holder));
        if let Some(out) = out.filter(|out| out.sent.is_some_and(|(conn, _)| conn == over)) {
            out.acknowledged = true;
        }
    }

    /// Ends the recalls of leases that are no longer held.
    fn moved(&mut self, moved: MovesLeases, is_held: impl Fn(Recalled, SessionId) -> bool) {
        let touches = |inode| moved == MovesLeases::Any || moved == MovesLeases::Of(inode);
        self.out.retain(|what, out| !touches(what.inode()) || is_held(*what, out.holder));
    }

    /// Drops the recalls that no request has wanted recently.
    fn forget_unwanted(&mut self, now: Duration) {
        self.out.retain(|_, out| now.saturating_sub(out.wanted) < AGAIN_ACKNOWLEDGED);
    }
}

/// Whether a lease is unchanged. This reads one row, whereas checking a truncation would read all rows past the new
/// end.
pub(super) fn is_held(state: &MetaState, lease: LeaseInTheWay) -> bool {
    let found = state.locate(lease.inode, lease.index, 1).unwrap_or_default();
    found.iter().any(|(_, _, row)| row.lease == Some(lease.holder))
}

impl Desk {
    /// Asks the holders of leases on this chunk of the file, and on those after it, to give them back.
    pub(super) fn recall(&mut self, state: &MetaState, inode: InodeId, from: ChunkIndex, now: Duration) {
        let recalls = &mut self.cell(state.cell()).recalls;
        let mut news = false;
        for (index, _, row) in state.locate(inode, from, AT_ONCE_MAX).unwrap_or_default() {
            if let Some(holder) = row.lease {
                news |= recalls.want(Recalled::Chunk { inode, index }, holder, now);
            }
        }
        if news {
            self.send_recalls(state.cell(), now);
        }
    }

    /// Recalls the leases on chunks that are being quiesced.
    pub(super) fn recall_for_rest(&mut self, state: &MetaState, now: Duration) {
        let cell = self.cell(state.cell());
        for chunk in cell.ledger.rests.held() {
            let Some(row) = state.chunk(chunk) else { continue };
            if let Some(holder) = row.lease {
                cell.recalls.want(Recalled::Chunk { inode: row.inode, index: row.index }, holder, now);
            }
        }
    }

    /// Sends the recalls of a cell that are due. A lapsed holder cannot answer, so its lease is revoked instead.
    pub(super) fn send_recalls(&mut self, cell: CellId, now: Duration) {
        let Some(cell) = self.cells.get_mut(&cell) else { return };
        cell.recalls.out.retain(|&Recalled::Chunk { inode, index }, out| {
            let is_lapsed = cell.sessions.is_lapsed(out.holder);
            if is_lapsed {
                cell.sessions.revoke(inode, index);
            }
            !is_lapsed
        });
        for (conn, recall) in cell.recalls.due(now, |session| cell.sessions.conn(session)) {
            self.out.push(conn, &pb::Recall::from(recall));
        }
    }

    /// Drops unwanted recalls and sends those that are due.
    pub(super) fn look_after_recalls(&mut self, cell: CellId, now: Duration) {
        self.cell(cell).recalls.forget_unwanted(now);
        self.send_recalls(cell, now);
    }

    /// Ends the recalls of leases that an applied entry has moved.
    pub(super) fn end_recalls(&mut self, group: &Group, moved: MovesLeases) {
        let state = group.state();
        self.cell(group.cell()).recalls.moved(moved, |what, holder| {
            let Recalled::Chunk { inode, index } = what;
            is_held(state, LeaseInTheWay { inode, index, holder })
        });
    }

    /// Handles a session's acknowledgement that it has queued a recall.
    pub(super) fn acknowledge_recall(
        &mut self,
        groups: &Groups,
        from: &Principal,
        conn: ConnId,
        it: pb::AcknowledgeRecallRequest,
    ) -> Result<Answer, CallError> {
        let session = changes::session(it.session);
        let cell = groups.of_session(session)?.cell();
        self.may_use(from, session)?;
        self.cell(cell).recalls.acknowledged(session, it.number, conn);
        answer(&pb::Empty {})
    }
}

#[cfg(test)]
mod tests;
