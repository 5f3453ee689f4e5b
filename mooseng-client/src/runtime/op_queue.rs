//! The write-back queue for delegated operations ([`OpQueue`] behind a lock), and the threads that wait for it.
//!
//! The queue may also hold *contents*: the data of small new files that were closed before their write-back.

mod contents;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mooseng_env::{Clock, Condvar};
use mooseng_types::{Attributes, FileName, InodeId, SetAttr};
use parking_lot::Mutex;

use super::Ack;
use super::held_slot::SmallFile;
use super::incidents::Incidents;
use super::meta_cache::SharedCache;
use super::revocations::Revocations;
use crate::common::ledger::{Record, Risks, Slot};
use crate::common::program::Program;
use crate::common::types::NewNode;
use crate::pure::cache::{MetaCache, OpTime, RequestStamp};
use crate::pure::rpc::Timers;
use crate::pure::writeback::Rejections;
use crate::pure::writeback::{DelegatedOp, Goal, LocalChange, OpQueue, OpResult, RejectedOp, Step};
use crate::runtime::throttle::Throttle;
use crate::{Loss, Result};

pub(crate) use self::contents::ContentHost;

/// A symbolic link with a longer target is sent at once, because a whole batch must fit into one entry of the masters'
/// log.
const TARGET_MAX: usize = 1024;
/// Retry delay after a failed send.
const PAUSE: Duration = Duration::from_secs(1);

struct State {
    changes: OpQueue<Ack>,
    /// The contents that need only the masters, while they are not in flight.
    ready: BTreeMap<InodeId, SmallFile>,
    /// Background flushing is suspended until this time.
    paused_until: Duration,
    closed: bool,
    /// The two ledger records of each unsent operation, with the queue's count of operations after it. Dropping a slot
    /// removes its record from the ledger.
    records: VecDeque<(u64, [Slot; 2])>,
}

impl State {
    fn drop_sent_records(&mut self) {
        while self.records.pop_front_if(|(count, _)| self.changes.is_sent(*count)).is_some() {}
    }
}

/// The queue of delegated operations, shared by all threads.
pub(crate) struct SharedOpQueue {
    state: Mutex<State>,
    /// Wakes the thread that waits for operations to become due.
    due: Condvar,
    /// Wakes callers that wait for a batch in flight or for a content.
    batch_done: Condvar,
    /// The owner of the files, and how long a content waits to be batched.
    host: OnceLock<(Weak<dyn ContentHost>, Duration)>,
    meta_cache: Arc<SharedCache>,
    throttle: Arc<Throttle>,
    clock: Arc<dyn Clock>,
    /// Dropped operations, and lost data of closed files.
    pub(crate) incidents: Incidents,
}

/// A task for the flushing thread.
#[derive(Debug)]
pub(crate) enum Task {
    /// Reserve inode numbers.
    Reserve,
    /// Send the pending operations.
    Flush,
    /// Take this step of a queue with contents, which began at this stamp.
    Step(Step, RequestStamp),
}

impl std::fmt::Debug for SharedOpQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedOpQueue").finish_non_exhaustive()
    }
}

impl SharedOpQueue {
    /// Creates the queue. An operation waits at most `delay` to be batched with others.
    pub(crate) fn new(
        delay: Duration,
        meta_cache: Arc<SharedCache>,
        throttle: Arc<Throttle>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        let changes = OpQueue::new(delay);
        let state = Mutex::new(State {
            changes,
            ready: BTreeMap::new(),
            paused_until: Duration::ZERO,
            closed: false,
            records: VecDeque::new(),
        });
        Arc::new(Self {
            state,
            due: Condvar::default(),
            batch_done: Condvar::default(),
            host: OnceLock::new(),
            meta_cache,
            throttle,
            clock,
            incidents: Incidents::default(),
        })
    }

    /// Adapts to the cluster's round-trip time.
    pub(crate) fn set_timers(&self, timers: Timers) {
        self.state.lock().changes.set_timers(timers);
    }

    /// Whether this client requests directory delegations.
    pub(crate) fn is_on(&self) -> bool {
        self.state.lock().changes.is_on()
    }

    /// Records that the masters have delegated a directory to this client.
    pub(crate) fn permitted(&self) {
        if self.state.lock().changes.permitted() {
            self.due.notify_all();
        }
    }

    /// Creates an object locally if the directory is delegated to this client. `open` is the number under which it is
    /// open from then on.
    pub(crate) fn make(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umasked: u16,
        open: Option<u64>,
    ) -> Option<Attributes> {
        if node.target.len() > TARGET_MAX {
            return None;
        }
        self.change(|local| local.make(parent, name, node, umasked, open))
    }

