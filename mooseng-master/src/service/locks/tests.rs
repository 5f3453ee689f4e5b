//! Tests of the lock service: queues, delegations, revocation, leader changes and administration.

use std::time::Duration;

use mooseng_protocol::frame::Frame;
use mooseng_protocol::pb::LockOutcome::{Conflict, Deadlock, Delegated, Free, Granted, Pending};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_types::FormatVersions;

use crate::conn::ConnId;
use crate::core::testing::{Leader, number};
use crate::service::tests::leases::meta;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A leader with a file and the sessions 1 to 3, each on the connection of its number.
struct Fixture {
    leader: Leader,
    inode: u64,
    seq: u64,
}

fn byte(at: u64) -> Option<pb::Lock> {
    Some(pb::Lock {
        kind: pb::LockKind::Posix.into(),
        exclusive: true,
        first: at,
        last: at,
        ..Default::default()
    })
}

impl Fixture {
    fn of(mut leader: Leader, delegate_locks: bool) -> Self {
        assert_eq!([1, 2, 3].map(|client| leader.open(client)), [1, 2, 3]);
        let create = pb::CreateRequest { parent: 1, name: "f".into(), kind: 8, ..Default::default() };
        let created = leader.call(1, &pb::CreateRequest { meta: meta(1, 1), delegate_locks, ..create });
        Self { inode: created.unwrap().attr.unwrap().inode, leader, seq: 1 }
    }

    fn new() -> Self {
        Self::of(Leader::new(), false)
    }

    fn meta(&mut self, session: u64) -> Option<pb::RequestMeta> {
        self.seq += 1;
        meta(session, self.seq)
    }

    fn request(&mut self, session: u64, at: u64) -> pb::SetLockRequest {
        pb::SetLockRequest {
            meta: self.meta(session),
            inode: self.inode,
            lock: byte(at),
            ..Default::default()
        }
    }

    fn set(&mut self, session: u64, at: u64, with: impl FnOnce(&mut pb::SetLockRequest)) -> pb::LockReply {
        let mut request = self.request(session, at);
        with(&mut request);
        self.leader.call(session, &request).unwrap()
    }

    fn lock(&mut self, session: u64, at: u64) -> pb::LockOutcome {
        self.set(session, at, |it| it.delegate = false).outcome()
    }

    fn unlock(&mut self, session: u64, at: u64) {
        assert_eq!(self.set(session, at, |it| it.unlock = true).outcome(), Granted);
    }

    fn enqueue(&mut self, session: u64, at: u64) -> u64 {
        let reply = self.set(session, at, |it| it.wait = true);
        assert_eq!(reply.outcome(), Pending);
        reply.ticket
    }

    /// Asks to wait for byte 0. Returns the replies that come before any time has passed.
    fn stand_by(&mut self, session: u64) -> Vec<(u64, pb::LockOutcome)> {
        let request = pb::SetLockRequest { wait: true, ..self.request(session, 0) };
        outcomes(&self.leader.send(session, 1, &request))
    }

    fn ask(&mut self, session: u64, action: pb::LockQuery, ticket: u64) -> pb::LockOutcome {
        let request = pb::QueryLockRequest {
            session,
            inode: self.inode,
            lock: byte(0),
            action: action.into(),
            ticket,
            probe: ticket != 0,
        };
        self.leader.call(session, &request).unwrap().outcome()
    }

    /// Returns the connections that got a notice of this kind since the last call.
    fn notified(&mut self, is_wanted: impl Fn(&pb::LockNotice) -> bool) -> Vec<u64> {
        let pushed = std::mem::take(&mut self.leader.pushed).into_iter();
        let notices = pushed.filter(|(_, frame)| frame.header.kind == pb::LockNotice::KIND);
        let wanted =
            notices.filter(|(_, frame)| is_wanted(&pb::LockNotice::decode(frame.body.clone()).unwrap()));
        wanted.map(|(conn, _)| number(conn)).collect()
    }

    /// Lets time pass in which only these sessions send keep-alives.
    fn pass(&mut self, seconds: u32, alive: &[u64]) {
        for _ in 0..seconds {
            self.leader.pass(SECOND);
            for &session in alive {
                self.leader
                    .call(session, &pb::ResumeSessionRequest { session, ..Default::default() })
                    .unwrap();
            }
        }
    }
}

#[test]
fn waiters_are_served_in_order_also_by_the_next_leader() {
    let mut it = Fixture::new();
    assert_eq!(it.lock(1, 0), Granted);
    let (first, second) = (it.enqueue(3, 0), it.enqueue(2, 0));
    it.leader.core.flush(it.leader.now.mono);
    it.leader.pass(SECOND / 10);
    it.leader = it.leader.restarted();
    it.leader.pass(SECOND);
    it.pass(1, &[1, 2, 3]);
    assert_eq!(
        [(2, second), (3, first)].map(|(id, ticket)| it.ask(id, pb::LockQuery::Wait, ticket)),
        [Pending; 2]
    );
    it.unlock(1, 0);
    assert_eq!(it.notified(|notice| !notice.ready.is_empty()), [3]);
    assert_eq!(
        (it.lock(1, 0), it.ask(2, pb::LockQuery::Wait, second)),
        (Conflict, Pending),
        "it is reserved"
    );
    assert_eq!(it.set(3, 0, |it| (it.wait, it.ticket) = (true, first)).outcome(), Granted);
    it.unlock(3, 0);
    assert_eq!(it.notified(|notice| !notice.ready.is_empty()), [2]);
}

