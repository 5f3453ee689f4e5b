//! Verifies a disk's copies piece by piece: first those that the leader asked for, then the scrub pass. The runtime
//! calls [`Scrubber::step`] on a thread that may block on the disk, until no work remains.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mooseng_types::ReplicaId;
use parking_lot::Mutex;

use crate::copy_events::{CopyEvent, CopyEvents};
use crate::per_disk::PerDisk;
use crate::scrub::checkpoint;
use crate::scrub::schedule::{Progress, ScrubSchedule, ScrubStep};
use crate::store::{ChunkDisk, Store, StoreError, Verification, VerifyStatus};
use crate::time::Now;

/// Maximum number of queued verifications per disk; the leader resends those that are dropped.
const REQUESTED_MAX: usize = 10_000;
/// Copies listed at once during a scrub pass.
const LIST_BATCH: usize = 1024;
/// The file on each disk that holds the scrub checkpoint.
const CHECKPOINT_FILE: &str = "scrub";

/// The scrubbers of all disks, in store order.
#[derive(Debug, Default)]
pub(crate) struct Scrubbers(PerDisk<Scrubber>);

impl Scrubbers {
    /// Creates scrubbers that complete a pass per `period`, if set, resuming from their checkpoints.
    pub(crate) fn new(store: &Store, period: Option<Duration>) -> Self {
        let scrubber = |(number, disk): (usize, &Arc<ChunkDisk>)| {
            Scrubber::new(number, ScrubSchedule::new(period, load_checkpoint(disk)))
        };
        Self(store.disks().iter().enumerate().map(scrubber).collect())
    }

    /// Appends the scrubber of a new disk.
    pub(crate) fn append(&self, period: Option<Duration>) {
        self.0.push(Scrubber::new(self.0.len(), ScrubSchedule::new(period, Progress::default())));
    }

    pub(crate) fn get(&self, disk: usize) -> Option<&Scrubber> {
        self.0.get(disk)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Scrubber> {
        self.0.iter()
    }
}

/// Reads the scrub checkpoint.
fn load_checkpoint(disk: &ChunkDisk) -> Progress {
    let bytes = if disk.failed() { None } else { disk.read_small_file(CHECKPOINT_FILE) };
    // A disk without a checkpoint begins with no progress. `None` remains only for a damaged one.
    let progress = bytes.map_or(Some(Progress::default()), |bytes| checkpoint::decode(&bytes));
    if progress.is_none() {
        tracing::warn!(disk = %disk.root().display(), "the scrub checkpoint is damaged; starting a new pass");
    }
    progress.unwrap_or_default()
}

/// The scrubber of one disk.
#[derive(Debug)]
pub(crate) struct Scrubber {
    disk: usize,
    state: Mutex<State>,
    /// Whether a thread is calling [`Scrubber::step`] until no work remains.
    running: AtomicBool,
}

#[derive(Debug)]
struct State {
    /// Copies that the leader asked to verify.
    requested: BTreeSet<ReplicaId>,
    /// The requested copy that is partly verified. A step takes it out while it reads.
    verifying: Option<Verification>,
    scrub: ScrubSchedule,
    /// The same for the current copy of the scrub pass.
    scrubbed: Option<Verification>,
}

/// The work of one step, done without the lock.
enum Work {
    Requested(Verification),
    Scrubbed(Verification),
    List(Option<ReplicaId>),
    Nothing,
}

/// The verification queue is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the disk's verification queue is full")]
pub(crate) struct QueueFull;

impl Scrubber {
    fn new(disk: usize, scrub: ScrubSchedule) -> Self {
        let state = State { requested: BTreeSet::new(), verifying: None, scrub, scrubbed: None };
        Self { disk, state: Mutex::new(state), running: AtomicBool::new(false) }
    }

    /// Queues a copy on this disk for verification.
    pub(crate) fn enqueue(&self, replica: ReplicaId) -> Result<(), QueueFull> {
        let mut state = self.state.lock();
        if state.verifying.as_ref().is_some_and(|running| running.replica() == replica) {
            return Ok(());
        }
        if state.requested.len() >= REQUESTED_MAX {
            return Err(QueueFull);
        }
        state.requested.insert(replica);
        Ok(())
    }

    /// Drops the verifications in progress, which hold files open.
    pub(crate) fn close_files(&self) {
        let mut state = self.state.lock();
        state.verifying = None;
        state.scrubbed = None;
    }

    /// Reloads the checkpoint, because the disk may have been replaced.
    pub(crate) fn reload_checkpoint(&self, disk: &ChunkDisk) {
        let progress = load_checkpoint(disk);
        let mut state = self.state.lock();
        state.scrub = state.scrub.with_progress(progress);
    }

    /// Returns the progress of the scrub pass.
    pub(crate) fn progress(&self) -> Progress {
        self.state.lock().scrub.progress()
    }

