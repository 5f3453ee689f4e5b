//! Decides which lock request may proceed, keeps the waiters in order, and finds what stands in their way.
//!
//! A waiter's *ticket* is its place in the file's queue. A file's locks may be *delegated* to one session, which then
//! decides them itself until the leader recalls the delegation. The locks of a lapsed session are *revoked* once they
//! are in another's way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::{FileLocks, MetaState};
use mooseng_types::lock::{
    DELEGATIONS_MAX, Lock, LockOwner, LockTable, POLL, WAITERS_MAX, WaitQueue, Waiter, is_deadlock,
};
use mooseng_types::{FsError, InodeId, RequestId, SessionId, TimeNs};

use super::probes::Probes;
use super::standby::{Standbys, Turn};

/// How long a request is remembered that its client does not repeat.
const EXPIRY: Duration = POLL.saturating_mul(3);
/// The interval at which all contended files are examined.
const SWEEP_EVERY: Duration = Duration::from_millis(50);
/// The interval at which a recall or a revocation is repeated.
const REPEAT_EVERY: Duration = Duration::from_millis(250);
/// How long a file is not delegated after two clients have used its locks.
const SHARED_FOR: Duration = Duration::from_secs(2);
/// The longest wait for a revoked writer's chunks to get a new version, which needs their servers.
const FENCING_MAX: Duration = Duration::from_secs(30);
/// The most waiters of a cell, and the most contended files.
const CONTENDED_MAX: usize = 1 << 14;
/// The most files whose last user is remembered.
const USERS_MAX: usize = 1 << 16;

/// What a request wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    /// To learn of a conflict.
    Test,
    /// The lock, or to fail.
    Try,
    /// The lock, from this place in the queue.
    Wait(u64),
}

/// The answer to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// It may proceed.
    Free,
    /// The file is delegated to the caller.
    Delegated,
    /// This lock is in the way.
    Conflict(Lock),
    /// The caller must ask again.
    Pending,
    /// Waiting would never end.
    Deadlock,
}

/// Something that the service must do about a session and a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Signal {
    /// Tell the session to repeat its request.
    Ready,
    /// Ask it to return its delegation.
    Recall,
    /// Propose to revoke what it holds.
    Revoke,
}

/// Counters since the process started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LockCounts {
    pub(crate) recalls: u64,
    pub(crate) revocations: u64,
    pub(crate) deadlocks: u64,
}

/// A file for which requests are pending.
#[derive(Debug, Default)]
struct Contended {
    queue: WaitQueue,
    /// The waiters that were notified that they are ready.
    notified: BTreeSet<(u64, LockOwner)>,
    /// Sessions whose request does not wait for a holder but cannot be answered yet, and when they are forgotten.
    callers: BTreeMap<SessionId, Duration>,
    /// Holders to recall or revoke, and when that was last signalled.
    obstacles: BTreeMap<SessionId, Option<Duration>>,
    /// Since when the requests wait for chunks to be fenced.
    fencing_since: Option<Duration>,
}

/// The last session that asked about a file.
#[derive(Clone, Copy, Debug)]
struct User {
    session: SessionId,
    at: Duration,
    shared_until: Duration,
}

/// The pending lock requests of a cell.
#[derive(Debug, Default)]
pub(crate) struct Arbiter {
    files: BTreeMap<InodeId, Contended>,
    /// Every waiter by owner, file and ticket, with its expiry.
    waiters: BTreeMap<(LockOwner, InodeId, u64), Duration>,
    users: BTreeMap<InodeId, User>,
    last_ticket: u64,
    next_sweep: Duration,
    pub(crate) probes: Probes,
    pub(crate) standbys: Standbys,
    pub(crate) counts: LockCounts,
}

/// Returns the holders that conflict with a lock if all of them are lapsed, and otherwise none.
fn lapsed_holders(state: &MetaState, held: &LockTable, lock: &Lock) -> Vec<SessionId> {
    let lapsed =
        |lock: Lock| state.session_table().session_lapsed_at(lock.owner.session).map(|_| lock.owner.session);
    held.conflicts(lock).map(lapsed).collect::<Option<_>>().unwrap_or_default()
}