/// Returns the connections and the outcomes of replies to lock requests.
fn outcomes(replies: &[(ConnId, Frame)]) -> Vec<(u64, pb::LockOutcome)> {
    let outcome = |frame| Leader::read::<pb::SetLockRequest>(frame).unwrap().outcome();
    replies.iter().map(|(conn, frame)| (number(*conn), outcome(frame))).collect()
}

#[test]
fn unlock_and_the_next_lock_share_a_commit_and_no_refusal_is_logged() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    let before = it.leader.core.state().applied_index();
    for session in [3, 2] {
        assert_eq!(it.stand_by(session), []);
    }
    for (holder, next) in [(1, 3), (3, 2)] {
        let (unlock, appends) =
            (pb::SetLockRequest { unlock: true, ..it.request(holder, 0) }, it.leader.appends);
        assert_eq!(outcomes(&it.leader.send(holder, 1, &unlock)), [(holder, Granted), (next, Granted)]);
        assert_eq!(it.leader.appends - appends, 1);
    }
    assert_eq!(it.leader.core.state().applied_index() - before, 4);
    assert!(it.notified(|notice| !notice.ready.is_empty()).is_empty());
}

#[test]
fn request_that_stands_by_overtakes_no_earlier_waiter() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    let ticket = it.enqueue(2, 0);
    assert_eq!(it.stand_by(3), []);
    it.unlock(1, 0);
    assert_eq!(it.notified(|notice| !notice.ready.is_empty()), [2]);
    assert_eq!(it.set(2, 0, |it| (it.wait, it.ticket) = (true, ticket)).outcome(), Granted);
    assert_eq!(outcomes(&it.leader.pass(SECOND / 10)), [(3, Pending)]);
}

#[test]
fn request_that_stands_by_is_woken_when_the_holder_leaves() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    assert_eq!(it.stand_by(2), []);
    let request = pb::BreakLocksRequest { inode: it.inode, session: 1 };
    let replies = it.leader.send(9, 1, &request);
    let waiter: Vec<_> = replies.into_iter().filter(|(conn, _)| number(*conn) == 2).collect();
    assert_eq!(outcomes(&waiter), [(2, Granted)]);
}

#[test]
fn session_that_may_have_to_unlock_does_not_stand_by() {
    let mut it = Fixture::new();
    assert_eq!([it.lock(1, 0), it.lock(2, 1)], [Granted; 2]);
    assert_eq!(it.stand_by(2), [(2, Pending)]);
}

#[test]
fn cancelled_or_silent_waiter_loses_its_place() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    let (ticket, _) = (it.enqueue(2, 0), it.enqueue(3, 0));
    it.unlock(1, 0);
    it.ask(2, pb::LockQuery::Cancel, ticket);
    assert_eq!(it.notified(|notice| !notice.ready.is_empty()), [2, 3]);
    it.pass(4, &[1, 2, 3]);
    assert_eq!(it.lock(1, 0), Granted);
}

#[test]
fn delayed_copy_of_a_refused_request_takes_no_lock() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    let request = it.request(2, 0);
    assert_eq!(it.leader.call(2, &request).unwrap().conflict.unwrap().session, 1);
    it.unlock(1, 0);
    assert_eq!(it.leader.call(2, &request).unwrap().outcome(), Pending);
    assert_eq!(it.ask(3, pb::LockQuery::Test, 0), Free);
}

#[test]
fn holder_is_asked_before_each_refusal() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    for outcome in [Conflict, Free] {
        let reply = it.set(2, 0, |it| it.probe = true);
        let probe = Some(pb::LockProbe { inode: it.inode, ticket: reply.ticket });
        assert_eq!((reply.outcome(), it.notified(|notice| notice.probe == probe)), (Pending, vec![1]));
        if outcome == Free {
            it.unlock(1, 0);
        }
        it.leader.call(1, &pb::ReportLocksRequest { session: 1, probe, ..Default::default() }).unwrap();
        assert_eq!(it.notified(|notice| !notice.ready.is_empty()), [2]);
        assert_eq!(it.ask(2, pb::LockQuery::Test, reply.ticket), outcome);
    }
}

#[test]
fn silent_holder_delays_only_the_first_refusal() {
    let mut it = Fixture::new();
    it.lock(1, 0);
    let ticket = it.set(2, 0, |it| it.probe = true).ticket;
    for outcome in [Pending, Conflict] {
        it.pass(1, &[2, 3]);
        assert_eq!(it.ask(2, pb::LockQuery::Test, ticket), outcome);
    }
    assert_eq!(it.set(3, 0, |it| it.probe = true).outcome(), Conflict);
}

