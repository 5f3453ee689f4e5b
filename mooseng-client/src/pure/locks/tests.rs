//! Tests of the client's lock state machine against scripted replies of the masters.

use std::time::Duration;

use mooseng_types::lock::LockMode::{Exclusive, Shared};
use mooseng_types::lock::{FILE_LOCKS_MAX, LockMode};
use mooseng_types::{FsError, SessionId};
use proptest::prelude::*;

use super::CallKind::{Close, Try, Unlock, Wait};
use super::*;
use crate::ClientError;

const FILE: InodeId = InodeId::from_raw(7);
const OTHER: InodeId = InodeId::from_raw(8);
const SECOND: Duration = Duration::from_secs(1);

fn lock(id: u64, mode: LockMode, first: u64, last: u64) -> Lock {
    let owner = LockOwner { session: SessionId::from_raw(0), kind: LockKind::Posix, id };
    Lock { owner, mode, range: LockRange::new(first, last).unwrap(), pid: 100 + id as u32 }
}

fn whole(id: u64) -> Lock {
    lock(id, Exclusive, 0, u64::MAX)
}

/// A client, with its jobs in progress and the `errno` of each ended call.
struct Client {
    locks: Locks,
    now: Conditions,
    calls: u64,
    jobs: BTreeMap<InodeId, Action>,
    results: BTreeMap<u64, i32>,
}

impl Client {
    fn new() -> Self {
        let now = Conditions {
            time: SECOND,
            is_supported: true,
            is_confirmed: true,
            patience: 60 * SECOND,
            changes: 0,
        };
        Self { locks: Locks::default(), now, calls: 0, jobs: BTreeMap::new(), results: BTreeMap::new() }
    }

    fn delegated() -> Self {
        let mut client = Self::new();
        [FILE, OTHER].into_iter().for_each(|inode| client.locks.created(inode, client.now));
        client
    }

    fn with(&mut self, event: impl FnOnce(&mut Locks, Conditions)) {
        event(&mut self.locks, self.now);
        for effect in self.locks.take_effects() {
            let is_first = match effect {
                Effect::Reply(id, result) => {
                    self.results.insert(id, result.err().map_or(0, |it| it.errno())).is_none()
                }
                Effect::Run(job) => self.jobs.insert(job.inode, job.action).is_none(),
            };
            assert!(is_first, "a second reply to a call, or a second job for a file");
        }
    }

    fn call(&mut self, inode: InodeId, kind: CallKind, lock: Lock) -> u64 {
        self.calls += 1;
        let id = self.calls;
        self.with(|locks, now| locks.call(id, inode, kind, lock, now));
        id
    }

    fn answer(&mut self, inode: InodeId, result: Result<Outcome>) -> Action {
        let action = self.jobs.remove(&inode).expect("no job");
        self.with(|locks, now| locks.done(inode, result, now));
        action
    }

    fn pass(&mut self, time: Duration) {
        self.now.time += time;
        self.with(Locks::tick);
    }

    fn result(&self, call: u64) -> Option<i32> {
        self.results.get(&call).copied()
    }
}

#[test]
fn only_the_first_lock_of_an_unshared_file_makes_a_request() {
    let mut client = Client::new();
    let first = client.call(FILE, Try, whole(1));
    assert!(matches!(client.answer(FILE, Ok(Outcome::Delegated)), Action::Acquire { delegate: true, .. }));
    let (refused, waiter) = (client.call(FILE, Try, whole(2)), client.call(FILE, Wait, whole(2)));
    assert_eq!([first, refused, waiter].map(|call| client.result(call)), [Some(0), Some(libc::EAGAIN), None]);
    client.call(FILE, Close, whole(1));
    assert_eq!((client.result(waiter), client.jobs.len()), (Some(0), 0));
}

#[test]
fn grant_that_may_have_been_revoked_is_requested_again() {
    let mut client = Client::new();
    let call = client.call(FILE, Wait, whole(1));
    client.now.is_confirmed = false;
    client.pass(20 * SECOND);
    client.answer(FILE, Ok(Outcome::Granted));
    assert_eq!(client.result(call), None);
    assert!(matches!(client.answer(FILE, Ok(Outcome::Granted)), Action::Release { unlock: true, .. }));
    assert!(matches!(client.answer(FILE, Ok(Outcome::Granted)), Action::Acquire { ticket: 0, .. }));
    assert_eq!((client.result(call), client.jobs.len()), (Some(0), 0));
}

#[test]
fn probed_call_keeps_its_ticket_and_takes_a_lock_that_was_closed() {
    let mut client = Client::new();
    let call = client.call(FILE, Try, whole(1));
    client.answer(FILE, Ok(Outcome::Pending(5)));
    client.with(|locks, now| locks.ready(FILE, now));
    assert_eq!(client.answer(FILE, Ok(Outcome::Free(5))), Action::Query(Query::Test, whole(1), 5));
    assert!(matches!(client.answer(FILE, Ok(Outcome::Granted)), Action::Acquire { ticket: 5, .. }));
    assert_eq!((client.result(call), client.locks.is_releasing(FILE)), (Some(0), false));
    client.call(FILE, Close, whole(1));
    assert!(client.locks.is_releasing(FILE));
}

