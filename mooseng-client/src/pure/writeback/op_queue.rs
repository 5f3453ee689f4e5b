//! The queue of delegated operations awaiting write-back. Pure.
//!
//! The masters delegate a directory to a client while no other client accesses it (docs/design/leases.md). Its
//! operations are sent in order, in batches, and before any other request of this client. The contents of closed files
//! have their places among them.

mod contents;
mod locks;
mod steps;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use mooseng_protocol::limits::{BATCH_MAX, LARGE_BATCH_MAX, WRITE_BACK_MAX};
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{FsError, InodeId, invariant};

pub(crate) use self::contents::CONTENT_WAIT;
use self::contents::Contents;
use self::locks::SendStatus;
pub use self::steps::{Entry, Goal, Needs, Step};
use super::dirty_files::DIRTY_FILES_MAX;
use super::op::{DelegatedOp, OpKind, OpResult, RejectedOp};
use super::rejections::Rejections;
use crate::common::program::Program;
use crate::pure::cache::{MetaCache, RequestStamp};
use crate::pure::lease::AckQueue;
use crate::pure::rpc::Timers;

/// Maximum queue length; further operations go to the masters directly. Each may involve two directories, and all are
/// listed for a new leader.
const WAITING_MAX: usize = (WRITE_BACK_MAX - DIRTY_FILES_MAX) / 2;
/// The size of a large batch, which must fit into one entry of the masters' log.
const LARGE_BATCH_BYTES: usize = 160 << 10;
/// With contents among them, this many operations are sent without a delay: more than a round of contents needs.
const ORDERED_ENOUGH: usize = 4 * BATCH_MAX;
/// More numbers are reserved when fewer than these are left.
const NUMBERS_MIN: u64 = 2048;
/// How long reserved inode numbers are used. The masters keep a reservation for at least twice as long.
const NUMBERS_FOR: Duration = Duration::from_hours(12);
/// After a loss, all operations go to the masters directly for this long.
const SYNCHRONOUS_FOR: Duration = Duration::from_secs(30);

/// The size of a queue that is sent in large batches.
#[derive(Debug, Default)]
struct Backlog {
    bytes: usize,
    /// The number of runs of consecutive operations in the same directories.
    runs: usize,
    last: Option<[InodeId; 2]>,
}

impl Backlog {
    fn add(&mut self, change: &DelegatedOp) {
        self.bytes += change.logged_bytes();
        let directories = Some(change.directories());
        self.runs += usize::from(self.last != directories);
        self.last = directories;
    }
}

/// The queued operations, and the acknowledgements that wait for them.
#[derive(Debug)]
pub struct OpQueue<T> {
    delay: Duration,
    /// Reserved inode numbers in ascending ranges, each with its expiry.
    numbers: VecDeque<(Range<u64>, Duration)>,
    rejections: Rejections,
    /// Whether the masters have delegated any directory to this client.
    is_permitted: bool,
    waiting: VecDeque<DelegatedOp>,
    /// One for each of `waiting`.
    send_statuses: VecDeque<SendStatus>,
    contents: Contents,
    /// The number of leading operations in the batch in flight, if there is one.
    in_flight: Option<usize>,
    /// When the first operation is due.
    due: Duration,
    /// When the first operation was made, or the masters last replied.
    since: Duration,
    /// The total number of operations that have reached the masters.
    sent: u64,
    /// Each acknowledgement waits until this many operations have reached the masters.
    acks: AckQueue<u64, T>,
    synchronous_until: Duration,
    timers: Timers,
    /// Maintained only with large batches.
    backlog: Backlog,
    /// The operations up to this count have been in a batch.
    attempted: u64,
    /// The files whose queued creates ask for the lock delegation.
    with_locks: BTreeSet<InodeId>,
}

