//! Advisory locks: runs the state machine ([`Locks`]) for the calls of a mount.
//!
//! No call blocks its thread. It leaves a function behind that gets the result, and workers make the requests.

pub(super) mod caches;
mod closes;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Clock;
use mooseng_types::lock::LockOwner;
use mooseng_types::lock::{DELEGATIONS_MAX, Lock};
use mooseng_types::{FsError, InodeId};
use parking_lot::Mutex;

use self::caches::LockCaches;
use self::closes::MayBeClosed;
use crate::common::ledger::{Ledger, Record, Records, Slot};
use crate::common::program::Program;
use crate::pure::locks::LockRecovery;
use crate::pure::locks::{Action, CallKind, Conditions, Effect, Job, Locks};
use crate::runtime::master::MasterClient;
use crate::runtime::messages::locks::{file_locks, notice};
use crate::runtime::revocations::{Revocations, Subject};
use crate::runtime::workers::Workers;
use crate::{ClientError, Result};

/// Calls that may wait. Further ones fail with `ENOLCK`, unless they release locks.
const CALLS_MAX: usize = 16_384;
/// Threads for requests. They start as needed; each works on one file.
const WORKERS_MAX: usize = 64;
/// Each file with a call, a lock or a delegation may have a job.
const JOBS_MAX: usize = CALLS_MAX + mooseng_types::lock::LOCKS_MAX + 2 * DELEGATIONS_MAX;
/// Delegations without locks that one request returns.
const RETURNS_MAX: usize = 256;

/// Receives the result of a call.
pub(crate) type Done = Box<dyn FnOnce(Result<Option<Lock>>) + Send>;
/// Returns whether the invalidation of a file's pages still waits for a stalled read.
pub(crate) type IsDeferred = Box<dyn Fn(InodeId) -> bool + Send + Sync>;

#[derive(Default)]
struct State {
    locks: Locks,
    calls: HashMap<u64, (InodeId, Done)>,
    records: HashMap<InodeId, Records>,
    /// The record of the session that has the locks.
    session: Slot,
}

impl State {
    /// Brings the ledger up to date. That precedes every reply and request.
    fn record(&mut self, ledger: &Ledger) {
        while let Some(inode) = self.locks.pop_touched() {
            let records = self.records.entry(inode).or_default();
            records.set(ledger, self.locks.records(inode));
            if records.is_empty() {
                self.records.remove(&inode);
            }
        }
    }
}

/// The locks of a mount.
pub(crate) struct LockService {
    state: Mutex<State>,
    /// Set when the file system is mounted.
    mount: OnceLock<(Weak<LockCaches>, IsDeferred)>,
    may_be_closed: OnceLock<MayBeClosed>,
    pub(super) workers: Workers,
    /// Separate from `workers`, whose releases they wait for.
    close_waiters: Workers,
    has_fenced_processes: AtomicBool,
    masters: Arc<MasterClient>,
    clock: Arc<dyn Clock>,
    patience: Duration,
}

impl std::fmt::Debug for LockService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LockService").finish_non_exhaustive()
    }
}

impl LockService {
    pub(super) fn new(masters: Arc<MasterClient>, clock: Arc<dyn Clock>, retry_ms: u64) -> Arc<Self> {
        let locks = if masters.ledger().is_on() { Locks::recorded() } else { Locks::default() };
        Arc::new(Self {
            state: Mutex::new(State { locks, ..State::default() }),
            mount: OnceLock::new(),
            workers: Workers::new("lock", WORKERS_MAX, JOBS_MAX, masters.failure()),
            may_be_closed: OnceLock::new(),
            close_waiters: Workers::new("lock-close", WORKERS_MAX, CALLS_MAX, masters.failure()),
            has_fenced_processes: AtomicBool::new(false),
            masters,
            clock,
            patience: Duration::from_millis(retry_ms),
        })
    }

