//! Handles admin requests for individual disks: list, set read-only, drain, remove and enable. The masters receive the
//! same disk status messages.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_env::SystemEntropy;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;

use crate::disk_set::DiskSet;
use crate::scrub::scrubber::{Scrubber, Scrubbers};
use crate::store::{ChunkDisk, DiskState, Store};

/// A disk admin request.
#[derive(Debug)]
pub(crate) enum DiskAdmin {
    /// Lists the disks and their status.
    List,
    /// Sets the state of the disk at this directory.
    Set { root: String, state: DiskState, force: bool },
}

/// The reply to a disk admin request.
#[derive(Debug)]
pub(crate) enum DiskReply {
    /// The disk listing.
    List(pb::ListDisksReply),
    /// The request succeeded.
    Done,
}

impl DiskAdmin {
    /// Decodes the body of a frame; `None` if it is not about disks.
    pub(crate) fn decode(kind: u16, body: &Bytes) -> Option<Result<Self, CallError>> {
        match kind {
            pb::ListDisksRequest::KIND => Some(decode(body).map(|_: pb::ListDisksRequest| Self::List)),
            pb::SetDiskStateRequest::KIND => Some(decode(body).and_then(Self::set)),
            _ => None,
        }
    }

    fn set(request: pb::SetDiskStateRequest) -> Result<Self, CallError> {
        let state = match pb::DiskState::try_from(request.state) {
            Ok(pb::DiskState::ReadWrite) => DiskState::ReadWrite,
            Ok(pb::DiskState::ReadOnly) => DiskState::ReadOnly,
            Ok(pb::DiskState::Draining) => DiskState::Draining,
            Ok(pb::DiskState::Removed) => DiskState::Removed,
            Err(_) => return rejected("this server does not support the requested disk state".into()),
        };
        Ok(Self::Set { root: request.disk, state, force: request.force })
    }

    /// Returns the store index of the disk whose threads run the request, or `None` if it does no disk I/O.
    pub(crate) fn disk(&self, store: &Store) -> Result<Option<usize>, CallError> {
        match self {
            Self::List => Ok(None),
            Self::Set { root, .. } => find(store, root).map(|(number, _)| Some(number)),
        }
    }

    /// Describes the change for the event log; `None` for a query.
    pub(crate) fn describe(&self) -> Option<String> {
        let Self::Set { root, state, force } = self else { return None };
        let done = match state {
            DiskState::ReadWrite => "enabled",
            DiskState::ReadOnly => "made read-only",
            DiskState::Draining => "set to drain",
            DiskState::Removed => "removed",
        };
        Some(format!("disk {root} was {done}{}", if *force { " by force" } else { "" }))
    }

    /// Executes the request.
    pub(crate) fn execute(
        &self,
        store: &Store,
        scrubbers: &Scrubbers,
        disk_set: &DiskSet,
    ) -> Result<DiskReply, CallError> {
        let Self::Set { root, state, force } = self else {
            // The runtime adds its counters.
            let list = pb::ListDisksReply { disks: disk_status(store, scrubbers), ..Default::default() };
            return Ok(DiskReply::List(list));
        };
        let (number, disk) = find(store, root)?;
        let scrubber = scrubbers.get(number);
        match state {
            DiskState::Removed => remove(store, disk_set, disk, *force)?,
            DiskState::ReadWrite if disk.failed() => add(store, scrubber, disk_set, disk)?,
            _ if disk.failed() => {
                let reason =
                    if disk.state() == DiskState::Removed { "removed".into() } else { disk.reason() };
                return rejected(format!(
                    "{root} is out of use ({reason}): it can only be removed or enabled"
                ));
            }
            state => {
                save_state(disk_set, disk, *state)?;
                store.set_disk_state(disk, *state);
            }
        }
        tracing::info!(disk = root, ?state, force, "an administrator changed the state of a disk");
        Ok(DiskReply::Done)
    }
}

fn remove(store: &Store, disk_set: &DiskSet, disk: &Arc<ChunkDisk>, force: bool) -> Result<(), CallError> {
    store.remove_disk(disk, force).map_err(|error| {
        let root = disk.root().display();
        CallError::Rejected { message: format!("cannot remove {root}: {error}") }
    })?;
    // Record the state before releasing the lock, while the disk's id is still readable.
    save_state(disk_set, disk, DiskState::Removed)?;
    disk_set.release(disk.root());
    Ok(())
}