#[test]
fn revocation_concerns_holders_and_former_holders_with_queued_changes() {
    let mut client = Client::delegated();
    let [done, former, holder] = [1, 2, 3].map(|uid| Program { process: Some(0), uid: Some(uid) });
    for program in [done, former, holder] {
        client.call(FILE, Close, whole(1));
        client.call(FILE, Try, whole(1));
        client.locks.attribute(FILE, whole(1).owner, program, |it| it != done);
    }
    assert_eq!(client.locks.dependents(FILE, |_| false), [former, holder].into());
    assert_eq!(client.locks.dependents(FILE, |_| true), [holder].into());
    client.locks.revoke(FILE, client.now);
    assert_eq!([done, former, holder].map(|it| client.locks.is_fenced(it)), [false, false, true]);
}

#[test]
fn recall_returns_the_locks_and_sends_waiters_to_the_masters() {
    let mut client = Client::delegated();
    client.call(FILE, Try, whole(1));
    client.call(FILE, Wait, whole(2));
    client.with(|locks, now| locks.recall(FILE, now));
    let unlock = client.call(FILE, Unlock, whole(1));
    assert_eq!(client.answer(FILE, Ok(Outcome::Granted)), Action::Return(vec![whole(1)]));
    assert_eq!(client.result(unlock), None, "another mount would still see the lock");
    assert!(client.answer(FILE, Ok(Outcome::Granted)).releases());
    assert!(
        matches!(client.jobs[&FILE], Action::Acquire { wait: true, .. }) && client.result(unlock) == Some(0)
    );
}

#[test]
fn lock_that_is_granted_after_an_interrupt_is_released() {
    let mut client = Client::new();
    let call = client.call(FILE, Wait, whole(1));
    client.with(|locks, now| locks.interrupt(call, FILE, now));
    assert_eq!(client.result(call), None, "a working cluster causes no EINTR");
    client.pass(SECOND);
    assert_eq!(client.result(call), Some(libc::EINTR));
    client.answer(FILE, Ok(Outcome::Granted));
    assert!(matches!(client.answer(FILE, Ok(Outcome::Granted)), Action::Release { unlock: true, .. }));
    assert!(!client.locks.knows(FILE));
}

#[test]
fn waiter_keeps_its_ticket_and_cancels_it() {
    let mut client = Client::new();
    let call = client.call(FILE, Wait, whole(1));
    client.with(|locks, now| locks.ready(FILE, now));
    client.answer(FILE, Ok(Outcome::Pending(9)));
    let asked = Action::Query(Query::Wait, whole(1), 9);
    assert!(
        matches!(client.answer(FILE, Ok(Outcome::Pending(9))), Action::Acquire { ticket: 9, .. }),
        "the notice overtook the reply"
    );
    client.pass(SECOND);
    assert_eq!(client.answer(FILE, Ok(Outcome::Pending(9))), asked);
    client.with(|locks, now| locks.interrupt(call, FILE, now));
    assert_eq!(client.result(call), Some(libc::EINTR));
    assert_eq!(client.jobs[&FILE], Action::Query(Query::Cancel, whole(1), 9));
}

#[test]
fn delegation_is_unused_while_the_session_may_have_timed_out() {
    let mut client = Client::delegated();
    client.now.is_confirmed = false;
    let (revoked, kept) = (client.call(FILE, Try, whole(1)), client.call(OTHER, Try, whole(1)));
    client.with(|locks, now| assert!(!locks.revoke(FILE, now).was_locked));
    client.now.is_confirmed = true;
    client.pass(SECOND);
    assert_eq!((client.result(revoked), client.result(kept)), (None, Some(0)));
    assert!(matches!(client.jobs[&FILE], Action::Acquire { .. }));
}

#[test]
fn revocation_fences_the_holder_until_it_closes_the_file() {
    let mut client = Client::delegated();
    client.call(FILE, Try, whole(1));
    let waiter = client.call(FILE, Wait, whole(2));
    client.with(|locks, now| assert!(locks.revoke(FILE, now).was_locked));
    assert_eq!(
        (client.result(waiter), client.locks.fenced_processes().collect()),
        (Some(libc::EIO), vec![101])
    );
    client.call(FILE, Close, whole(1));
    assert_eq!((client.locks.fenced_processes().count(), client.jobs.len()), (0, 0));
}

#[test]
fn cycles_are_found_here_or_shown_to_the_leader() {
    let mut client = Client::delegated();
    client.call(FILE, Try, whole(1));
    client.call(OTHER, Try, whole(2));
    let (first, second) = (client.call(OTHER, Wait, whole(1)), client.call(FILE, Wait, whole(2)));
    assert_eq!((client.result(first), client.result(second)), (None, Some(FsError::Deadlock.errno())));
    client.call(InodeId::ROOT, Wait, whole(2));
    client.answer(InodeId::ROOT, Ok(Outcome::Pending(1)));
    assert_eq!(client.answer(OTHER, Ok(Outcome::Granted)), Action::Return(vec![whole(2)]));
    assert!(matches!(client.jobs[&OTHER], Action::Acquire { delegate: false, .. }));
}

