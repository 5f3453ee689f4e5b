//! Runs the kernel's requests so that each can be interrupted, and none that waits blocks the others.
//!
//! A request normally runs on the thread that read it. When all readers but one are stalled, the last one hands requests
//! to worker threads, so the kernel's queue, with its interrupts, is always read. Replies stay in a shared table until
//! their handlers finish. The monitor thread can therefore answer `EINTR` while a handler is blocked: it abandons the
//! request, and the handler undoes or records its late result.

mod queue;
mod request;
mod table;

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::{Arc, Once};
use std::time::Duration;

use fuser::Errno;
use mooseng_env::{Clock, Condvar};
use mooseng_types::metrics::Histogram;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use self::queue::Queue;
pub(crate) use self::request::{Kind, Phase, Request};
use self::table::{Condition, Key, Place, Table};
use super::caller;
use super::inspections::{Inspections, Subject};
use super::reply::{AnyReply, Reply};
use crate::common::interrupt::{self, Interrupt, POLL_INTERVAL};
use crate::fuse::convert::errno;
use crate::runtime::thread_pool::{JobQueue, ThreadPool};
use crate::{ClientError, Result};

/// The monitor's period while an interrupt is pending.
const BUSY_TICK: Duration = Duration::from_millis(20);
/// Its period otherwise. Requests do not wake it.
const IDLE_TICK: Duration = Duration::from_millis(200);

/// The classes of requests that are timed separately.
const CLASSES: [&str; 7] = ["query", "read", "change", "write_back", "flush", "sync", "release"];

type Job = Box<dyn FnOnce() + Send>;

/// The requests in progress, and the threads that serve and watch them.
pub(crate) struct Calls {
    state: Mutex<State>,
    /// Signalled when a request ends.
    ended: Condvar,
    /// Signalled when an interrupt arrives or the mount stops.
    interrupted: Condvar,
    workers: ThreadPool<Queue<(Key, Job)>>,
    /// In the order of [`CLASSES`].
    latencies: [Histogram; CLASSES.len()],
    clock: Arc<dyn Clock>,
}

struct State {
    table: Table<AnyReply>,
    /// The masters refuse the mount's credential.
    is_locked_out: bool,
}

/// The right to run a request.
pub(crate) struct Ticket {
    id: u64,
    key: Key,
    token: Interrupt,
    is_blocked: bool,
    class: usize,
    received: Duration,
    /// Whether it must be passed to [`Calls::offload`].
    pub(crate) needs_worker: bool,
}

/// A handler's access to its reply of type `R`.
pub(crate) struct Call<'a, R> {
    /// The kernel's id of the request.
    pub(crate) id: u64,
    calls: &'a Calls,
    key: Key,
    is_abandoned: Cell<bool>,
    /// Set during [`Call::attempt`]. If the servers give no answer, `deliver` clears it and keeps the reply.
    is_tentative: Cell<bool>,
    /// Receives the error that the kernel is sent.
    error: &'a Cell<Option<Errno>>,
    reply: PhantomData<R>,
}

impl JobQueue for Queue<(Key, Job)> {
    type Job = (CellId, Job);

    fn take(&mut self) -> Option<Self::Job> {
        self.pop().map(|(cell, (_, job))| (cell, job))
    }

    fn demand(&self) -> usize {
        self.ready()
    }
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

impl Calls {
    /// The mount must have `concurrency + 1` readers.
    pub(crate) fn new(concurrency: usize, clock: Arc<dyn Clock>) -> Arc<Self> {
        let state = State { table: Table::new(concurrency), is_locked_out: false };
        // The queue limits the number of workers.
        let workers = ThreadPool::new("fuse-worker", usize::MAX, Queue::<(Key, Job)>::new());
        workers.serve(|workers, (cell, job)| {
            job();
            workers.queue().finish(cell);
        });
        Arc::new(Self {
            state: Mutex::new(state),
            ended: Condvar::default(),
            interrupted: Condvar::default(),
            workers,
            latencies: Default::default(),
            clock,
        })
    }