impl<T> OpQueue<T> {
    /// Creates an empty queue. An operation waits at most `delay` to be batched; zero disables delegated operations.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            numbers: VecDeque::new(),
            rejections: Rejections::default(),
            is_permitted: false,
            waiting: VecDeque::new(),
            send_statuses: VecDeque::new(),
            contents: Contents::default(),
            in_flight: None,
            due: Duration::ZERO,
            since: Duration::ZERO,
            sent: 0,
            acks: AckQueue::new(),
            synchronous_until: Duration::ZERO,
            timers: Timers::default(),
            backlog: Backlog::default(),
            attempted: 0,
            with_locks: BTreeSet::new(),
        }
    }

    /// Adapts to the cluster's round-trip time.
    pub fn set_timers(&mut self, timers: Timers) {
        self.timers = timers;
        self.measure();
    }

    fn has_large_batches(&self) -> bool {
        self.timers.has_large_batches() || self.orders_contents()
    }

    /// Returns the number of operations that are sent without a delay.
    fn enough(&self) -> usize {
        if self.orders_contents() { ORDERED_ENOUGH } else { BATCH_MAX }
    }

    /// Recomputes the backlog from the queue.
    fn measure(&mut self) {
        self.backlog = Backlog::default();
        if self.has_large_batches() {
            for change in &self.waiting {
                self.backlog.add(change);
            }
        }
    }

    /// Whether another operation fits. The queue holds at most two large batches, because a recall waits for them.
    fn has_space(&self) -> bool {
        match self.has_large_batches() {
            true => {
                self.backlog.runs < WAITING_MAX
                    && self.backlog.bytes < 2 * LARGE_BATCH_BYTES
                    && self.waiting.len() < 2 * LARGE_BATCH_MAX
            }
            false => self.waiting.len() < WAITING_MAX,
        }
    }

    /// Returns the number of operations in the next batch.
    fn batch_len(&self) -> usize {
        let sendable = self.send_statuses.iter().take_while(|status| **status != SendStatus::Dropped).count();
        if !self.has_large_batches() {
            return sendable.min(BATCH_MAX);
        }
        let sums = self.waiting.iter().take(sendable.min(LARGE_BATCH_MAX)).scan(0, |sum, change| {
            *sum += change.logged_bytes();
            Some(*sum)
        });
        // The batch has at least one operation, however large that is.
        sums.take_while(|sum| *sum <= LARGE_BATCH_BYTES).count().max(1)
    }

    /// Whether delegated operations are enabled.
    #[must_use]
    pub fn is_on(&self) -> bool {
        !self.delay.is_zero()
    }

    /// Records that a directory was delegated. Returns whether inode numbers should be reserved now.
    pub fn permitted(&mut self) -> bool {
        let is_first = !self.is_permitted;
        self.is_permitted = true;
        is_first
    }

    /// Whether more numbers should be reserved.
    #[must_use]
    pub fn wants_numbers(&self) -> bool {
        let left: u64 = self.numbers.iter().map(|(range, _)| range.end - range.start).sum();
        // A request for more waits behind two large batches.
        let needed = NUMBERS_MIN + if self.has_large_batches() { 4 * LARGE_BATCH_MAX as u64 } else { 0 };
        self.is_on() && self.is_permitted && left < needed
    }

    /// Drops the unused inode numbers when the session has ended. Restored masters may not know their reservation.
    pub(crate) fn drop_numbers(&mut self) {
        self.numbers.clear();
    }

    /// Records reserved inode numbers.
    pub fn reserved(&mut self, first: InodeId, count: u32) {
        self.reserved_at(first, count, Duration::MAX);
    }

    /// Records reserved inode numbers with the time of the request. They expire, because the masters drop old
    /// reservations.
    pub fn reserved_at(&mut self, first: InodeId, count: u32, now: Duration) {
        self.numbers
            .push_back((first.raw()..first.raw() + u64::from(count), now.saturating_add(NUMBERS_FOR)));
    }

    /// Drops the numbers that have expired.
    pub fn expire_numbers(&mut self, now: Duration) {
        self.numbers.retain(|(_, until)| now < *until);
    }

    /// Whether an `fsync` of the inode has to fail because the masters rejected an operation that concerned it. It does
    /// so once.
    pub fn take_rejection(&mut self, inode: InodeId) -> bool {
        self.rejections.take(inode)
    }

    /// Whether the masters have rejected any operation since the last call.
    pub fn take_any_rejection(&mut self) -> bool {
        self.rejections.take_any()
    }

    pub(crate) fn rejections(&mut self) -> &mut Rejections {
        &mut self.rejections
    }

    /// Whether an operation may be made locally.
    #[must_use]
    pub fn may_change(&self, now: Duration) -> bool {
        let is_responsive =
            self.waiting.is_empty() || now < self.since + self.delay + self.timers.delegation_silence();
        self.is_on() && is_responsive && self.has_space() && now >= self.synchronous_until
    }

    /// If the queue is full of large batches, returns how long to wait for the first to complete. Going to the masters
    /// directly would take the rest of the queue and one more round trip.
    pub(crate) fn wait_for_space(&self, now: Duration) -> Option<Duration> {
        let until = self.since + self.delay + self.timers.delegation_silence();
        (self.has_large_batches() && !self.has_space() && now < until).then(|| until - now)
    }

    /// Returns the next inode number, if an object may be created locally.
    #[must_use]
    pub fn next_inode(&self, now: Duration) -> Option<InodeId> {
        let numbers = self.numbers.front().filter(|(_, until)| now < *until && self.may_change(now));
        numbers.map(|(range, _)| InodeId::from_raw(range.start))
    }

    /// Queues an operation; a create consumes the next inode number. Returns whether the queue is due sooner than
    /// before.
    pub fn changed(&mut self, change: DelegatedOp, now: Duration) -> bool {
        self.changed_by(Program::default(), change, now)
    }

    /// Like `changed`, for an operation of a known program.
    pub(crate) fn changed_by(&mut self, program: Program, change: DelegatedOp, now: Duration) -> bool {
        self.send_statuses.push_back(SendStatus::MadeBy(program));
        if matches!(change.what, OpKind::Make { .. })
            && let Some((range, _)) = self.numbers.front_mut()
        {
            range.start += 1;
            if range.is_empty() {
                self.numbers.pop_front();
            }
        }
        let is_urgent = change.is_urgent();
        if self.has_large_batches() {
            self.backlog.add(&change);
        }
        self.contents.note(&change);
        self.waiting.push_back(change);
        let is_first = self.waiting.len() == 1;
        let are_enough = self.waiting.len() == self.enough();
        if is_first {
            self.due = now + self.delay;
            self.since = now;
        }
        if are_enough || is_urgent {
            self.due = Duration::ZERO;
        }
        self.debug_validate();
        is_first || are_enough || is_urgent
    }

    /// Returns when the next batch is due; `None` if the queue is empty.
    #[must_use]
    pub fn due(&self) -> Option<Duration> {
        let is_awaited = !self.acks.is_empty();
        (!self.waiting.is_empty()).then_some(if is_awaited { Duration::ZERO } else { self.due })
    }

    /// Returns the total number of operations made. The masters have them all once they are [sent](OpQueue::is_sent)
    /// up to this count.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.sent + self.waiting.len() as u64
    }

    /// Whether the masters have the first `count` operations.
    #[must_use]
    pub fn is_sent(&self, count: u64) -> bool {
        self.sent >= count
    }

    /// Starts the next batch of a queue without contents; returns `None` while one is in flight.
    pub fn begin(&mut self) -> Option<Vec<DelegatedOp>> {
        if self.is_in_flight() || self.waiting.is_empty() {
            return None;
        }
        let count = self.batch_len();
        self.begun(count);
        Some(self.waiting.iter().take(count).cloned().collect())
    }

    fn begun(&mut self, count: usize) {
        debug_assert!(!self.is_in_flight(), "a second batch could overtake the first");
        self.in_flight = Some(count);
        self.attempted = self.attempted.max(self.sent + count as u64);
        self.debug_validate();
    }

    /// Whether a batch is in flight.
    #[must_use]
    pub fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Requeues the batch in flight after the masters did not reply.
    pub fn failed(&mut self, now: Duration) {
        self.end(0, now);
    }

    /// Removes the first `done` operations of the batch. The rest is resent with later operations.
    fn end(&mut self, done: usize, now: Duration) {
        self.in_flight = None;
        self.contents.end_batch(now);
        let removed = done.min(self.waiting.len());
        self.send_statuses.drain(..removed);
        self.waiting.drain(..removed);
        self.sent += removed as u64;
        if done > 0 {
            self.since = now;
            self.rejections.head_done();
            self.with_locks.retain(|inode| self.waiting.iter().any(|change| change.inode == *inode));
            self.measure();
        }
        let is_urgent =
            self.waiting.len() >= self.enough() || self.waiting.iter().any(DelegatedOp::is_urgent);
        self.due = if is_urgent { Duration::ZERO } else { now + self.delay };
    }

    /// Applies the replies to the batch that was [begun](OpQueue::begin), up to the first refusal, which is
    /// returned. Updates `cache` before other clients can see the objects.
    pub fn on_reply(
        &mut self,
        cache: &mut MetaCache,
        results: &[OpResult],
        begun: RequestStamp,
        now: RequestStamp,
    ) -> Option<RejectedOp> {
        let refused = results.last().and_then(|last| last.refused);
        let done = results.len() - usize::from(refused.is_some());
        for (change, result) in self.waiting.iter().zip(results).take(done) {
            if !result.delegated && change.may_buffer_content() {
                cache.invalidate(change.inode, now.stamp, now.at);
            }
            if !matches!(change.what, OpKind::Set { .. }) {
                for directory in change.directories() {
                    cache.update_delegation(directory, result.names_delegated, begun.at);
                }
            }
        }
        if self
            .waiting
            .iter()
            .take(done)
            .any(|change| change.directories().contains(&InodeId::LOST_AND_FOUND))
        {
            // The root and lost+found have changed, and the masters invalidate nothing of a client's own change.
            cache.new_epoch();
        }
        self.end(done, now.at);
        let error = refused?;
        // `end` has removed the accepted operations, so the refused one is the first.
        let head = self.waiting.front()?;
        let [one, other] = head.directories();
        for inode in [head.inode, one, other] {
            cache.invalidate(inode, now.stamp, now.at);
        }
        self.refused(error, now.at)
    }

    /// Replaces the first waiting change by its fallback, or drops it.
    fn refused(&mut self, error: FsError, now: Duration) -> Option<RejectedOp> {
        self.synchronous_until = now + SYNCHRONOUS_FOR;
        let change = self.waiting.pop_front()?;
        let refused = self.rejections.rejected(change, error, &mut self.waiting);
        self.measure();
        if refused.as_ref().is_some_and(|refused| refused.is_lost) {
            self.send_statuses.pop_front();
            self.sent += 1;
        }
        refused
    }

    /// Whether to request a delegation for an object that this client is about to change. Not while an operation on it
    /// is queued, because the reply would lack that change.
    pub fn wants_delegation(&self, cache: &mut MetaCache, object: InodeId, now: Duration) -> bool {
        self.is_on() && cache.wants_delegation(object, now) && !self.concerns(object)
    }

    /// Returns the directories with queued operations, and the files with queued attribute changes.
    #[must_use]
    pub fn directories(&self) -> BTreeSet<InodeId> {
        self.waiting.iter().flat_map(DelegatedOp::directories).collect()
    }

    /// Queues the acknowledgement `ack` until the masters have all operations made so far.
    pub fn queue_ack(&mut self, ack: T) {
        self.acks.push(self.count(), ack);
    }

    /// Takes the acknowledgements that can be sent now, in order.
    pub fn take_ready_acks(&mut self) -> Vec<T> {
        self.debug_validate();
        self.acks.take_ready(|count| *count <= self.sent)
    }
}

impl<T> Validate for OpQueue<T> {
    fn validate(&self) -> Result<(), Violation> {
        let queued = self.waiting.len();
        invariant!(
            self.send_statuses.len() == queued,
            "{queued} operations have {} standings",
            self.send_statuses.len()
        );
        invariant!(self.in_flight.unwrap_or(0) <= queued, "an operation has left the queue before its reply");
        invariant!(self.attempted <= self.count(), "an operation is neither queued nor counted as sent");
        Ok(())
    }
}

#[cfg(test)]
mod tests;
