//! Flushing of dirty data, in the background and for `close(2)` and `fsync(2)`. Pure.

use std::time::Duration;

use mooseng_types::ChunkIndex;

use super::buffer::Take;
use super::steps::acquire::{self, IfReleasing};
use super::steps::commit::{self, AfterCommit};
use super::steps::sync::{self, Need};
use super::steps::{Progress, earliest, send};
use super::{gap, gather};
use crate::ClientError;
use crate::pure::file::{Action, File, LeaseKey, Operation, Step, WriteLease};

/// The background operation that sends full pieces until none is left.
#[derive(Debug, Clone, Copy)]
pub struct SendFull;

impl Operation for SendFull {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        SendAhead { which: Take::Full }.next(file, now)
    }
}

/// A background operation that sends pieces of one kind until none is left.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendAhead {
    which: Take,
}

impl SendAhead {
    /// Sends full pieces.
    pub(crate) const FULL: Self = Self { which: Take::Full };

    /// Whether this operation sends only full pieces.
    pub(crate) fn is_stream(self) -> bool {
        self.which == Take::Full
    }

    /// Whether a piece waits that this operation could send.
    pub(crate) fn has_work(self, file: &File) -> bool {
        file.has_servers() && !file.buffer.waiting_chunks(self.which).is_empty()
    }
}

impl Operation for SendAhead {
    type Output = ();

    /// Completes instead of waiting for other operations or a backoff; a flush does the rest.
    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        if let Progress::Do(action) = commit::complete_encoded_chunk(file, now) {
            return Step::Do(action);
        }
        if let Some(action) = acquire::step_ahead(file, self.which, now) {
            return Step::Do(action);
        }
        match send::next_step(file, self.which, IfReleasing::Wait, now) {
            Progress::Do(Action::Write(mut job)) => {
                gather::add_pieces(file, &mut job, self.which);
                Step::Do(Action::Write(job))
            }
            Progress::Do(action) => Step::Do(action),
            Progress::Ready | Progress::Wait(_) => Step::Done(Ok(())),
        }
    }
}

/// Sends all earlier writes to the chunkservers and commits them; with `durable`, also syncs them to disk.
#[derive(Debug, Clone)]
pub struct Flush {
    /// The number of the last write that the flush covers. Waiting for later ones could take forever.
    last_write: u64,
    durable: bool,
    begun: Duration,
    until: Duration,
    /// What to sync and commit; determined once everything is sent.
    targets: Option<Vec<FlushTarget>>,
    /// The flush has taken a commit step that did not have to wait.
    has_committed: bool,
    last_stage: Stage,
    /// Chunks after this one are skipped.
    last_chunk: Option<ChunkIndex>,
    /// The length of the file when the flush began.
    size: u64,
    /// Chunks after this one hold only later writes.
    last_written: Option<ChunkIndex>,
}

/// The stages of a flush, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Send,
    Sync,
    Commit,
}

/// The changes under one lease that a flush must sync and commit.
#[derive(Debug, Clone, Copy)]
struct FlushTarget {
    lease: LeaseKey,
    /// The number of the last one.
    last_change: u64,
}

impl FlushTarget {
    /// Returns the lease, unless it has ended.
    fn lease_in(self, file: &File) -> Option<&WriteLease> {
        file.leases.get(&self.lease.index).filter(|lease| lease.number == self.lease.number)
    }
}

impl Flush {
    /// A flush of what `file` holds now.
    #[must_use]
    pub fn new(file: &File, durable: bool, now: Duration) -> Self {
        let durable = durable && file.options.durable;
        let until = now + file.options.patience;
        Self {
            last_write: file.buffer.last_write(),
            durable,
            begun: now,
            until,
            targets: None,
            has_committed: false,
            last_stage: Stage::Commit,
            last_chunk: None,
            size: file.size,
            last_written: gap::last_written_chunk(file),
        }
    }

    /// A flush without a commit, to free space in the write buffer.
    #[must_use]
    pub fn only_send(file: &File, now: Duration) -> Self {
        Self { last_stage: Stage::Send, ..Self::new(file, false, now) }
    }

    /// A flush that sends and syncs.
    pub(super) fn without_commit(file: &File, now: Duration) -> Self {
        Self { last_stage: Stage::Sync, ..Self::new(file, true, now) }
    }

    /// A durable flush of the chunks up to `last`.
    pub(crate) fn through(file: &File, last: ChunkIndex, now: Duration) -> Self {
        Self { last_chunk: Some(last), ..Self::new(file, true, now) }
    }

    /// Returns the operation with which other threads can send this flush's pieces.
    pub(crate) fn sender(&self) -> SendAhead {
        SendAhead { which: self.extents() }
    }

    fn extents(&self) -> Take {
        match self.last_chunk {
            _ if self.last_stage == Stage::Send => Take::ForSpace(self.last_write),
            Some(last) => Take::Through(last, self.last_write),
            None => Take::UpTo(self.last_write),
        }
    }

    fn covers(&self, index: ChunkIndex) -> bool {
        self.last_chunk.is_none_or(|last| index <= last) && Some(index) <= self.last_written
    }

    fn is_sent(&self, file: &File) -> bool {
        match self.last_chunk {
            Some(last) => file.buffer.is_clean_through(last, self.last_write),
            None => file.buffer.is_clean_up_to(self.last_write),
        }
    }