/// Brings the disk currently mounted at this directory into service.
fn add(
    store: &Store,
    scrubber: Option<&Scrubber>,
    disk_set: &DiskSet,
    disk: &Arc<ChunkDisk>,
) -> Result<(), CallError> {
    if disk.state() != DiskState::Removed {
        remove(store, disk_set, disk, true)?;
    }
    let rejection = |message: String| CallError::Rejected { message };
    disk_set.claim(&SystemEntropy, disk.root()).map_err(|error| rejection(error.to_string()))?;
    store.add_disk(disk).map_err(|error| rejection(format!("{}: {error}", disk.root().display())))?;
    scrubber.into_iter().for_each(|scrubber| scrubber.reload_checkpoint(disk));
    save_state(disk_set, disk, DiskState::ReadWrite)
}

fn save_state(disk_set: &DiskSet, disk: &ChunkDisk, state: DiskState) -> Result<(), CallError> {
    disk_set.save_state(disk.root(), state).map_err(|error| {
        let message = format!("failed to store the state of {}: {error}", disk.root().display());
        CallError::Rejected { message }
    })
}

fn find<'a>(store: &'a Store, root: &str) -> Result<(usize, &'a Arc<ChunkDisk>), CallError> {
    let disks = || store.disks().iter().enumerate();
    let found = disks().find(|(_, disk)| disk.root().display().to_string() == root);
    found.ok_or_else(|| {
        let all: Vec<_> = disks().map(|(_, disk)| disk.root().display().to_string()).collect();
        CallError::Rejected {
            message: format!("this server has no disk {root}; its disks are {}", all.join(", ")),
        }
    })
}

fn decode<R: Rpc>(body: &Bytes) -> Result<R, CallError> {
    R::decode(body.clone()).map_err(|error| CallError::Rejected { message: format!("{}: {error}", R::NAME) })
}

fn rejected<T>(message: String) -> Result<T, CallError> {
    Err(CallError::Rejected { message })
}

/// Returns the status of each disk, in configuration order.
pub(crate) fn disk_status(store: &Store, scrubbers: &Scrubbers) -> Vec<pb::DiskStatus> {
    let status = |(number, disk): (usize, &Arc<ChunkDisk>)| {
        let state = match disk.state() {
            DiskState::ReadWrite => pb::DiskState::ReadWrite,
            DiskState::ReadOnly => pb::DiskState::ReadOnly,
            DiskState::Draining => pb::DiskState::Draining,
            DiskState::Removed => pb::DiskState::Removed,
        };
        let path = disk.root().display().to_string();
        if state == pb::DiskState::Removed {
            // A removed disk has not failed, and has no statistics.
            return pb::DiskStatus { path, state: state.into(), ..Default::default() };
        }
        let (total_bytes, _) = disk.space();
        let probe_ms = disk.latency().probe_ms();
        let scrub = scrubbers.get(number).map(Scrubber::progress).unwrap_or_default();
        let (quarantine_bytes, quarantine_copies) = disk.quarantine().totals();
        pb::DiskStatus {
            path,
            total_bytes,
            free_bytes: disk.free_space(),
            failed: disk.failed(),
            chunks: disk.copies(),
            quarantine_bytes,
            quarantine_copies,
            scrub_done_permille: scrub.permille(),
            scrub_started_unix_s: if scrub.in_progress { scrub.started_unix_s } else { 0 },
            last_complete_unix_s: scrub.last_complete_unix_s,
            damaged_found: scrub.damaged_found,
            state: state.into(),
            reason: disk.reason(),
            volume: disk.volume(),
            scrub_paused: scrub.paused,
            freeing: disk.is_freeing(),
            stalled: disk.is_stalled(),
            probe_ms,
            skipped_containers: u32::try_from(disk.skipped_containers()).unwrap_or(u32::MAX),
            scrub_period_s: scrubbers.get(number).map_or(0, Scrubber::period_s),
        }
    };
    store.disks().iter().enumerate().map(status).collect()
}
