//! Flushing of dirty data, in the background and for `close(2)` and `fsync(2)`. Pure.

use std::time::Duration;

use mooseng_types::ChunkIndex;

use super::buffer::Take;
use super::steps::{Brought, Need, sooner};
use super::{File, Lease, Operation, Step};
use crate::ClientError;

/// The background operation that sends full pieces until none is left.
#[derive(Debug, Clone, Copy)]
pub struct SendFull;

impl Operation for SendFull {
    type Output = ();

    /// Completes instead of waiting for other operations or a backoff; a flush does the rest.
    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        if let Brought::Do(action) = file.end_complete_parts(now) {
            return Step::Do(action);
        }
        match file.send_step(Take::Full, false, now) {
            Brought::Do(action) => Step::Do(action),
            Brought::Ready | Brought::Wait(_) => Step::Done(Ok(())),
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
    told_masters: bool,
    only_send: bool,
    /// Chunks after this one are skipped.
    last: Option<ChunkIndex>,
}

impl Flush {
    /// A flush of what `file` holds now.
    #[must_use]
    pub fn new(file: &File, durable: bool, now: Duration) -> Self {
        let durable = durable && file.rules.durable;
        let until = now + file.rules.patience;
        Self {
            mark: file.buffer.last_write(),
            durable,
            begun: now,
            until,
            targets: None,
            told_masters: false,
            only_send: false,
            last: None,
        }
    }

    /// A flush without a commit, to free space in the write buffer.
    #[must_use]
    pub fn only_send(file: &File, now: Duration) -> Self {
        Self { only_send: true, ..Self::new(file, false, now) }
    }

    /// A durable flush of the chunks up to `last`.
    pub(super) fn through(file: &File, last: ChunkIndex, now: Duration) -> Self {
        Self { last: Some(last), ..Self::new(file, true, now) }
    }

    fn covers(&self, index: ChunkIndex) -> bool {
        self.last.is_none_or(|last| index <= last)
    }

    fn is_sent(&self, file: &File) -> bool {
        self.last.map_or_else(
            || file.buffer.is_clean_up_to(self.mark),
            |last| file.buffer.is_clean_through(last, self.mark),
        )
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

    fn send(&self, file: &mut File, now: Duration) -> Brought {
        if self.is_sent(file) {
            return Brought::Ready;
        }
        match file.inline_step(self.mark) {
            Brought::Ready => {}
            other => return other,
        }
        let which = match self.last {
            _ if self.only_send => Take::ForRoom(self.mark),
            Some(last) => Take::Through(last, self.mark),
            None => Take::UpTo(self.mark),
        };
        match file.send_step(which, false, now) {
            // The remaining extents may still grow.
            Brought::Ready if self.only_send && !file.buffer.is_sending() => Brought::Ready,
            // Other operations are sending the rest.
            Brought::Ready if !self.is_sent(file) => Brought::Wait(None),
            other => other,
        }
    }

    fn sync(&mut self, file: &mut File, now: Duration) -> Brought {
        if self.targets.is_none() {
            let target = |(index, lease): (&ChunkIndex, &Lease)| (*index, lease.number, lease.confirmed);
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
            let is_in_parts = file.leases.get(index).is_some_and(|lease| lease.code().is_some());
            let need = match self.durable || is_in_parts {
                true => Need::Disks { up_to: *target },
                // The call must report any loss that happened before it.
                false => Need::Whole { since: self.begun },
            };
            match file.sync_step(*index, need, now) {
                Brought::Ready => {}
                Brought::Do(action) => return Brought::Do(action),
                Brought::Wait(until) => {
                    waiting = true;
                    wait = sooner(wait, until);
                }
            }
        }
        if waiting { Brought::Wait(wait) } else { Brought::Ready }
    }

    fn commit(&mut self, file: &mut File, now: Duration) -> Brought {
        let targets = self.targets.as_deref().unwrap_or_default();
        let known = targets.iter().all(|(index, number, target)| {
            file.leases.get(index).is_none_or(|lease| lease.number != *number || lease.committed >= *target)
        });
        // One more commit step covers length and time changes that involve no chunk.
        if known && self.told_masters {
            return Brought::Ready;
        }
        let scope: Option<Vec<ChunkIndex>> =
            self.last.map(|_| targets.iter().map(|(index, ..)| *index).collect());
        let brought = file.commit_step(scope.as_deref(), false, now);
        self.told_masters |= !matches!(brought, Brought::Wait(_));
        brought
    }
}

impl Operation for Flush {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        let brought = match self.send(file, now) {
            Brought::Ready if self.only_send => Brought::Ready,
            Brought::Ready => match self.sync(file, now) {
                Brought::Ready => self.commit(file, now),
                other => other,
            },
            other => other,
        };
        match brought {
            Brought::Ready => Step::Done(Ok(())),
            Brought::Do(action) => Step::Do(action),
            Brought::Wait(_) if now >= self.until => Step::Done(Err(gave_up("flush", file.rules.patience))),
            Brought::Wait(until) => Step::Wait(sooner(until, Some(self.until))),
        }
    }
}

/// Returns the error for an operation that has reached its time limit.
pub(super) fn gave_up(what: &'static str, patience: Duration) -> ClientError {
    let after_ms = u64::try_from(patience.as_millis()).unwrap_or(u64::MAX);
    ClientError::GaveUp { what, after_ms, last: "see the log for the servers that did not answer".into() }
}