    /// Returns how many further threads could sync other chunks, each with a clone of this operation.
    #[must_use]
    pub fn helpers(&self, file: &File) -> usize {
        if !self.durable {
            return 0;
        }
        let awaits_sync = |target: &&FlushTarget| {
            target.lease_in(file).is_some_and(|lease| lease.synced < target.last_change && !lease.syncing)
        };
        self.targets().iter().filter(awaits_sync).count()
    }

    fn targets(&self) -> &[FlushTarget] {
        self.targets.as_deref().unwrap_or_default()
    }

    /// Sends the covered writes. Returns `Ready` once all are acknowledged.
    fn send(&self, file: &mut File, now: Duration) -> Progress {
        if self.is_sent(file) {
            return Progress::Ready;
        }
        match send::inline_step(file, self.last_write) {
            Progress::Ready => {}
            other => return other,
        }

        let which = self.extents();
        match send::next_step(file, which, IfReleasing::Wait, now) {
            Progress::Do(Action::Write(mut job)) => {
                gather::add_pieces(file, &mut job, which);
                // The last write of a chunk may carry its sync, which saves a round trip.
                job.sync = self.durable && gather::may_sync_with(file, &job, self.last_write);
                Progress::Do(Action::Write(job))
            }
            // A flush that only frees space skips some extents that may still grow, so it is done once nothing is in
            // flight.
            Progress::Ready if self.last_stage == Stage::Send && !file.buffer.is_sending() => Progress::Ready,
            // Other operations are sending the rest.
            Progress::Ready if !self.is_sent(file) => Progress::Wait(None),
            other => other,
        }
    }

    /// Syncs the chains. A flush that is not durable only checks that they still have the data.
    fn sync(&mut self, file: &mut File, now: Duration) -> Progress {
        // The targets are fixed once, or a program that keeps writing would never let the flush end.
        if self.targets.is_none() {
            let covered = file.leases.iter().filter(|(index, _)| self.covers(**index));
            let targets = covered.map(|(&index, lease)| FlushTarget {
                lease: LeaseKey { index, number: lease.number },
                last_change: lease.confirmed,
            });
            self.targets = Some(targets.collect());
        }

        let mut must_wait = false;
        let mut poll_at = None;
        for target in self.targets() {
            // The lease was synced when it was released; if it was lost, the loss is already recorded.
            let Some(lease) = target.lease_in(file) else { continue };
            // Shards and new ranges of a patch can be committed only once they are on disk. Even a flush that is not
            // durable syncs them, because a commit without them would leave gaps.
            let need = if self.durable || lease.code().is_some() || lease.awaits_sync() {
                Need::Disks { up_to: target.last_change }
            } else {
                // The call must report any loss that happened before it.
                Need::Intact { since: self.begun }
            };
            match sync::next_step(file, target.lease.index, need, now) {
                Progress::Ready => {}
                Progress::Do(action) => return Progress::Do(action),
                Progress::Wait(until) => {
                    must_wait = true;
                    poll_at = earliest(poll_at, until);
                }
            }
        }
        if must_wait { Progress::Wait(poll_at) } else { Progress::Ready }
    }

    /// Commits the targets. Returns `Ready` once the masters have them all.
    fn commit(&mut self, file: &mut File, now: Duration) -> Progress {
        let is_committed = |target: &FlushTarget| {
            target.lease_in(file).is_none_or(|lease| lease.committed >= target.last_change)
        };
        // A change of the length or time may involve no chunk, so the flush takes one commit step even if all targets
        // are committed already.
        if self.has_committed && self.targets().iter().all(is_committed) {
            return Progress::Ready;
        }

        // If the flush does not cover all chunks, it commits only its targets. Committing a later chunk would extend
        // the file over data that is not sent yet.
        let is_partial = self.last_chunk.is_some() || file.leases.keys().any(|index| !self.covers(*index));
        let mut progress = if is_partial {
            let chunks: Vec<ChunkIndex> = self.targets().iter().map(|target| target.lease.index).collect();
            commit::next_step(file, Some(&chunks), AfterCommit::KeepLeases, now)
        } else {
            commit::next_step(file, None, AfterCommit::KeepLeases, now)
        };
        // Without this, other clients could read zeros in place of a later write that is still in flight.
        if let Progress::Do(Action::Commit(job)) = &mut progress {
            gap::end_before_gap(file, job, self.size);
        }
        self.has_committed |= !matches!(progress, Progress::Wait(_));
        progress
    }

    /// Returns the next step of the first stage that is not complete.
    fn advance(&mut self, file: &mut File, now: Duration) -> Progress {
        match self.send(file, now) {
            Progress::Ready if self.last_stage != Stage::Send => {}
            other => return other,
        }
        // For `fsync` the sync precedes the commit. Otherwise a power cut could leave the new length without its data.
        match self.sync(file, now) {
            Progress::Ready if self.last_stage != Stage::Sync => {}
            other => return other,
        }
        self.commit(file, now)
    }
}

impl Operation for Flush {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        match self.advance(file, now) {
            Progress::Ready => Step::Done(Ok(())),
            Progress::Do(action) => Step::Do(action),
            Progress::Wait(_) if now >= self.until => {
                Step::Done(Err(gave_up("flush", file.options.patience)))
            }
            Progress::Wait(until) => Step::Wait(earliest(until, Some(self.until))),
        }
    }
}

/// Returns the error for an operation that has reached its time limit.
pub(crate) fn gave_up(what: &'static str, time_limit: Duration) -> ClientError {
    let after_ms = u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX);
    ClientError::GaveUp { what, after_ms, last: "see the log for the servers that did not answer".into() }
}
