//! Verifies a disk's copies piece by piece: first those that the leader asked for, then the scrub pass. The runtime
//! calls [`Keeper::step`] on a thread that may block on the disk, until no work remains.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mooseng_types::Part;

use crate::copy_events::{CopyEvent, CopyEvents};
use crate::engine::Now;
use crate::scrub::{Next, Progress, Scrub};
use crate::scrub_file;
use crate::store::{Checked, ChunkDisk, Store, StoreError, Verification};

/// Maximum number of queued verifications per disk; the leader resends those that are dropped.
const ORDERS_MAX: usize = 10_000;
/// Copies listed at once during a scrub pass.
const LISTED: usize = 1024;
/// The file on each disk that holds the scrub checkpoint.
const NOTE: &str = "scrub";

/// The scrubbers of all disks, in store order.
#[derive(Debug, Default)]
pub(crate) struct Keepers(Vec<Keeper>);

impl Keepers {
    /// Creates scrubbers that complete a pass per `period`, if set, resuming from their checkpoints.
    pub(crate) fn new(store: &Store, period: Option<Duration>) -> Self {
        let keeper =
            |(number, disk): (usize, &Arc<ChunkDisk>)| Keeper::new(number, Scrub::new(period, noted(disk)));
        Self(store.disks().iter().enumerate().map(keeper).collect())
    }

    pub(crate) fn get(&self, disk: usize) -> Option<&Keeper> {
        self.0.get(disk)
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Keeper> {
        self.0.iter()
    }
}

/// Reads the scrub checkpoint.
fn noted(disk: &ChunkDisk) -> Progress {
    let noted = if disk.failed() { None } else { disk.read_note(NOTE) };
    let progress = noted.map_or(Some(Progress::default()), |bytes| scrub_file::decode(&bytes));
    if progress.is_none() {
        tracing::warn!(disk = %disk.root().display(), "the note on the pass over the disk is damaged: a new pass begins");
    }
    progress.unwrap_or_default()
}

/// The scrubber of one disk.
#[derive(Debug)]
pub(crate) struct Keeper {
    disk: usize,
    state: Mutex<State>,
    /// Whether a thread is calling [`Keeper::step`] until no work remains.
    at_work: AtomicBool,
}

#[derive(Debug)]
struct State {
    /// Copies that the leader asked to verify.
    orders: BTreeSet<Part>,
    ordered: Option<Verification>,
    scrub: Scrub,
    scrubbed: Option<Verification>,
}

/// The work of one step, done without the lock.
enum Work {
    Ordered(Verification),
    Scrubbed(Verification),
    List(Option<Part>),
    Nothing,
}

/// The verification queue is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many copies wait to be verified")]
pub(crate) struct TooMany;

impl Keeper {
    fn new(disk: usize, scrub: Scrub) -> Self {
        let state = State { orders: BTreeSet::new(), ordered: None, scrub, scrubbed: None };
        Self { disk, state: Mutex::new(state), at_work: AtomicBool::new(false) }
    }

    /// Queues a copy on this disk for verification.
    pub(crate) fn order(&self, part: Part) -> Result<(), TooMany> {
        let mut state = self.lock();
        if state.ordered.as_ref().is_some_and(|at_work| at_work.part() == part) {
            return Ok(());
        }
        if state.orders.len() >= ORDERS_MAX {
            return Err(TooMany);
        }
        state.orders.insert(part);
        Ok(())
    }

    /// Reloads the checkpoint, because the disk may have been replaced.
    pub(crate) fn begin_anew(&self, disk: &ChunkDisk) {
        let progress = noted(disk);
        let mut state = self.lock();
        state.scrub = state.scrub.of_another(progress);
    }

    /// Returns the progress of the scrub pass.
    pub(crate) fn progress(&self) -> Progress {
        self.lock().scrub.progress()
    }

    /// Returns the scrub period in seconds; 0 if scrubbing is disabled.
    pub(crate) fn period_s(&self) -> u64 {
        self.lock().scrub.period().map_or(0, |period| period.as_secs())
    }

    /// Whether scrubbing is disabled.
    pub(crate) fn is_off(&self) -> bool {
        self.lock().scrub.is_off()
    }

    /// Applies a change to the scrub schedule.
    pub(crate) fn direct(&self, change: impl FnOnce(&mut Scrub)) {
        change(&mut self.lock().scrub);
    }

    /// Claims the right to call [`Self::step`] until [`Self::rest`]. Returns `false` if it is already taken.
    pub(crate) fn begin(&self) -> bool {
        !self.at_work.swap(true, Ordering::AcqRel)
    }

    /// Releases the claim made by [`Self::begin`].
    pub(crate) fn rest(&self) {
        self.at_work.store(false, Ordering::Release);
    }

    /// Does one piece of work. Returns whether more may be ready.
    pub(crate) fn step(&self, store: &Store, events: &CopyEvents, now: Now) -> bool {
        if store.disks().get(self.disk).is_none_or(|disk| disk.failed()) {
            return false;
        }
        let more = match self.next(store, events, now) {
            Work::Nothing => false,
            Work::List(after) => {
                let (parts, left) = store.copies_after(self.disk, after, LISTED);
                self.lock().scrub.listed(now, parts, left);
                true
            }
            Work::Ordered(verification) => {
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
        let mut state = self.lock();
        if let Some(going) = state.ordered.take() {
            return Work::Ordered(going);
        }
        while let Some(part) = state.orders.pop_first() {
            match store.find(part) {
                Some(chunk) => return Work::Ordered(Verification::new(chunk)),
                None => events.note(part, CopyEvent::Lost),
            }
        }
        loop {
            match state.scrub.next(now) {
                Next::Wait => return Work::Nothing,
                Next::List(after) => return Work::List(after),
                Next::Read(part) => {
                    if let Some(going) = state.scrubbed.take().filter(|going| going.part() == part) {
                        return Work::Scrubbed(going);
                    }
                    match store.find(part) {
                        Some(chunk) => return Work::Scrubbed(Verification::new(chunk)),
                        None => state.scrub.read(now, part, false),
                    }
                }
            }
        }
    }

    fn verify(&self, events: &CopyEvents, mut verification: Verification) {
        match verification.step() {
            Ok(Checked::Going) => self.lock().ordered = Some(verification),
            Ok(checked) => verification.tell(checked),
            Err(error) => {
                tracing::warn!(%error, "copy not verified");
                // The leader may not know about a copy that was lost earlier.
                if matches!(error, StoreError::NotFound { .. } | StoreError::Broken { .. }) {
                    events.note(verification.part(), CopyEvent::Lost);
                }
            }
        }
    }

    fn scrub(&self, now: Now, mut verification: Verification) {
        let part = verification.part();
        let damaged = match verification.step() {
            Ok(Checked::Going) => {
                self.lock().scrubbed = Some(verification);
                return;
            }
            Ok(checked) => {
                // The leader compares shards by their sketches.
                if !part.is_whole() {
                    verification.tell(checked);
                }
                false
            }
            Err(error) => {
                tracing::warn!(%error, "copy not read in the pass over the disk");
                matches!(error, StoreError::Broken { .. })
            }
        };
        self.lock().scrub.read(now, part, damaged);
    }

    /// Writes the scrub checkpoint if one is due.
    pub(crate) fn save(&self, store: &Store, now: Duration, stopping: bool) {
        let Some(disk) = store.disks().get(self.disk).filter(|disk| !disk.failed()) else { return };
        let due = self.lock().scrub.save_due(now, stopping);
        if let Some(progress) = due {
            disk.write_note(NOTE, &scrub_file::encode(&progress));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