    /// Records a request with `bytes` of arguments, and waits until it may run. `None` if the mount has refused it,
    /// because it is stopping or locked out.
    pub(crate) fn admit(&self, request: Request, reply: AnyReply, bytes: usize) -> Option<Ticket> {
        let mut now = self.clock.monotonic();
        let mut state = self.state.lock();
        let phase = state.table.phase();
        if !phase.serves(&request.kind) {
            drop(state);
            reply.error(if request.kind == Kind::Change { Errno::EROFS } else { Errno::ENOTCONN });
            return None;
        }
        if state.is_locked_out && !request.kind.saves_data() && request.kind != Kind::Status {
            drop(state);
            reply.error(Errno::EACCES);
            return None;
        }
        let id = request.id;
        let class = class_of(&request.kind, &reply);
        let received = now;
        let (key, token) = state.table.insert(request, reply, now);
        loop {
            match state.table.admit(key, bytes, now) {
                Ok(place) => {
                    let is_blocked = state.table.is_blocked(key);
                    return Some(Ticket {
                        id,
                        key,
                        token,
                        is_blocked,
                        class,
                        received,
                        needs_worker: place != Place::Reader,
                    });
                }
                // The request has to wait for another one to end, until this time at the latest.
                Err(until) => {
                    self.ended.wait_for(&mut state, until.saturating_sub(now));
                }
            }
            now = self.clock.monotonic();
        }
    }