    /// Starts a call. `id` must differ from that of every call in progress.
    pub(crate) fn call(
        self: &Arc<Self>,
        id: u64,
        program: Program,
        inode: InodeId,
        kind: CallKind,
        wanted: Lock,
        done: Done,
    ) {
        let acquires = matches!(kind, CallKind::Try | CallKind::Wait);
        // A refusal is passed out of the closure, so that `done` runs without the mutex.
        let refused = self.update(|state, now| {
            if let Err(error) = self.masters.failure().check() {
                return Some((done, error));
            }
            if state.calls.len() >= CALLS_MAX && !matches!(kind, CallKind::Unlock | CallKind::Close) {
                return Some((done, FsError::NoLocks.into()));
            }
            if acquires
                && state.locks.wants_delegation(inode, now)
                && self.masters.op_queue().delegate_locks(inode)
            {
                state.locks.created(inode, now);
            }
            state.calls.insert(id, (inode, done));
            state.locks.call(id, inode, kind, wanted, now);
            if acquires {
                let has_changes = |former| self.masters.op_queue().read(|queue| queue.has_ops_of(former));
                state.locks.attribute(inode, wanted.owner, program, has_changes);
            }
            None
        });
        if let Some((done, error)) = refused {
            done(Err(error));
        }
    }

    /// Handles a signal to a call's program. Returns `false` if there is no such call.
    pub(crate) fn interrupt(self: &Arc<Self>, id: u64) -> bool {
        self.update(|state, now| {
            let Some(&(inode, _)) = state.calls.get(&id) else { return false };
            state.locks.interrupt(id, inode, now);
            true
        })
    }

    /// Repeats pending requests and ends interrupted calls.
    pub(crate) fn tick(self: &Arc<Self>) {
        self.update(|state, now| state.locks.tick(now));
    }

    /// As [`Locks::inherit`].
    pub(crate) fn inherit(
        self: &Arc<Self>,
        records: &[Record],
        fate: impl Fn(InodeId, LockOwner) -> LockRecovery,
    ) {
        self.update(|state, now| state.locks.inherit(records, fate, now));
    }

    /// Records that no lock is from an earlier session than the present one.
    fn record_session(&self) {
        let record = Record::Session(self.masters.cell().id, self.masters.session().id);
        self.state.lock().session = self.masters.ledger().keep(record);
    }

    /// Blocks every further change, so that the process does not end in the middle of one.
    pub(crate) fn freeze(&self) {
        std::mem::forget(self.state.lock());
    }

