//! Handles admin requests for individual disks: list, set read-only, drain, remove and enable. The masters receive the
//! same disk status messages.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};

use crate::scrub::scrubber::{Scrubber, Scrubbers};
use crate::service::admin::decode;
use crate::service::disk_changes::{DiskChanges, rejection};
use crate::store::{ChunkDisk, DiskState, Shortage, Store};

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
    List(schema::ListDisksReply),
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
            Err(_) => return Err(rejection("this server does not support the requested disk state")),
        };
        Ok(Self::Set { root: request.disk, state, force: request.force })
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
    pub(crate) fn execute(&self, changes: DiskChanges<'_>) -> Result<DiskReply, CallError> {
        let Self::Set { root, state, force } = self else {
            // The request is `List`. The runtime later adds its counters to the reply.
            let disks = listed_disks(changes.store, changes.scrubbers);
            let present = changes.store.disks().iter().filter(|disk| disk.state() != DiskState::Removed);
            let health = present.map(|disk| disk_health(disk)).collect();
            return Ok(DiskReply::List(schema::ListDisksReply { disks, health, ..Default::default() }));
        };
        changes.set(find(changes.store, root)?, *state, *force).map(|()| DiskReply::Done)
    }
}

fn find<'a>(store: &'a Store, root: &str) -> Result<&'a Arc<ChunkDisk>, CallError> {
    let disks = || store.disks().iter().filter(|disk| !disk.is_retired());
    disks().find(|disk| disk.root().display().to_string() == root).ok_or_else(|| {
        let all: Vec<_> = disks().map(|disk| disk.root().display().to_string()).collect();
        rejection(format!("this server has no disk {root}; its disks are {}", all.join(", ")))
    })
}

fn disk_health(disk: &ChunkDisk) -> schema::DiskHealth {
    let shortage = match disk.space().shortage() {
        None => schema::DiskShortage::None,
        Some(Shortage::Inodes) => schema::DiskShortage::Inodes,
        Some(Shortage::Refused) => schema::DiskShortage::Refused,
    };
    let rates = disk.rates();
    schema::DiskHealth {
        path: disk.root().display().to_string(),
        slow: disk.is_slow(),
        shortage: shortage.into(),
        read_bytes_per_s: rates.read_bytes_per_s,
        written_bytes_per_s: rates.written_bytes_per_s,
        latency_us: rates.latency.map(|latency| latency.as_micros() as u64),
        errors: disk.meter().errors.get(),
        free_inodes: disk.space().inodes().map(|(_, free)| free),
    }
}

/// Returns the status of the disks that are not retired.
pub(crate) fn listed_disks(store: &Store, scrubbers: &Scrubbers) -> Vec<pb::DiskStatus> {
    let all = disk_status(store, scrubbers).into_iter().zip(store.disks().iter());
    all.filter(|(_, disk)| !disk.is_retired()).map(|(status, _)| status).collect()
}

/// Returns the status of each disk, in the store's order.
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
        let total_bytes = disk.space().total_bytes();
        let probe_ms = disk.latency().probe_ms();
        let scrub = scrubbers.get(number).map(Scrubber::progress).unwrap_or_default();
        let (quarantine_bytes, quarantine_copies) = disk.quarantine().totals();
        pb::DiskStatus {
            path,
            total_bytes,
            free_bytes: disk.space().bytes_for_new_copies(),
            failed: disk.failed(),
            chunks: disk.copies(),
            quarantine_bytes,
            quarantine_copies,
            scrub_done_permille: scrub.permille(),
            scrub_started_unix_s: if scrub.in_progress { scrub.started_unix_s } else { 0 },
            last_complete_unix_s: scrub.last_complete_unix_s,
            damaged_found: scrub.damaged_found,
            state: state.into(),
            reason: disk
                .space()
                .shortage()
                .map_or_else(|| disk.reason(), |shortage| shortage.describe().into()),
            volume: disk.volume(),
            scrub_paused: scrub.paused,
            freeing: disk.space().is_freeing(),
            stalled: disk.is_stalled(),
            probe_ms,
            skipped_containers: u32::try_from(disk.skipped_containers()).unwrap_or(u32::MAX),
            scrub_period_s: scrubbers.get(number).map_or(0, Scrubber::period_s),
        }
    };
    store.disks().iter().enumerate().map(status).collect()
}