impl Contended {
    /// Whether requests must wait for a revoked writer's chunks to get a new version. The first such call starts the
    /// wait, which lasts at most `FENCING_MAX`.
    fn is_fencing(&mut self, state: &MetaState, inode: InodeId, now: Duration) -> bool {
        if !state.session_table().has_unfenced_chunks(inode) {
            self.fencing_since = None;
            return false;
        }
        now < *self.fencing_since.get_or_insert(now) + FENCING_MAX
    }
}

impl Arbiter {
    /// Forgets all requests, because the leadership has changed.
    pub(crate) fn reset(&mut self) {
        *self = Self { counts: self.counts, ..Self::default() };
    }

    /// Issues a ticket. It follows the clock, so that those of an earlier leader keep their precedence.
    pub(crate) fn ticket(&mut self, wall: TimeNs) -> u64 {
        self.last_ticket = u64::try_from(wall.raw()).unwrap_or(0).max(self.last_ticket + 1);
        self.last_ticket
    }

    /// Answers a request, and remembers it if it waits or is pending.
    pub(crate) fn decide(
        &mut self,
        state: &MetaState,
        inode: InodeId,
        lock: Lock,
        ask: Ask,
        now: Duration,
    ) -> Result<Verdict, FsError> {
        let session = lock.owner.session;
        let empty = FileLocks::default();
        let file = state.session_table().locks().file(inode).unwrap_or(&empty);
        let place = if let Ask::Wait(ticket) = ask { Some((ticket, lock.owner)) } else { None };
        if file.delegate == Some(session) {
            if let Some(place) = place {
                self.leave(inode, place);
            }
            return Ok(Verdict::Delegated);
        }
        self.note_user(inode, session, file.delegate.is_some(), now);
        let obstacles = match file.delegate {
            Some(delegate) => vec![delegate],
            None => lapsed_holders(state, &file.table, &lock),
        };
        if self.files.len() >= CONTENDED_MAX && !self.files.contains_key(&inode) {
            return Err(FsError::NoLocks);
        }
        if let Some((ticket, _)) = place {
            self.enter(inode, ticket, lock, now)?;
        }
        let contended = self.files.entry(inode).or_default();
        // The request has no answer yet while a holder must be recalled or revoked. Unless it only tests, it also waits
        // until a revoked writer can no longer change the file's chunks.
        let is_held_up =
            !obstacles.is_empty() || (ask != Ask::Test && contended.is_fencing(state, inode, now));
        for holder in obstacles {
            contended.obstacles.entry(holder).or_default();
        }
        let verdict = match place {
            Some(_) if is_held_up => Verdict::Pending,
            Some(place) if contended.queue.is_ready(&file.table, place, now) => Verdict::Free,
            Some(place) => {
                contended.notified.remove(&place);
                self.wait_or_deadlock(state, inode, place)
            }
            None if is_held_up => {
                contended.callers.insert(session, now + EXPIRY);
                Verdict::Pending
            }
            None => {
                contended.queue.obstacle(&file.table, &lock, now).map_or(Verdict::Free, Verdict::Conflict)
            }
        };
        self.drop_if_idle(inode);
        Ok(verdict)
    }

    fn enter(&mut self, inode: InodeId, ticket: u64, lock: Lock, now: Duration) -> Result<(), FsError> {
        let key = (lock.owner, inode, ticket);
        let is_full = self.waiters.len() >= CONTENDED_MAX
            || self.files.get(&inode).is_some_and(|file| file.queue.len() >= WAITERS_MAX);
        if is_full && !self.waiters.contains_key(&key) {
            return Err(FsError::NoLocks);
        }
        self.waiters.insert(key, now + EXPIRY);
        self.files.entry(inode).or_default().queue.insert(ticket, lock, now);
        Ok(())
    }