    /// Runs a handler under the request's token, after abandoned requests on the same objects have ended. Returns
    /// the error that the kernel got.
    pub(crate) fn run<R: Reply>(&self, ticket: &Ticket, handler: impl FnOnce(&Call<'_, R>)) -> Option<Errno> {
        let key = ticket.key;
        let error = Cell::new(None);
        ticket.token.run(|| {
            let unblocked =
                if ticket.is_blocked { self.wait_while(|table| table.is_blocked(key)) } else { Ok(()) };
            if unblocked.and_then(|()| interrupt::check()).is_ok() {
                let (is_abandoned, is_tentative) = Default::default();
                handler(&Call {
                    id: ticket.id,
                    calls: self,
                    key,
                    is_abandoned,
                    is_tentative,
                    error: &error,
                    reply: PhantomData,
                });
            }
        });
        let unsent = self.state.lock().table.remove(key);
        self.ended.notify_all();
        // The handler has not run, or has not replied, so the request counts as cancelled.
        if let Some(reply) = unsent.filter(|reply| !matches!(reply, AnyReply::Sent(_))) {
            error.set(Some(self.cancellation()));
            reply.error(self.cancellation());
        }
        self.latencies[ticket.class].record(self.clock.monotonic().saturating_sub(ticket.received));
        error.get()
    }

    /// Returns the latency of the ended requests, by class.
    pub(crate) fn latencies(&self) -> impl Iterator<Item = (&'static str, &Histogram)> {
        CLASSES.into_iter().zip(&self.latencies)
    }

    /// Returns the shutdown phase.
    pub(crate) fn phase(&self) -> Phase {
        self.state.lock().table.phase()
    }

    /// Runs `job` on a worker; the job must call [`Calls::run`].
    pub(crate) fn offload(&self, ticket: Ticket, cell: CellId, job: impl FnOnce(&Ticket) + Send + 'static) {
        let mut jobs = self.workers.queue();
        jobs.push(cell, (ticket.key, Box::new(move || job(&ticket))));
        jobs.wake();
    }

    /// Records an interrupt from the kernel. Returns `false` if that request is not recorded yet.
    pub(crate) fn interrupt(&self, id: u64) -> bool {
        let is_known = self.state.lock().table.interrupt(id);
        self.interrupted.notify_one();
        is_known
    }

    /// Cancels interrupted requests and stalled read-ahead, until the mount has stopped. Calls `on_tick` each time.
    ///
    /// Without `intr` only a fatal signal counts. The kernel interrupts a request once, for its first signal, so the
    /// caller is inspected for as long as it waits.
    pub(crate) fn monitor(self: &Arc<Self>, intr: bool, inspections: &Inspections, on_tick: impl Fn()) {
        let warning = Once::new();
        loop {
            let mut state = self.state.lock();
            if state.table.phase() == Phase::Stopped {
                return;
            }
            let tick = if state.table.has_interrupts() { BUSY_TICK } else { IDLE_TICK };
            self.interrupted.wait_for(&mut state, tick);
            let due = state.table.due(self.clock.monotonic());
            drop(state);
            for (key, thread, condition) in due {
                if thread == 0 && !intr && condition == Condition::Signalled {
                    warning.call_once(|| tracing::warn!(
                        "a program outside the mount's pid namespace waits for the servers and cannot be killed; \
                         run the mount in the host's pid namespace, or with the option intr"
                    ));
                }
                if condition == Condition::Always {
                    self.cancel(key);
                    continue;
                }
                let calls = Arc::clone(self);
                inspections.start(Subject::Request(key.serial), move || {
                    if calls.caller_meets(condition, thread, intr) {
                        calls.cancel(key);
                    }
                });
            }
            // A worker may have failed to start.
            self.workers.queue().wake();
            on_tick();
        }
    }

    /// Whether the calling thread meets the condition for cancelling its request, as a killed thread always does. A
    /// lockout counts as a signal. Reads `/proc`, which may wait.
    fn caller_meets(&self, condition: Condition, thread: u32, intr: bool) -> bool {
        let is_signalled = || intr && caller::is_signalled(thread) || self.state.lock().is_locked_out;
        let holds = match condition {
            Condition::Always => true,
            Condition::Signalled => is_signalled(),
            Condition::Killed => false,
            Condition::KilledOrNotFaulting => is_signalled() && !caller::is_faulting(thread),
        };
        holds || caller::is_killed(thread)
    }

    fn cancel(&self, key: Key) {
        let reply = self.state.lock().table.cancel(key, self.clock.monotonic());
        if let Some(reply) = reply {
            self.abandoned(key, reply, self.cancellation());
        }
    }

    /// While `is_locked_out`, refuses new requests and interrupts those that programs wait for. Call it on each tick.
    pub(crate) fn set_locked_out(&self, is_locked_out: bool) {
        let mut state = self.state.lock();
        state.is_locked_out = is_locked_out;
        if is_locked_out {
            state.table.interrupt_programs();
        }
    }

    /// Lets read-ahead take longer by `allowance` on a slow link before it is cancelled, because its data would only be
    /// fetched again. Call it on each tick.
    pub(crate) fn set_link_allowance(&self, allowance: Duration) {
        self.state.lock().table.link_allowance = allowance;
    }

    /// Returns the error of a cancelled request. During a lockout it is `EACCES`, because programs would repeat a call
    /// after `EINTR`.
    fn cancellation(&self) -> Errno {
        if self.state.lock().is_locked_out { Errno::EACCES } else { Errno::EINTR }
    }

    /// Answers an abandoned request. One that is still queued never runs.
    fn abandoned(&self, key: Key, reply: AnyReply, error: Errno) {
        let mut jobs = self.workers.queue();
        let job = jobs.remove(|(queued, _)| *queued == key);
        // Another job may have become ready in its place.
        jobs.wake();
        if job.is_some() {
            self.state.lock().table.remove(key);
        }
        self.ended.notify_all();
        reply.error(error);
    }

    /// Enters a later phase of stopping, and ends the requests that it does not serve.
    pub(crate) fn enter(&self, phase: Phase) {
        let over = self.state.lock().table.enter(phase, self.clock.monotonic());
        self.interrupted.notify_one();
        for (key, reply) in over {
            self.abandoned(key, reply, Errno::ENOTCONN);
        }
    }

    /// How many requests have been received, and how many of them are in progress.
    pub(crate) fn counts(&self) -> (u64, usize) {
        let state = self.state.lock();
        (state.table.received(), state.table.in_progress())
    }

    /// Like [`Calls::counts`], without the requests that a sync of one cell, or of all, can ignore.
    pub(crate) fn counts_for(&self, cell: Option<CellId>) -> (u64, usize) {
        let state = self.state.lock();
        (state.table.received(), state.table.in_progress_for(cell))
    }

    /// Waits for the reads that have locked pages of this file. Returns `false` if one of them is stalled.
    pub(crate) fn await_reads(&self, inode: InodeId) -> bool {
        let mut state = self.state.lock();
        let received = state.table.received();
        while let Some(stalls_at) = state.table.read_stalls_at(inode, received) {
            let Some(remaining) = stalls_at.checked_sub(self.clock.monotonic()) else { return false };
            self.ended.wait_for(&mut state, remaining);
        }
        true
    }

    /// How many write-back requests have been received.
    pub(crate) fn write_backs(&self) -> u64 {
        self.state.lock().table.write_backs()
    }

    /// Waits for the write-back requests that have been received so far.
    pub(crate) fn await_write_backs(&self) -> Result<()> {
        self.await_write_backs_in(None)
    }

    /// Like [`Calls::await_write_backs`], for one cell if it is given.
    pub(crate) fn await_write_backs_in(&self, cell: Option<CellId>) -> Result<()> {
        let (received, _) = self.counts();
        self.wait_while(|table| table.has_write_back_among(received, cell))
    }

    fn wait_while(&self, condition: impl Fn(&Table<AnyReply>) -> bool) -> Result<()> {
        let mut state = self.state.lock();
        while condition(&state.table) {
            interrupt::check()?;
            self.ended.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns a request's index in [`CLASSES`].
fn class_of(kind: &Kind, reply: &AnyReply) -> usize {
    match (kind, reply) {
        // A read that bypasses the page cache has the kind of a query.
        (Kind::ReadPage(_) | Kind::ReadPages(_), _) | (Kind::Query, AnyReply::Data(_)) => 1,
        (Kind::Query | Kind::Status, _) => 0,
        (Kind::Change, _) => 2,
        (Kind::WriteBack, _) => 3,
        (Kind::Flush, _) => 4,
        (Kind::Sync, _) => 5,
        (Kind::Release, _) => 6,
    }
}

impl<R: Reply> Call<'_, R> {
    /// Takes the reply, which must then be sent without waiting. `None` if the request is abandoned.
    pub(crate) fn take(&self) -> Option<R> {
        let reply = self.calls.state.lock().table.take_reply(self.key).and_then(R::from_any);
        self.is_abandoned.set(reply.is_none());
        self.error.set(reply.is_none().then_some(Errno::EINTR));
        reply
    }

    /// Sends the error, or passes the value to `send`. Returns the result if the request is abandoned.
    pub(crate) fn deliver<T>(&self, result: Result<T>, send: impl FnOnce(R, T)) -> Option<Result<T>> {
        let is_unanswered = result.as_ref().is_err_and(|error| !matches!(error, ClientError::Refused(_)));
        if is_unanswered && self.is_tentative.get() {
            // The reply stays in the table, and the cleared flag makes `attempt` return `false`.
            self.is_tentative.set(false);
            return None;
        }
        let Some(reply) = self.take() else { return Some(result) };
        let error = match result {
            Ok(value) => {
                send(reply, value);
                return None;
            }
            Err(ClientError::Interrupted) => self.calls.cancellation(),
            Err(error) => errno(&error),
        };
        self.note_error(error);
        reply.into_any().error(error);
        None
    }

    /// Notes, for a trace, that the taken reply means an error.
    pub(crate) fn note_error(&self, error: Errno) {
        self.error.set(Some(error));
    }

    /// As [`Call::deliver`], for a result that needs no undoing.
    pub(crate) fn finish<T>(&self, result: Result<T>, send: impl FnOnce(R, T)) {
        self.deliver(result, send);
    }

    /// Replies with an error.
    pub(crate) fn fail(&self, error: ClientError) {
        self.finish(Err(error), |_, ()| {});
    }

    /// Runs the handler of a query. If the servers give it no answer, keeps the reply and returns `false`.
    pub(crate) fn attempt(&self, handler: impl FnOnce()) -> bool {
        self.is_tentative.set(true);
        handler();
        self.is_tentative.replace(false)
    }

    /// Adds to the reply; `None` if the request is abandoned. With `commit` the request can no longer be abandoned, so
    /// the handler must not wait any more.
    pub(crate) fn fill<T>(&self, commit: bool, add: impl FnOnce(&mut R) -> T) -> Option<T> {
        self.calls.state.lock().table.reply_mut(self.key, commit).and_then(R::from_any_mut).map(add)
    }

    /// Waits for the reads received so far into a file's pages before `offset`.
    pub(crate) fn await_reads_before(&self, inode: InodeId, offset: u64) -> Result<()> {
        let (received, _) = self.calls.counts();
        self.calls.wait_while(|table| table.has_read_before(inode, offset, received))
    }

    /// Records that the request waits for a rate limit.
    pub(crate) fn note_throttled(&self) {
        self.calls.state.lock().table.note_throttled(self.key);
    }

    /// Fails the request if it is read-ahead, which the kernel repeats without an error for the program.
    pub(crate) fn refuse_read_ahead(&self) -> Result<()> {
        let now = self.calls.clock.monotonic();
        let Some(reply) = self.calls.state.lock().table.cancel_read_ahead(self.key, now) else {
            return Ok(());
        };
        self.calls.abandoned(self.key, reply, Errno::EINTR);
        Err(ClientError::Interrupted)
    }

    /// Whether the handler has found that the kernel will not get its result.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.get()
    }
}