#[test]
fn locks_from_before_an_upgrade_stay_local_until_the_file_has_none() {
    let mut client = Client::new();
    client.now.is_supported = false;
    client.call(FILE, Try, whole(1));
    client.now.is_supported = true;
    let refused = client.call(FILE, Try, whole(2));
    client.call(FILE, Unlock, whole(1));
    assert_eq!((client.result(refused), client.jobs.len()), (Some(libc::EAGAIN), 0));
    client.call(FILE, Try, whole(2));
    assert_eq!(client.jobs.len(), 1);
}

#[test]
fn locks_and_delegations_are_limited() {
    let mut client = Client::delegated();
    let bytes = (0..=FILE_LOCKS_MAX as u64).map(|at| lock(1, Shared, 2 * at, 2 * at));
    let last = bytes.fold(0, |_, lock| client.call(FILE, Try, lock));
    assert_eq!((client.result(last - 1), client.result(last)), (Some(0), Some(libc::ENOLCK)));
    for raw in 100..100 + DELEGATIONS_KEPT as u64 {
        client.with(|locks, now| locks.created(InodeId::from_raw(raw), now));
    }
    assert!(client.jobs.len() == RETURN_BATCH && !client.jobs.contains_key(&FILE));
}

proptest! {
    /// Requests succeed, fail before or after they are executed, and are interrupted.
    #[test]
    fn masters_end_up_with_exactly_the_held_locks(
        steps in prop::collection::vec((0..3u64, 0..3usize, 0..6u64, 0..6u64, 0..5u8), 1..40),
    ) {
        let (mut client, mut stored) = (Client::new(), LockTable::default());
        for (owner, mode, a, b, mut fault) in steps {
            // Each owner has bytes of its own, so that nothing conflicts.
            let wanted = lock(owner, [Shared, Exclusive, Shared][mode], 10 * owner + a.min(b), 10 * owner + a.max(b));
            let call = client.call(FILE, if mode == 2 { Unlock } else { Try }, wanted);
            while let Some(action) = client.jobs.get(&FILE).cloned() {
                let fault = if matches!(action, Action::Acquire { downgrades: true, .. }) { 9 } else { std::mem::replace(&mut fault, 9) };
                match action {
                    _ if fault == 0 => {}
                    Action::Release { lock, unlock: true, .. } => stored.unlock(lock.owner, lock.range),
                    Action::Release { lock, .. } | Action::Acquire { lock, .. } => stored.set(lock),
                    other => panic!("{other:?}"),
                }
                if fault == 2 {
                    client.with(|locks, now| locks.interrupt(call, FILE, now));
                    client.pass(SECOND);
                }
                client.answer(FILE, if fault < 2 { Err(ClientError::Closed) } else { Ok(Outcome::Granted) });
                client.pass(SECOND);
            }
            prop_assert!(client.result(call).is_some());
            prop_assert_eq!(&client.locks.held(FILE).cloned().unwrap_or_default(), &stored);
        }
    }
}

#[test]
fn end_of_a_generation_fences_holders_and_voids_delegations() {
    let outcomes =
        [(CellRole::Mirror, libc::EROFS), (CellRole::Superseded, libc::ESTALE), (CellRole::Serving(3), 0)];
    for (next, errno) in outcomes {
        let mut client = Client::delegated();
        let [held, waiting] = [1, 2].map(|id| client.call(FILE, Wait, whole(id)));
        for role in [CellRole::Mirror, CellRole::Serving(1), CellRole::Serving(1)] {
            client.with(|locks, now| assert!(locks.follow(role, now).is_empty()));
        }
        client.with(|locks, now| assert_eq!(locks.follow(next, now), [FILE]));
        assert!(client.locks.fenced_processes().eq([101]));
        let late = client.call(OTHER, Try, whole(3));
        assert_eq!([held, waiting, late].map(|id| client.results[&id]), [0, libc::ESTALE, errno]);
        client.call(FILE, Close, whole(1));
        assert_eq!(client.locks.fenced_processes().count(), 0);
    }
}

#[test]
fn end_of_a_generation_releases_locks_at_the_masters_even_if_granted_late() {
    let mut client = Client::new();
    client.with(|locks, now| drop(locks.follow(CellRole::Serving(1), now)));
    let calls = [FILE, OTHER].map(|inode| client.call(inode, Try, whole(1)));
    client.answer(FILE, Ok(Outcome::Granted));
    client.with(|locks, now| drop(locks.follow(CellRole::Mirror, now)));
    client.answer(OTHER, Ok(Outcome::Granted));
    assert_eq!(calls.map(|id| client.results[&id]), [0, libc::ESTALE]);
    for inode in [FILE, OTHER] {
        assert!(matches!(client.answer(inode, Ok(Outcome::Granted)), Action::Release { unlock: true, .. }));
        assert!(!client.locks.knows(inode));
    }
}
