//! Handles admin requests for individual disks: list, set read-only, drain, remove and enable. The masters receive the
//! same disk status messages.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_env::SystemEntropy;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;

use crate::holdings::Holdings;
use crate::keeper::{Keeper, Keepers};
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
            Err(_) => return rejected("this server does not know such a state of a disk".into()),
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

    /// Executes the request.
    pub(crate) fn perform(
        &self,
        store: &Store,
        keepers: &Keepers,
        holdings: &Holdings,
    ) -> Result<DiskReply, CallError> {
        let Self::Set { root, state, force } = self else {
            return Ok(DiskReply::List(pb::ListDisksReply { disks: disk_status(store, keepers) }));
        };
        let (number, disk) = find(store, root)?;
        let keeper = keepers.get(number);
        match state {
            DiskState::Removed => remove(store, holdings, disk, *force)?,
            DiskState::ReadWrite if disk.failed() => add(store, keeper, holdings, disk)?,
            _ if disk.failed() => {
                let reason =
                    if disk.state() == DiskState::Removed { "removed".into() } else { disk.reason() };
                return rejected(format!(
                    "{root} is out of use ({reason}): only remove and enable are of use"
                ));
            }
            state => {
                note(holdings, disk, *state)?;
                store.set_disk_state(disk, *state);
            }
        }
        tracing::info!(disk = root, ?state, force, "an administrator says what a disk is there for");
        Ok(DiskReply::Done)
    }
}

fn remove(store: &Store, holdings: &Holdings, disk: &Arc<ChunkDisk>, force: bool) -> Result<(), CallError> {
    store.remove_disk(disk, force).map_err(|error| {
        let root = disk.root().display();
        CallError::Rejected { message: format!("{root} is not removed: {error}") }
    })?;
    // Record the state before releasing the lock, while the disk's id is still readable.
    note(holdings, disk, DiskState::Removed)?;
    holdings.let_go(disk.root());
    Ok(())
}

/// Brings the disk currently mounted at this directory into service.
fn add(
    store: &Store,
    keeper: Option<&Keeper>,
    holdings: &Holdings,
    disk: &Arc<ChunkDisk>,
) -> Result<(), CallError> {
    if disk.state() != DiskState::Removed {
        remove(store, holdings, disk, true)?;
    }
    let named = |message: String| CallError::Rejected { message };
    holdings.claim(&SystemEntropy, disk.root()).map_err(|error| named(error.to_string()))?;
    store.add_disk(disk).map_err(|error| named(format!("{}: {error}", disk.root().display())))?;
    keeper.into_iter().for_each(|keeper| keeper.begin_anew(disk));
    note(holdings, disk, DiskState::ReadWrite)
}

fn note(holdings: &Holdings, disk: &ChunkDisk, state: DiskState) -> Result<(), CallError> {
    holdings.note(disk.root(), state).map_err(|error| {
        let message = format!("the server cannot note the state of {}: {error}", disk.root().display());
        CallError::Rejected { message }
    })
}

fn find<'a>(store: &'a Store, root: &str) -> Result<(usize, &'a Arc<ChunkDisk>), CallError> {
    let disks = || store.disks().iter().enumerate();
    let found = disks().find(|(_, disk)| disk.root().display().to_string() == root);
    found.ok_or_else(|| {
        let all: Vec<_> = disks().map(|(_, disk)| disk.root().display().to_string()).collect();
        CallError::Rejected {
            message: format!("no disk of this server is {root}: it has {}", all.join(", ")),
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
pub(crate) fn disk_status(store: &Store, keepers: &Keepers) -> Vec<pb::DiskStatus> {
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
        let scrub = keepers.get(number).map(Keeper::progress).unwrap_or_default();
        let (quarantine_bytes, quarantine_copies) = disk.quarantine().totals();
        pb::DiskStatus {
            path,
            total_bytes,
            free_bytes: disk.room(),
            failed: disk.failed(),
            chunks: disk.copies(),
            quarantine_bytes,
            quarantine_copies,
            scrub_done_permille: scrub.permille(),
            scrub_started_unix_s: if scrub.under_way { scrub.started_unix_s } else { 0 },
            last_complete_unix_s: scrub.last_complete_unix_s,
            damaged_found: scrub.damaged_found,
            state: state.into(),
            reason: disk.reason(),
            scrub_period_s: keepers.get(number).map_or(0, Keeper::period_s),
        }
    };
    store.disks().iter().enumerate().map(status).collect()
}
