//! Sends invalidations, and delays the reply to a change until no other session caches the state that it replaced.

use std::time::Duration;

use mooseng_meta::ChangeSet;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{FileName, InodeId, SessionId};

use crate::conn::ConnId;
use crate::lease::{InvalidationBatch, LeaseTable, Waiters, WaitingReply, WaitingRequest, Waits, Written};
use crate::registry::sessions::{Sessions, export_of};
use crate::service::outbox::Outbox;

/// The maximum number of requests that wait for write-back. Further ones are refused, and their senders retry.
const REQUESTS_MAX: usize = 4096;

fn changed_names((directory, names): (InodeId, Vec<FileName>)) -> pb::ChangedNames {
    let names = names.into_iter().map(|name| name.into_bytes().into()).collect();
    pb::ChangedNames { directory: directory.raw(), names }
}

fn pushed_commit(Written { attr, ranges }: &Written) -> pb::PushedCommit {
    let written =
        ranges.iter().map(|range| pb::WrittenRange { start: range.start, end: range.end }).collect();
    pb::PushedCommit { inode: attr.inode.raw(), content_version: attr.content_version, written }
}

/// Recalls a cell's inode leases, and keeps the requests and replies that wait for that.
pub(in crate::service) struct Invalidator<'a> {
    pub(in crate::service) leases: &'a mut LeaseTable,
    pub(in crate::service) sessions: &'a mut Sessions,
    pub(in crate::service) waiters: &'a mut Waiters,
    pub(in crate::service) out: &'a mut Outbox,
}

