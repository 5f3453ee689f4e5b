//! Syncs the copies of a chunk, or makes them adopt the version of its lease. Pure.

use std::time::Duration;

use mooseng_types::ChunkIndex;

use super::Progress;
use super::acquire::{self, IfReleasing};
use crate::pure::file::write::lease::WriteLease;
use crate::pure::file::{Action, File, LeaseKey, SyncJob};

/// A requirement on the copies of a lease.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need {
    /// They have the lease's version.
    Version,
    /// At this time or later, the copies with that version had all earlier acknowledged, unsynced data.
    Intact { since: Duration },
    /// The changes up to this number are on disk.
    Disks { up_to: u64 },
}

impl Need {
    fn is_met(self, lease: &WriteLease) -> bool {
        match self {
            Self::Version => lease.is_adopted(),
            Self::Intact { since } => {
                !lease.is_unsynced() || (lease.is_adopted() && lease.intact_at >= since)
            }
            Self::Disks { up_to } => lease.synced >= up_to.min(lease.confirmed),
        }
    }
}

/// Makes the copies of a chunk meet `need`. Returns `Ready` once they do.
pub(crate) fn next_step(file: &mut File, index: ChunkIndex, need: Need, now: Duration) -> Progress {
    let Some(lease) = file.leases.get_mut(&index) else { return Progress::Ready };
    if need.is_met(lease) {
        return Progress::Ready;
    }
    if lease.syncing {
        return Progress::Wait(None);
    }

    // After a fault, the chain may need a new grant first.
    match acquire::next_step(file, index, IfReleasing::Proceed, now) {
        Progress::Ready => {}
        other => return other,
    }
    let Some(lease) = file.leases.get_mut(&index) else { return Progress::Ready };
    // The step above may have found the lease lost, which leaves nothing to sync.
    if need.is_met(lease) {
        return Progress::Ready;
    }
    let Some(grant) = lease.grant.clone() else { return Progress::Wait(None) };

    lease.syncing = true;
    lease.requests_in_flight += 1;
    let job = SyncJob {
        lease: LeaseKey { index, number: lease.number },
        grant,
        continues: lease.is_unsynced(),
        exists: lease.confirmed > 0,
        durable: matches!(need, Need::Disks { .. }),
        // A write that is acknowledged later may reach the copies after the sync, and must not count as synced.
        covers: lease.confirmed,
        written: lease.patch.as_ref().map(|patch| patch.confirmed().clone()).unwrap_or_default(),
        begun: now,
    };
    if job.durable && lease.is_adopted() {
        Progress::Do(Action::Sync(job))
    } else {
        Progress::Do(Action::Adopt(job))
    }
}