    /// Reads the state.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&Locks) -> T) -> T {
        read(&self.state.lock().locks)
    }

    /// Whether the program has lost a lock and not closed its file yet.
    pub(crate) fn is_fenced(&self, program: impl FnOnce() -> Program) -> bool {
        let program = self.has_fenced_processes.load(Ordering::Acquire).then(program);
        program.is_some_and(|program| self.inspect(|locks| locks.is_fenced(program)))
    }

    /// Handles a notice that the leader has pushed, without blocking.
    pub(super) fn notice(self: &Arc<Self>, body: Bytes) {
        let Some(notice) = notice(body) else { return };
        if notice.session != self.masters.session().id.raw() || self.mount.get().is_none() {
            return;
        }
        if notice.revoked {
            self.masters.revocations.note_revocation();
        }
        self.update(|state, now| {
            for inode in &notice.ready {
                state.locks.ready(InodeId::from_raw(*inode), now);
            }
            let recalled = notice.recalled.iter().take(DELEGATIONS_MAX);
            for inode in recalled {
                state.locks.recall(InodeId::from_raw(*inode), now);
            }
        });
        if let Some(probe) = notice.probe {
            self.answer_probe(InodeId::from_raw(probe.inode), probe.ticket);
        }
        // A survey other than 0 asks for the locks held under delegations. The leader asks again if it gets no answer,
        // so a busy client skips it.
        if notice.survey != 0 && !self.workers.has_backlog() {
            self.submit(move |service| service.report(notice.survey));
        }
    }

    fn report(&self, survey: u64) {
        let files: Vec<_> = self.inspect(|locks| {
            let used = locks.delegated().filter(|(_, held, waiting)| !held.is_empty() || !waiting.is_empty());
            used.map(|(inode, held, waiting)| file_locks(inode, &held, &waiting)).collect()
        });
        if let Err(error) = self.masters.locks().report_locks(survey, &files) {
            tracing::debug!(%error, "failed to report the locks under delegations");
        }
    }

    /// Changes the state, and then performs the effects.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut State, Conditions) -> T) -> T {
        let mut state = self.state.lock();
        let time = self.clock.unsuspended();
        let revocations = &self.masters.revocations;
        let now = Conditions {
            time,
            is_supported: revocations.is_supported(),
            is_confirmed: revocations.is_confirmed(time),
            patience: self.patience,
            changes: self.masters.op_queue().count(),
        };
        let since = revocations.fences();
        let result = change(&mut state, now);
        state.record(self.masters.ledger());
        self.has_fenced_processes.store(state.locks.fenced_processes().next().is_some(), Ordering::Release);
        let mut replies = Vec::new();
        let mut jobs = Vec::new();
        for effect in state.locks.take_effects() {
            match effect {
                Effect::Reply(id, result) => {
                    replies.extend(state.calls.remove(&id).map(|(_, done)| (done, result)))
                }
                Effect::Run(job) => jobs.push(job),
            }
        }
        drop(state);
        for (done, result) in replies {
            done(self.masters.failure().check().and(result));
        }
        // Delegations that have no locks are returned in batches. Every other job gets a request of its own.
        let (idle, others): (Vec<Job>, Vec<Job>) =
            jobs.into_iter().partition(|job| job.action == Action::Return(Vec::new()));
        for batch in others.chunks(1).chain(idle.chunks(RETURNS_MAX)) {
            self.start(batch.to_vec(), since);
        }
        result
    }

    /// Runs the jobs of one request on a worker. `since` is the count of fences when the jobs were chosen.
    fn start(self: &Arc<Self>, jobs: Vec<Job>, since: u64) {
        let inodes: Vec<InodeId> = jobs.iter().map(|job| job.inode).collect();
        let is_started = self.submit(move |service| {
            let caches = service.mount.get().and_then(|(caches, _)| caches.upgrade());
            // A return without locks is harmless for the other files of a batch, whatever was revoked.
            let run = || caches.ok_or(ClientError::Closed)?.run_lock_jobs(&jobs);
            let result = Revocations::scope_since(Subject::Locks(jobs[0].inode), since, run);
            service.update(|state, now| {
                for job in &jobs {
                    state.locks.done(job.inode, result.clone(), now);
                }
            });
        });
        if !is_started {
            self.update(|state, now| {
                for inode in &inodes {
                    state.locks.done(*inode, Err(ClientError::Closed), now);
                }
            });
        }
    }

    /// Returns whether a worker will run `work`.
    fn submit(self: &Arc<Self>, work: impl FnOnce(&Arc<Self>) + Send + 'static) -> bool {
        let service = Arc::clone(self);
        // A client that has taken a lock must be able to return it even if no new thread can start, so one worker
        // stays.
        self.workers.keep_one().is_ok() && self.workers.try_submit(move || work(&service))
    }

    /// Ends all calls with this error.
    pub(super) fn fail_calls(&self, error: &ClientError) {
        let calls = std::mem::take(&mut self.state.lock().calls);
        for (_, done) in calls.into_values() {
            done(Err(error.clone()));
        }
    }

    /// Ends the threads. The locks end with the session.
    pub(super) fn close(&self) {
        self.masters.revocations.serve(false);
        self.close_waiters.close();
        self.workers.close();
    }
}
