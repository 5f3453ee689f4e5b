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
use crate::pure::file::{Action, File, Operation, Step, WriteLease};

/// The background operation that sends full pieces until none is left.
#[derive(Debug, Clone, Copy)]
pub struct SendFull;

impl Operation for SendFull {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        SendAhead(Take::Full).next(file, now)
    }
}

/// A background operation that sends pieces of one kind until none is left.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendAhead(Take);

impl SendAhead {
    /// Sends full pieces.
    pub(crate) const FULL: Self = Self(Take::Full);

    /// Whether this operation sends only full pieces.
    pub(crate) fn is_stream(self) -> bool {
        self.0 == Take::Full
    }

    /// Whether a piece waits that this operation could send.
    pub(crate) fn has_work(self, file: &File) -> bool {
        file.has_servers() && !file.buffer.waiting_chunks(self.0).is_empty()
    }
}

impl Operation for SendAhead {
    type Output = ();

    /// Completes instead of waiting for other operations or a backoff; a flush does the rest.
    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        if let Progress::Do(action) = commit::complete_encoded_chunk(file, now) {
            return Step::Do(action);
        }
        if let Some(action) = acquire::step_ahead(file, self.0, now) {
            return Step::Do(action);
        }
        match send::next_step(file, self.0, IfReleasing::Wait, now) {
            Progress::Do(Action::Write(mut job)) => {
                gather::add_pieces(file, &mut job, self.0);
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
    mark: u64,
    durable: bool,
    begun: Duration,
    until: Duration,
    /// What to sync and commit; determined once everything is sent.
    targets: Option<Vec<(ChunkIndex, u64, u64)>>,
    has_committed: bool,
    only_send: bool,
    commits: bool,
    /// Chunks after this one are skipped.
    last: Option<ChunkIndex>,
    /// The length of the file when the flush began.
    size: u64,
    /// Chunks after this one hold only later writes.
    last_written: Option<ChunkIndex>,
}

impl Flush {
    /// A flush of what `file` holds now.
    #[must_use]
    pub fn new(file: &File, durable: bool, now: Duration) -> Self {
        let durable = durable && file.options.durable;
        let until = now + file.options.patience;
        Self {
            mark: file.buffer.last_write(),
            durable,
            begun: now,
            until,
            targets: None,
            has_committed: false,
            only_send: false,
            commits: true,
            last: None,
            size: file.size,
            last_written: gap::last_written_chunk(file),
        }
    }

    /// A flush without a commit, to free space in the write buffer.
    #[must_use]
    pub fn only_send(file: &File, now: Duration) -> Self {
        Self { only_send: true, ..Self::new(file, false, now) }
    }

    /// A flush that sends and syncs.
    pub(super) fn without_commit(file: &File, now: Duration) -> Self {
        Self { commits: false, ..Self::new(file, true, now) }
    }

    /// A durable flush of the chunks up to `last`.
    pub(crate) fn through(file: &File, last: ChunkIndex, now: Duration) -> Self {
        Self { last: Some(last), ..Self::new(file, true, now) }
    }

    /// Returns the operation with which other threads can send this flush's pieces.
    pub(crate) fn sender(&self) -> SendAhead {
        SendAhead(self.extents())
    }

    fn extents(&self) -> Take {
        match self.last {
            _ if self.only_send => Take::ForSpace(self.mark),
            Some(last) => Take::Through(last, self.mark),
            None => Take::UpTo(self.mark),
        }
    }

    fn covers(&self, index: ChunkIndex) -> bool {
        self.last.is_none_or(|last| index <= last) && Some(index) <= self.last_written
    }

    fn is_sent(&self, file: &File) -> bool {
        match self.last {
            Some(last) => file.buffer.is_clean_through(last, self.mark),
            None => file.buffer.is_clean_up_to(self.mark),
        }
    }

    /// Returns how many further threads could sync other chunks, each with a clone of this operation.
    #[must_use]
    pub fn helpers(&self, file: &File) -> usize {
        let Some(targets) = self.targets.as_ref().filter(|_| self.durable) else { return 0 };
        let open = |(index, number, target): &&(ChunkIndex, u64, u64)| {
            file.leases
                .get(index)
                .is_some_and(|lease| lease.number == *number && lease.synced < *target && !lease.syncing)
        };
        targets.iter().filter(open).count()
    }

    fn send(&self, file: &mut File, now: Duration) -> Progress {
        if self.is_sent(file) {
            return Progress::Ready;
        }
        match send::inline_step(file, self.mark) {
            Progress::Ready => {}
            other => return other,
        }
        let which = self.extents();
        match send::next_step(file, which, IfReleasing::Wait, now) {
            Progress::Do(Action::Write(mut job)) => {
                gather::add_pieces(file, &mut job, which);
                job.sync = self.durable && gather::may_sync_with(file, &job, self.mark);
                Progress::Do(Action::Write(job))
            }
            // The remaining extents may still grow.
            Progress::Ready if self.only_send && !file.buffer.is_sending() => Progress::Ready,
            // Other operations are sending the rest.
            Progress::Ready if !self.is_sent(file) => Progress::Wait(None),
            other => other,
        }
    }

    fn sync(&mut self, file: &mut File, now: Duration) -> Progress {
        if self.targets.is_none() {
            let target = |(index, lease): (&ChunkIndex, &WriteLease)| (*index, lease.number, lease.confirmed);
            self.targets =
                Some(file.leases.iter().filter(|(index, _)| self.covers(**index)).map(target).collect());
        }
        let targets = self.targets.as_deref().unwrap_or_default();
        let mut wait = None;
        let mut waiting = false;
        for (index, number, target) in targets {
            if file.leases.get(index).is_none_or(|lease| lease.number != *number) {
                // The lease was synced when it was released; if it was lost, the loss is already recorded.
                continue;
            }
            // Shards and new ranges of a patch are committed only from disk. A commit of some would leave gaps.
            let needs_disks = |lease: &WriteLease| lease.code().is_some() || lease.awaits_sync();
            let need = match self.durable || file.leases.get(index).is_some_and(needs_disks) {
                true => Need::Disks { up_to: *target },
                // The call must report any loss that happened before it.
                false => Need::Intact { since: self.begun },
            };
            match sync::next_step(file, *index, need, now) {
                Progress::Ready => {}
                Progress::Do(action) => return Progress::Do(action),
                Progress::Wait(until) => {
                    waiting = true;
                    wait = earliest(wait, until);
                }
            }
        }
        if waiting { Progress::Wait(wait) } else { Progress::Ready }
    }

    fn commit(&mut self, file: &mut File, now: Duration) -> Progress {
        let targets = self.targets.as_deref().unwrap_or_default();
        let known = targets.iter().all(|(index, number, target)| {
            file.leases.get(index).is_none_or(|lease| lease.number != *number || lease.committed >= *target)
        });
        // One more commit step covers length and time changes that involve no chunk.
        if known && self.has_committed {
            return Progress::Ready;
        }
        // A later chunk would extend the file over those that are not sent yet.
        let is_partial = self.last.is_some() || file.leases.keys().any(|index| !self.covers(*index));
        let mut progress = if is_partial {
            let chunks: Vec<ChunkIndex> = targets.iter().map(|(index, ..)| *index).collect();
            commit::next_step(file, Some(&chunks), AfterCommit::KeepLeases, now)
        } else {
            commit::next_step(file, None, AfterCommit::KeepLeases, now)
        };
        if let Progress::Do(Action::Commit(job)) = &mut progress {
            gap::end_before_gap(file, job, self.size);
        }
        self.has_committed |= !matches!(progress, Progress::Wait(_));
        progress
    }
}

impl Operation for Flush {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        let progress = match self.send(file, now) {
            Progress::Ready if self.only_send => Progress::Ready,
            Progress::Ready => match self.sync(file, now) {
                Progress::Ready if self.commits => self.commit(file, now),
                other => other,
            },
            other => other,
        };
        match progress {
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