#[test]
fn cycle_across_sessions_is_a_deadlock() {
    let mut it = Fixture::new();
    assert_eq!([1, 2, 3].map(|session| it.lock(session, session)), [Granted; 3]);
    it.enqueue(1, 2);
    it.enqueue(2, 3);
    assert_eq!(it.set(3, 1, |it| it.wait = true).outcome(), Deadlock);
    assert_eq!(it.lock(3, 1), Conflict);
}

#[test]
fn delegation_is_recalled_and_granted_again_once_the_file_is_quiet() {
    let mut it = Fixture::of(Leader::new(), true);
    assert_eq!((it.lock(1, 0), it.lock(2, 0)), (Delegated, Pending));
    it.leader.pass(SECOND * 4 / 10);
    assert_eq!(it.notified(|notice| !notice.recalled.is_empty()), [1, 1]);
    let files =
        vec![pb::FileLocks { inode: it.inode, locks: byte(0).into_iter().collect(), waiting: vec![] }];
    let request = pb::ReturnLocksRequest { meta: it.meta(1), files };
    it.leader.call(1, &request).unwrap();
    assert_eq!(it.notified(|notice| !notice.ready.is_empty()), [2]);
    assert_eq!(it.lock(2, 0), Conflict);
    it.unlock(1, 0);
    assert_eq!(it.set(2, 0, |it| it.delegate = true).outcome(), Granted);
    it.pass(3, &[1, 2]);
    assert_eq!(it.set(2, 1, |it| it.delegate = true).outcome(), Delegated);
}

#[test]
fn lapsed_holder_keeps_its_lock_until_another_wants_it_and_is_then_fenced() {
    for is_delegated in [false, true] {
        let mut it = Fixture::of(Leader::new(), is_delegated);
        it.lock(1, 0);
        it.pass(4, &[2]);
        assert_ne!(it.lock(2, 0), Granted);
        it.pass(4, &[2]);
        let was_wanted = is_delegated;
        assert_eq!(it.lock(2, 0), if was_wanted { Granted } else { Pending });
        it.pass(1, &[2]);
        assert_eq!(it.lock(2, 0), Granted);
        assert!(it.leader.events("session").iter().any(|event| event.contains("were revoked")));

        let open = pb::OpenSessionRequest { client_id: vec![1; 16].into(), ..Default::default() };
        assert!(it.leader.call(1, &open).unwrap().locks_revoked);
        let late = pb::UnlinkRequest { meta: it.meta(1), parent: 1, name: "f".into(), ..Default::default() };
        let mut acknowledge = |inodes| {
            let request = pb::AcknowledgeRevocationRequest { meta: it.meta(1), inodes };
            it.leader.call(1, &request).unwrap().revoked
        };
        let revoked = acknowledge(Vec::new());
        assert_eq!((revoked.len(), acknowledge(revoked).len()), (1, 0));
        assert!(it.leader.call(1, &late).is_err());
        assert_eq!(it.lock(1, 0), Conflict);
    }
}

#[test]
fn listing_asks_the_delegate_and_breaking_is_an_event() {
    let mut it = Fixture::of(Leader::new(), true);
    it.enqueue(2, 0);
    let first = it.leader.call(9, &pb::ListLocksRequest::default()).unwrap();
    assert_eq!((first.unreported, first.locks[0].lock), (1, None));
    assert_eq!(it.notified(|notice| notice.survey == first.survey), [1]);
    let (inode, survey) = (it.inode, first.survey);
    let files = vec![pb::FileLocks { inode, locks: byte(7).into_iter().collect(), waiting: vec![] }];
    it.leader.call(1, &pb::ReportLocksRequest { session: 1, survey, files, probe: None }).unwrap();
    let second = it.leader.call(9, &pb::ListLocksRequest { survey, inode, ..Default::default() }).unwrap();
    let rows = second.locks.iter().map(|it| (it.session, it.lock.unwrap().first, it.delegated, it.waiting));
    assert_eq!(rows.collect::<Vec<_>>(), [(1, 7, true, false), (2, 0, false, true)]);

    assert!(it.leader.call(9, &pb::BreakLocksRequest { inode, session: 2 }).is_err());
    it.leader.call(9, &pb::BreakLocksRequest { inode, session: 1 }).unwrap();
    assert_eq!(it.notified(|notice| notice.revoked || !notice.ready.is_empty()), [1, 2]);
    assert!(it.leader.events("session").iter().any(|event| event.contains("were broken")));
}

#[test]
fn earlier_format_version_has_no_locks() {
    let levels = FormatVersions::from_wire(1, FormatVersion::OPERATIONS.raw().into()).unwrap();
    let mut it = Fixture::of(Leader::bootstrapped_by(levels), true);
    let request = it.request(1, 0);
    assert!(matches!(it.leader.call(1, &request), Err(CallError::Refused(FsError::NotSupported))));
    assert!(
        !it.leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap().locks
    );
    assert_eq!(it.leader.core.state().session_table().locks().total().delegations, 0);
}