    /// Returns the scrub period in seconds; 0 if scrubbing is disabled.
    pub(crate) fn period_s(&self) -> u64 {
        self.state.lock().scrub.period().map_or(0, |period| period.as_secs())
    }

    /// Whether scrubbing is disabled.
    pub(crate) fn is_disabled(&self) -> bool {
        self.state.lock().scrub.is_disabled()
    }

    /// Applies a change to the scrub schedule.
    pub(crate) fn update_schedule(&self, change: impl FnOnce(&mut ScrubSchedule)) {
        change(&mut self.state.lock().scrub);
    }

    /// Claims the right to call [`Self::step`] until [`Self::release`]. Returns `false` if it is already taken.
    pub(crate) fn try_claim(&self) -> bool {
        !self.running.swap(true, Ordering::AcqRel)
    }

    /// Releases the claim made by [`Self::try_claim`].
    pub(crate) fn release(&self) {
        self.running.store(false, Ordering::Release);
    }

    /// Does one piece of work. Returns whether more may be ready.
    pub(crate) fn step(&self, store: &Store, events: &CopyEvents, now: Now) -> bool {
        if store.disks().get(self.disk).is_none_or(|disk| disk.failed()) {
            return false;
        }
        let more = match self.next(store, events, now) {
            Work::Nothing => false,
            Work::List(after) => {
                let (replicas, remaining) = store.copies_after(self.disk, after, LIST_BATCH);
                let scrub = &mut self.state.lock().scrub;
                // A pass that was started meanwhile must not skip the earlier copies.
                if scrub.progress().position == after {
                    scrub.listed(now, replicas, remaining);
                }
                true
            }
            Work::Requested(verification) => {
                self.verify(events, verification);
                true
            }
            Work::Scrubbed(verification) => {
                self.scrub(now, verification);
                true
            }
        };
        self.save(store, now.mono, false);
        more
    }

    fn next(&self, store: &Store, events: &CopyEvents, now: Now) -> Work {
        let mut state = self.state.lock();
        if let Some(current) = state.verifying.take() {
            return Work::Requested(current);
        }
        while let Some(replica) = state.requested.pop_first() {
            match store.find(replica) {
                Some(chunk) => return Work::Requested(Verification::new(chunk)),
                None => events.record(replica, CopyEvent::Lost),
            }
        }
        loop {
            match state.scrub.next(now) {
                ScrubStep::Wait => return Work::Nothing,
                ScrubStep::List(after) => return Work::List(after),
                ScrubStep::Read(replica) => {
                    if let Some(current) =
                        state.scrubbed.take().filter(|current| current.replica() == replica)
                    {
                        return Work::Scrubbed(current);
                    }
                    match store.find(replica) {
                        Some(chunk) => return Work::Scrubbed(Verification::new(chunk)),
                        None => state.scrub.read(now, replica, false),
                    }
                }
            }
        }
    }

    fn verify(&self, events: &CopyEvents, mut verification: Verification) {
        match verification.step() {
            Ok(VerifyStatus::InProgress) => self.state.lock().verifying = Some(verification),
            Ok(status) => verification.report(status),
            Err(error) => {
                tracing::warn!(%error, "failed to verify a copy");
                // The copy may have been lost earlier, without the leader knowing.
                if matches!(error, StoreError::NotFound { .. } | StoreError::Broken { .. }) {
                    events.record(verification.replica(), CopyEvent::Lost);
                }
            }
        }
    }

    fn scrub(&self, now: Now, mut verification: Verification) {
        let replica = verification.replica();
        let before = verification.verified_bytes();
        let status = verification.step();
        self.state.lock().scrub.piece_read(now, verification.verified_bytes().saturating_sub(before));
        let damaged = match status {
            Ok(VerifyStatus::InProgress) => {
                self.state.lock().scrubbed = Some(verification);
                return;
            }
            Ok(status) => {
                // A verified shard is reported with its sketch, a digest by which the leader checks that the shards of
                // a chunk are consistent.
                if !replica.is_full_copy() {
                    verification.report(status);
                }
                false
            }
            Err(error) => {
                tracing::warn!(%error, "failed to scrub a copy; continuing with the next one");
                matches!(error, StoreError::Broken { .. })
            }
        };
        self.state.lock().scrub.read(now, replica, damaged);
    }

    /// Writes the scrub checkpoint if one is due.
    pub(crate) fn save(&self, store: &Store, now: Duration, stopping: bool) {
        let Some(disk) = store.disks().get(self.disk).filter(|disk| !disk.failed()) else { return };
        let due = self.state.lock().scrub.save_due(now, stopping);
        if let Some(progress) = due {
            disk.write_small_file(CHECKPOINT_FILE, &checkpoint::encode(&progress));
        }
    }
}