    /// Lets the waiter at `place` go on waiting, or removes it if that would be a deadlock.
    fn wait_or_deadlock(&mut self, state: &MetaState, inode: InodeId, place: (u64, LockOwner)) -> Verdict {
        let blockers = |owner| {
            let all = (owner, InodeId::from_raw(0), 0)..=(owner, InodeId::from_raw(u64::MAX), u64::MAX);
            let conflicts = self.waiters.range(all).filter_map(|(&(_, inode, ticket), _)| {
                let waiter = self.files.get(&inode)?.queue.get(ticket, owner)?;
                Some(state.session_table().locks().file(inode)?.table.conflicts(&waiter.lock))
            });
            conflicts.flatten().map(|held| held.owner).collect()
        };
        if !is_deadlock(place.1, blockers) {
            return Verdict::Pending;
        }
        self.counts.deadlocks += 1;
        self.leave(inode, place);
        Verdict::Deadlock
    }

    /// Lets a waiter's request stand by, unless its client may need to release or set another lock on the file
    /// meanwhile. Returns whether it stands by.
    pub(crate) fn stand_by(
        &mut self,
        state: &MetaState,
        request: RequestId,
        inode: InodeId,
        ticket: u64,
        now: Duration,
    ) -> bool {
        let waiters =
            self.waiters_of(inode).filter(|waiter| waiter.lock.owner.session == request.session).count();
        let is_only_request = waiters == 1 && !state.session_table().locks().holds(request.session, inode);
        if !is_only_request {
            return false;
        }
        self.standbys.enter(request, inode, ticket, now)
    }

    /// Gives their turn to the requests that stand by for an unlock which is about to be proposed. If the unlock is
    /// refused, so are they.
    pub(crate) fn hand_over(&mut self, state: &MetaState, inode: InodeId, unlocked: Lock, now: Duration) {
        let Some(contended) = self.files.get_mut(&inode) else {
            return;
        };
        let Some(file) = state.session_table().locks().file(inode) else {
            return;
        };
        if !self.standbys.has_file(inode)
            || file.delegate.is_some()
            || state.session_table().has_unfenced_chunks(inode)
        {
            return;
        }
        let mut held = file.table.clone();
        held.unlock(unlocked.owner, unlocked.range);
        for waiter in contended.queue.ready(&held, now) {
            let is_woken = self.standbys.wake(inode, &waiter, Turn::Given);
            if is_woken {
                contended.notified.insert((waiter.ticket, waiter.lock.owner));
            }
        }
    }

    /// Removes a waiter.
    pub(crate) fn leave(&mut self, inode: InodeId, (ticket, owner): (u64, LockOwner)) {
        self.waiters.remove(&(owner, inode, ticket));
        if let Some(file) = self.files.get_mut(&inode) {
            file.queue.remove(ticket, owner);
            file.notified.remove(&(ticket, owner));
        }
    }

    fn drop_if_idle(&mut self, inode: InodeId) {
        // The start of a wait for fencing is kept until the sweep, so that the caller's next request finds it.
        let is_idle = |contended: &Contended| {
            contended.queue.is_empty() && contended.callers.is_empty() && contended.fencing_since.is_none()
        };
        if self.files.get(&inode).is_some_and(is_idle) {
            self.files.remove(&inode);
        }
    }

    /// Records who asks about a file. It counts as shared for `SHARED_FOR` if it is delegated to another session, or
    /// another has asked recently.
    fn note_user(&mut self, inode: InodeId, session: SessionId, is_delegated: bool, now: Duration) {
        let last = self.users.get(&inode).copied();
        let is_shared =
            is_delegated || last.is_some_and(|last| last.session != session && now < last.at + SHARED_FOR);
        let shared_until =
            if is_shared { now + SHARED_FOR } else { last.map_or(now, |last| last.shared_until) };
        if last.is_some() || self.users.len() < USERS_MAX {
            self.users.insert(inode, User { session, at: now, shared_until });
        }
    }

    /// Whether a session whose request may proceed can have the file's delegation instead. The cell must be writable,
    /// the session below its limit, and no other session may hold, await or have recently used the file's locks.
    pub(crate) fn may_delegate(
        &self,
        state: &MetaState,
        inode: InodeId,
        to: SessionId,
        now: Duration,
    ) -> bool {
        !state.cells().is_read_only()
            && state.session_table().locks().usage(to).delegations < DELEGATIONS_MAX
            && self.users.get(&inode).is_none_or(|user| now >= user.shared_until)
            && state
                .session_table()
                .locks()
                .file(inode)
                .is_none_or(|file| file.table.owners().all(|owner| owner.session == to))
            && self.waiters_of(inode).all(|waiter| waiter.lock.owner.session == to)
    }