impl Invalidator<'_> {
    /// Sends other sessions invalidations for an applied entry. `by` is the requesting session, if any. Returns what
    /// the reply must wait for.
    pub(crate) fn invalidate_changed(
        &mut self,
        touched: &ChangeSet,
        written: impl Fn() -> Option<Written>,
        by: Option<SessionId>,
        now: Duration,
    ) -> Waits {
        let leases = &mut *self.leases;
        let waits = if touched.again {
            // The request was a retry and has changed nothing. The reply to its first attempt may still be waiting, so
            // the retry waits too, or it would return before the other sessions have invalidated their caches.
            leases.waits_for_retry(by, now)
        } else {
            leases.changed(&touched.inodes, &touched.names, written, by, now)
        };
        self.mark_unresponsive();
        if !waits.is_empty() {
            self.send_invalidations(now);
        }
        waits
    }

    /// Replies to a change, immediately or once all waits are satisfied.
    pub(crate) fn reply_to_change(
        &mut self,
        conn: ConnId,
        to: Header,
        reply: Result<Vec<u8>, CallError>,
        waits: Waits,
    ) {
        if waits.is_empty() {
            self.out.reply(conn, to, reply.as_deref());
        } else {
            self.waiters.replies.push(WaitingReply { conn, header: to, payload: reply, waits });
        }
    }

    /// Sends the invalidations that are due.
    pub(crate) fn send_invalidations(&mut self, now: Duration) {
        let due = self.leases.due(now, |session| self.sessions.conn(session));
        self.mark_unresponsive();

        for (conn, batch) in due {
            let InvalidationBatch { session, epoch, number, inodes, changed, commits } = batch;
            // A confined session is one of an export. A changed directory may have left that export, so such a session
            // does not receive the changed names.
            let is_confined =
                self.sessions.client(session).is_some_and(|client| export_of(&client).is_some());
            let changed =
                if is_confined { Vec::new() } else { changed.into_iter().map(changed_names).collect() };
            let message = pb::Forget {
                session: session.raw(),
                number,
                inodes: inodes.iter().map(|inode| inode.raw()).collect(),
                read_epoch: epoch,
                changed,
                commits: commits.iter().map(|commit| pushed_commit(commit)).collect(),
            };
            self.out.push(conn, &message);
        }
    }

    /// Sends due invalidations and replies, after time has passed or a session has responded.
    pub(crate) fn poll_invalidations(&mut self, now: Duration) {
        self.send_invalidations(now);

        for waiter in self.waiters.replies.take_ready(|waits| self.leases.is_satisfied(waits, now)) {
            self.out.reply(waiter.conn, waiter.header, waiter.payload.as_deref());
        }
    }

    /// Defers a request until no session has buffered changes that affect it.
    pub(crate) fn defer_request(&mut self, now: Duration, request: WaitingRequest) {
        self.send_invalidations(now);
        let queue = &mut self.waiters.requests;
        if queue.len() >= REQUESTS_MAX {
            let message = "too many requests are waiting for delegation recalls".to_owned();
            return self.out.reply(request.conn, request.header, Err(&CallError::Unavailable { message }));
        }
        queue.push(request);
    }

    /// Marks unresponsive sessions as in doubt, since they may have unreported open files. No file is permanently
    /// deleted until they report them.
    fn mark_unresponsive(&mut self) {
        for session in self.leases.take_unresponsive() {
            self.sessions.mark_unconfirmed(session);
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::rpc::Rpc as _;

    use super::*;
    use crate::core::testing::{Leader, number};

    /// Opens a session that takes read leases, over connection `client`.
    fn reader(leader: &mut Leader, client: u8) -> u64 {
        let session = leader.open(client);
        let counts_for = [1, 2].map(|read_epoch| {
            let resume =
                pb::ResumeSessionRequest { session, read_epoch, list_follows: true, ..Default::default() };
            leader.call(client.into(), &resume).unwrap().read_lease_ms
        });
        assert_eq!(counts_for, [Some(0), Some(2000)]);
        session
    }

    #[test]
    fn change_reply_waits_for_invalidation_ack() {
        let mut leader = Leader::new();
        let [writer, observer] = [1, 2].map(|client| reader(&mut leader, client));
        let get_attr = pb::GetAttrRequest { inode: 1, session: observer, delegate: false };
        assert!(leader.call(2, &get_attr).unwrap().leased);
        leader.pushed.clear();

        let meta = Some(pb::RequestMeta { session: writer, seq: 1, acked_below: 1 });
        let make = pb::CreateRequest { meta, parent: 1, name: "a".into(), kind: 4, ..Default::default() };
        assert_eq!(leader.send(1, 7, &make), []);
        assert_eq!(leader.pass(Duration::from_millis(100)), []);
        let [(conn, frame)] = &leader.pushed[..] else { panic!("{:?}", leader.pushed) };
        assert_eq!((number(*conn), frame.header.kind), (2, pb::Forget::KIND));

        let confirm = pb::AcknowledgeForgetRequest {
            session: observer,
            number: 1,
            read_epoch: 2,
            ..Default::default()
        };
        let replies = leader.send(2, 8, &confirm);
        let answered: Vec<_> =
            replies.iter().map(|(conn, reply)| (number(*conn), reply.header.request)).collect();
        assert_eq!(answered, [(1, 7), (2, 8)]);
        let others = Leader::read::<pb::CreateRequest>(&replies[0].1).unwrap().directories.unwrap().others;
        assert_eq!(others.len(), 1, "the new object is listed");
        assert!(leader.call(2, &get_attr).unwrap().attr.unwrap().nlink == 3);
    }

    #[test]
    fn unresponsive_session_keeps_unlinked_file() {
        let mut leader = Leader::new();
        let [writer, observer] = [1, 2].map(|client| reader(&mut leader, client));
        let meta = |seq| Some(pb::RequestMeta { session: writer, seq, acked_below: seq });
        let make =
            pb::CreateRequest { meta: meta(1), parent: 1, name: "a".into(), kind: 8, ..Default::default() };
        let file = leader.call(1, &make).unwrap().attr.unwrap().inode;
        let get_attr = pb::GetAttrRequest { inode: file, session: observer, delegate: false };
        assert!(leader.call(2, &get_attr).unwrap().leased);
        let remove = pb::UnlinkRequest { meta: meta(2), parent: 1, name: "a".into(), ..Default::default() };
        assert_eq!(leader.send(1, 7, &remove), []);
        let replies = leader.pass(Duration::from_secs(3));
        assert_eq!(replies.len(), 1, "the wait has expired");
        assert!(leader.call(2, &get_attr).is_ok(), "it may have it open");

        let resume = pb::ResumeSessionRequest {
            session: observer,
            list_follows: true,
            as_of: 9,
            read_epoch: 3,
            ..Default::default()
        };
        leader.call(2, &resume).unwrap();
        leader.pass(Duration::from_secs(1));
        assert!(leader.call(2, &get_attr).is_err(), "no session has it open");
    }
}
