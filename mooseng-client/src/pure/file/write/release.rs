//! Releases one or all write leases. Their data is sent, synced if `fsync` syncs to disk (a later `fsync` could not
//! reach the copies), and committed. Pure.

use std::time::Duration;

use mooseng_protocol::limits::INDEXES_MAX;
use mooseng_types::ChunkIndex;

use super::append;
use super::buffer::Take;
use super::flush::gave_up;
use super::lease::{Copies, Phase};
use super::steps::acquire::{self, IfReleasing};
use super::steps::commit::{self, AfterCommit};
use super::steps::sync::{self, Need};
use super::steps::{Progress, earliest, send};
use crate::pure::file::{Action, File, LeaseKey, Operation, ReleaseJob, Step, WriteLease};

/// How long a recall waits for the append that has asked for the lease.
const APPEND_GRACE: Duration = Duration::from_secs(1);

/// An operation that releases leases.
#[derive(Debug)]
pub struct LeaseRelease {
    leases: Vec<LeaseKey>,
    /// The number of the last write that must be sent before the release.
    mark: u64,
    until: Duration,
    /// The masters record a lease that this client does not hold.
    unknown: bool,
}

impl LeaseRelease {
    /// Releases all held leases, or with `only` that of one chunk. No new work starts under them. A lease still being
    /// requested is skipped: waiting for it could keep another lease from the client that holds it.
    pub fn new(file: &mut File, only: Option<ChunkIndex>, now: Duration) -> Self {
        let mut leases = Vec::new();
        for (index, lease) in &mut file.leases {
            if only.is_none_or(|only| only == *index) && lease.is_releasable() {
                lease.closing = true;
                leases.push(LeaseKey { index: *index, number: lease.number });
            }
        }
        Self { leases, mark: file.buffer.last_write(), until: now + file.options.patience, unknown: false }
    }

    /// Releases a recalled lease. Returns `None` while the lease is being requested: the recall is for the previous
    /// lease or must wait, because a lease released unused would bounce between clients forever. A lease that is not
    /// held is released anyway, and not requested meanwhile.
    pub fn recalled(file: &mut File, index: ChunkIndex, now: Duration) -> Option<Self> {
        let unknown = file.has_no_lease(index);
        if !unknown && append::awaits_rest(file, now) {
            return None;
        }
        // Across regions, the next recall always arrives while the copies are being prepared. It must wait then, or the
        // lease would be released unused every time.
        let phase = file.lease_of(index).phase;
        if phase == Phase::Granting || (file.timers.is_wan() && phase == Phase::Preparing { running: true }) {
            return None;
        }
        // The masters treat a lease that ends without a commit as a failed write, and reconcile its copies. An unused
        // lease is therefore kept briefly for the append that has asked for it.
        let lease = file.lease_of(index);
        let is_awaited = lease.appending_since.is_some_and(|since| now < since + APPEND_GRACE);
        let is_unused = lease.confirmed == 0 && lease.failures.since.is_none();
        if is_awaited && is_unused && !file.buffer.holds_of_chunk(index, u64::MAX) {
            return None;
        }
        Some(Self { unknown, ..Self::new(file, Some(index), now) })
    }

    /// Sends and syncs the data of one lease until nothing is in flight under it.
    fn finish(&self, file: &mut File, key: LeaseKey, now: Duration) -> Progress {
        if self.unknown {
            // Nothing was sent under it. Unsent data waits for the next lease; requesting one here could deadlock.
            return Progress::Ready;
        }
        if file.buffer.holds_of_chunk(key.index, self.mark) {
            match send::next_step(file, Take::OfChunk(key.index, self.mark), IfReleasing::Proceed, now) {
                Progress::Ready if file.buffer.holds_of_chunk(key.index, self.mark) => {
                    return Progress::Wait(None);
                }
                Progress::Ready => {}
                other => return other,
            }
        }
        let Some(lease) = file.lease(key) else { return Progress::Ready };
        if lease.requests_in_flight > 0 || matches!(lease.phase, Phase::Granting) {
            return Progress::Wait(None);
        }
        if lease.grant.is_none() {
            // The lease was never granted, or is lost.
            file.end_lease(key);
            file.wakeup = true;
            return Progress::Ready;
        }
        let need = Need::Disks { up_to: lease.confirmed };
        let synced =
            if file.options.durable { sync::next_step(file, key.index, need, now) } else { Progress::Ready };
        match synced {
            Progress::Ready => Self::reconcile_copies(file, key, now),
            other => other,
        }
    }