    /// Returns what is to be done now for the requests on a file. With `may_propose`, that includes revocations.
    pub(crate) fn poll(
        &mut self,
        state: &MetaState,
        inode: InodeId,
        may_propose: bool,
        now: Duration,
    ) -> Vec<(SessionId, Signal)> {
        let Some(contended) = self.files.get_mut(&inode) else {
            return Vec::new();
        };
        let empty = FileLocks::default();
        let file = state.session_table().locks().file(inode).unwrap_or(&empty);
        let mut signals = Vec::new();
        let is_lapsed = |session| state.session_table().session_lapsed_at(session).is_some();
        for waiter in contended.queue.iter() {
            let delegate = file.delegate.filter(|delegate| *delegate != waiter.lock.owner.session);
            for holder in lapsed_holders(state, &file.table, &waiter.lock).into_iter().chain(delegate) {
                contended.obstacles.entry(holder).or_default();
            }
        }
        // A holder stays an obstacle while it has the delegation, or has lapsed and still holds a lock.
        contended.obstacles.retain(|holder, _| {
            file.delegate == Some(*holder)
                || (is_lapsed(*holder) && state.session_table().locks().holds(*holder, inode))
        });
        for (&holder, signalled) in &mut contended.obstacles {
            if signalled.is_none_or(|at| now >= at + REPEAT_EVERY) && (may_propose || !is_lapsed(holder)) {
                // Only the first signal of a recall is counted, and not its repetitions.
                self.counts.recalls += u64::from(signalled.is_none() && !is_lapsed(holder));
                *signalled = Some(now);
                signals.push((holder, if is_lapsed(holder) { Signal::Revoke } else { Signal::Recall }));
            }
        }
        if contended.obstacles.is_empty() && !contended.is_fencing(state, inode, now) {
            let callers = std::mem::take(&mut contended.callers).into_keys();
            for waiter in contended.queue.ready(&file.table, now) {
                let is_newly_ready = contended.notified.insert((waiter.ticket, waiter.lock.owner));
                if !is_newly_ready {
                    continue;
                }
                // A request that stands by is dispatched again, so its client need not repeat it.
                let is_woken = self.standbys.wake(inode, &waiter, Turn::Due);
                if !is_woken {
                    signals.push((waiter.lock.owner.session, Signal::Ready));
                }
            }
            signals.extend(callers.map(|session| (session, Signal::Ready)));
        }
        self.drop_if_idle(inode);
        signals
    }

    /// Forgets expired requests, and returns the files to [poll](Arbiter::poll) if it is time to.
    pub(crate) fn sweep(&mut self, now: Duration) -> Vec<InodeId> {
        if now < self.next_sweep {
            return Vec::new();
        }
        self.next_sweep = now + SWEEP_EVERY;
        let expired: Vec<_> =
            self.waiters.iter().filter(|(_, until)| now >= **until).map(|waiter| *waiter.0).collect();
        for (owner, inode, ticket) in expired {
            self.leave(inode, (ticket, owner));
        }
        self.probes.expire(now);
        self.standbys.expire(now);
        self.users.retain(|_, user| now < user.at + SHARED_FOR);
        self.files.retain(|inode, file| {
            file.callers.retain(|_, until| now < *until);
            !file.queue.is_empty() || !file.callers.is_empty() || self.users.contains_key(inode)
        });
        self.files.keys().copied().collect()
    }

    /// Returns the waiters for a file, in order.
    pub(crate) fn waiters_of(&self, inode: InodeId) -> impl Iterator<Item = &Waiter> {
        self.files.get(&inode).into_iter().flat_map(|file| file.queue.iter())
    }

    /// Returns the number of waiters.
    pub(crate) fn waiting(&self) -> usize {
        self.waiters.len()
    }
}