    /// Removes a name locally in a delegated directory: an empty directory or any other object.
    pub(crate) fn remove(&self, parent: InodeId, name: &FileName, is_directory: bool) -> Option<()> {
        self.change(|local| Some((local.remove(parent, name, is_directory)?, ())))
    }

    /// Renames locally within delegated directories.
    pub(crate) fn rename(
        &self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        may_replace: bool,
    ) -> Option<()> {
        self.change(|local| Some((local.rename(from, to, may_replace)?, ())))
    }

    /// Sets attributes of a delegated directory or file locally. Returns the new attributes and the client's stamp of
    /// the change.
    pub(crate) fn set(&self, inode: InodeId, change: SetAttr) -> Option<(Attributes, u64)> {
        self.change(|local| {
            let stamp = local.stamp();
            let (op, attr) = local.set(inode, change)?;
            Some((op, (attr, stamp)))
        })
    }

    /// Applies a change to the cache and queues its operation. Returns `None` if the masters must make the change.
    fn change<T>(&self, apply: impl FnOnce(LocalChange<'_, Ack>) -> Option<(DelegatedOp, T)>) -> Option<T> {
        self.await_space();

        // Hold both locks, so that a recall of the directory finds every change made in it.
        let mut cache = self.meta_cache.enter();
        let when = OpTime { asked: self.meta_cache.stamp(), wall: self.clock.wall() };
        let mut state = self.state.lock();
        if state.closed {
            return None;
        }
        let local_change = LocalChange::begin(&mut cache, &state.changes, when)?;
        let (op, result) = apply(local_change)?;

        // If this process dies with the operation unsent, these records let its successor report the loss.
        let ledger = &self.meta_cache.ledger;
        let risk_record = ledger.keep(Record::AtRisk(op.objects(), Risks::FSYNC | Risks::SYNC));
        let author_record = ledger.keep_author(op.inode, Revocations::program());
        let is_due_sooner = state.changes.changed_by(Revocations::program(), op, when.asked.at);
        let count = state.changes.count();
        state.records.push_back((count, [risk_record, author_record]));
        drop(state);
        drop(cache);

        self.throttle.prepay_request();
        if is_due_sooner {
            self.due.notify_all();
        }
        Some(result)
    }

    /// Waits briefly while the queue is full of large batches.
    fn await_space(&self) {
        let mut state = self.state.lock();
        while (state.changes.is_in_flight() || state.changes.has_contents())
            && let Some(time) = state.changes.wait_for_space(self.meta_cache.now())
        {
            self.batch_done.wait_for(&mut state, time);
        }
    }

    /// Whether to request a delegation for this file or directory.
    pub(crate) fn wants_delegation(&self, object: InodeId, now: Duration) -> bool {
        let mut cache = self.meta_cache.enter();
        self.state.lock().changes.wants_delegation(&mut cache, object, now)
    }

    /// Returns the total number of operations so far, if some have not reached the masters.
    pub(crate) fn unsent(&self) -> Option<u64> {
        let state = self.state.lock();
        let count = state.changes.count();
        (!state.changes.is_sent(count)).then_some(count)
    }

    /// Fails once if the masters have rejected a delegated operation that concerned the inode, or with `None` any inode.
    pub(crate) fn check_rejections(&self, inode: Option<InodeId>) -> Result<()> {
        let changes = &mut self.state.lock().changes;
        let is_rejected = match inode {
            Some(inode) => changes.take_rejection(inode),
            None => changes.take_any_rejection(),
        };
        if is_rejected { Err(Loss::Conflict.into()) } else { Ok(()) }
    }

    /// Reads or changes the rejections that no sync has reported.
    pub(crate) fn with_rejections<T>(&self, access: impl FnOnce(&mut Rejections) -> T) -> T {
        access(self.state.lock().changes.rejections())
    }

    /// As [`OpQueue::drop_numbers`].
    pub(crate) fn drop_numbers(&self) {
        self.state.lock().changes.drop_numbers();
    }

    /// Records reserved inode numbers.
    pub(crate) fn reserved(&self, first: InodeId, count: u32) {
        self.state.lock().changes.reserved_at(first, count, self.meta_cache.now());
    }

    /// Records the masters' replies, which end at the first refused operation.
    pub(crate) fn on_reply(&self, results: &[OpResult], begun: RequestStamp) {
        let refused = {
            let mut cache = self.meta_cache.enter();
            let now = self.meta_cache.stamp();
            let mut state = self.state.lock();
            let refused = state.changes.on_reply(&mut cache, results, begun, now);
            state.changes.drop_fenced(&mut cache, now.at);
            state.drop_sent_records();
            refused
        };
        if let Some(RejectedOp { change, error, is_lost }) = refused {
            if is_lost {
                self.incidents.add(self.clock.monotonic());
                tracing::error!(?change, %error, "the masters rejected a delegated operation; it is dropped and the next fsync fails");
            } else {
                tracing::error!(?change, %error, "the masters rejected a delegated operation; the file gets another name, in /lost+found if possible");
            }
        }
        self.notify_progress();
    }

    /// Records that the masters did not reply.
    pub(crate) fn failed(&self) {
        self.end_with(|changes, cache, now| {
            changes.failed(now);
            changes.drop_fenced(cache, now);
        });
    }

    /// Drops the queued operations of programs whose locks were revoked. Returns whether there are any.
    pub(crate) fn fence(&self, programs: &BTreeSet<Program>) -> bool {
        self.end_with(|changes, cache, now| changes.fence_programs(programs, cache, now))
    }

    fn end_with<T>(&self, end: impl FnOnce(&mut OpQueue<Ack>, &mut MetaCache, Duration) -> T) -> T {
        let mut cache = self.meta_cache.enter();
        let result = end(&mut self.state.lock().changes, &mut cache, self.meta_cache.now());
        drop(cache);
        self.notify_progress();
        result
    }

    /// Returns the total number of operations so far.
    pub(crate) fn count(&self) -> u64 {
        self.state.lock().changes.count()
    }

    /// Whether the masters have the first `count` operations.
    pub(crate) fn is_sent(&self, count: u64) -> bool {
        self.state.lock().changes.is_sent(count)
    }

    /// As [`OpQueue::delegate_locks`].
    pub(crate) fn delegate_locks(&self, inode: InodeId) -> bool {
        self.state.lock().changes.delegate_locks(inode)
    }

    /// Wakes waiters and sends the acknowledgements that are now due.
    fn notify_progress(&self) {
        self.batch_done.notify_all();
        let (confirmed, has_steps) = {
            let mut state = self.state.lock();
            state.drop_sent_records();
            (state.changes.take_ready_acks(), state.changes.orders_contents())
        };
        if has_steps {
            self.due.notify_all();
        }
        for ack in confirmed {
            ack();
        }
    }

    /// Runs `ack` once the masters have all operations made so far.
    pub(crate) fn queue_ack(&self, ack: Ack) {
        self.state.lock().changes.queue_ack(ack);
        self.due.notify_all();
        self.notify_progress();
    }

    /// Returns the directories with operations not yet sent to the masters.
    pub(crate) fn directories(&self) -> Vec<InodeId> {
        self.state.lock().changes.directories().into_iter().collect()
    }

    /// Waits for a task. `fences` counts the fences that revoked locks have caused. Its value from before the task was
    /// chosen is returned too, so that the caller can detect a later fence. Returns `None` once the queue is closed or
    /// the client is gone.
    pub(crate) fn next_task(
        &self,
        is_alive: impl Fn() -> bool,
        fences: impl Fn() -> u64,
    ) -> Option<(Task, u64)> {
        let mut state = self.state.lock();
        loop {
            if state.closed || !is_alive() {
                return None;
            }
            let fences_before = fences();
            let now = self.meta_cache.stamp();
            state.changes.expire_numbers(now.at);
            let due = if now.at < state.paused_until {
                Some(state.paused_until)
            } else if state.changes.wants_numbers() {
                return Some((Task::Reserve, fences_before));
            } else if state.changes.orders_contents() {
                match state.changes.step(Goal::Due, now.at) {
                    Step::Done => None,
                    Step::Wait(until) => until,
                    step => return Some((Task::Step(step, now), fences_before)),
                }
            } else {
                match state.changes.due() {
                    Some(due) if due <= now.at => return Some((Task::Flush, fences_before)),
                    due => due,
                }
            };
            // The wait is bounded in case the clock does not advance.
            let wait = due.map_or(PAUSE, |due| due.saturating_sub(now.at).min(PAUSE));
            self.due.wait_for(&mut state, wait);
        }
    }

    /// Suspends background flushing after the masters could not be reached.
    pub(crate) fn pause(&self) {
        let until = self.meta_cache.now() + PAUSE;
        self.state.lock().paused_until = until;
    }

    /// Stops accepting operations and ends the thread.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.due.notify_all();
    }
}