    /// If copies may differ, commits the valid data and then renews the lease, so that it ends with a version that has
    /// no commit. The masters treat that as a failed write, and reconcile the copies.
    fn reconcile_copies(file: &mut File, key: LeaseKey, now: Duration) -> Progress {
        let Some(lease) = file.lease(key).filter(|lease| lease.copies != Copies::Identical) else {
            return Progress::Ready;
        };
        if lease.copies == Copies::Diverged {
            match commit::next_step(file, Some(&[key.index]), AfterCommit::KeepLeases, now) {
                Progress::Ready => {}
                other => return other,
            }
            let Some(lease) = file.lease(key) else { return Progress::Ready };
            lease.copies = Copies::Ending;
            lease.phase = Phase::Wanted;
        }
        acquire::next_step(file, key.index, IfReleasing::Proceed, now)
    }

    /// Whether a lease only remains to be committed and released.
    fn is_finished(&self, file: &mut File, key: LeaseKey) -> bool {
        let has_unacknowledged_data = file.buffer.holds_of_chunk(key.index, self.mark);
        let durable = file.options.durable;
        let finished = |lease: &WriteLease| {
            let idle = lease.requests_in_flight == 0 && lease.phase != Phase::Granting;
            let is_done = !(durable && lease.is_unsynced()) && lease.copies == Copies::Identical;
            idle && !has_unacknowledged_data && lease.grant.is_some() && is_done
        };
        self.unknown || file.lease(key).is_some_and(|lease| finished(lease))
    }

    /// Commits the data of these leases and releases them.
    fn release(&self, file: &mut File, mut leases: Vec<LeaseKey>, now: Duration) -> Progress {
        if self.unknown {
            // Do not wait for a change in flight: it may be waiting for this release.
            return Progress::Do(Action::ReleaseLeases(ReleaseJob { leases, held: false }));
        }
        let indexes: Vec<ChunkIndex> = leases.iter().map(|key| key.index).collect();
        match commit::next_step(file, Some(&indexes), AfterCommit::ReleaseLeases, now) {
            Progress::Ready => {
                // Prevents a second release of the same leases.
                file.changing = true;
                file.releasing = true;
                leases.truncate(INDEXES_MAX);
                Progress::Do(Action::ReleaseLeases(ReleaseJob { leases, held: true }))
            }
            other => other,
        }
    }

    /// Releases finished leases first, so that a slow or re-requested lease does not keep others from the client that
    /// may be blocking it.
    fn step(&mut self, file: &mut File, now: Duration) -> Progress {
        loop {
            self.leases.retain(|key| file.lease(*key).is_some());
            let (finished, open): (Vec<_>, Vec<_>) =
                self.leases.iter().partition(|key| self.is_finished(file, **key));
            let mut wait = None;
            if !finished.is_empty() {
                match self.release(file, finished, now) {
                    Progress::Wait(until) => wait = until,
                    other => return other,
                }
            } else if open.is_empty() {
                return Progress::Ready;
            }
            let mut has_progressed = false;
            for key in open {
                match self.finish(file, key, now) {
                    Progress::Ready => has_progressed = true,
                    Progress::Do(action) => return Progress::Do(action),
                    Progress::Wait(until) => wait = earliest(wait, until),
                }
            }
            if !has_progressed {
                return Progress::Wait(wait);
            }
        }
    }
}

impl Operation for LeaseRelease {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        match self.step(file, now) {
            Progress::Ready => Step::Done(Ok(())),
            Progress::Do(action) => Step::Do(action),
            Progress::Wait(_) if now >= self.until => {
                Step::Done(Err(gave_up("release a write lease", file.options.patience)))
            }
            Progress::Wait(until) => Step::Wait(earliest(until, Some(self.until))),
        }
    }

    fn abandon(&mut self, file: &mut File) {
        file.wakeup |= !self.leases.is_empty();
        for key in &self.leases {
            if let Some(lease) = file.lease(*key) {
                lease.closing = false;
            }
        }
    }
}
