//! The requests of an export's administrator: quotas and snapshots of the directories below the export's root.
//!
//! Paths begin at that root. The root's own quota and snapshots belong to the cluster's administrators.

use bytes::Bytes;
use mooseng_meta::tree_snapshot::Origin;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::Account;
use mooseng_types::{FsError, InodeId};
use prost::Message as _;

use super::ConfinedCall;
use super::admin::ask;
use crate::service::action::{Action, Envelope, respond};
use crate::service::admin::{quotas, snapshots};
use crate::service::decoding::{inode, rejected};

impl ConfinedCall<'_> {
    /// Returns the directory at a path. The inner `Err` is no failure: it is the action that waits for clients'
    /// delegated operations, and the caller returns it.
    fn directory_at(&mut self, path: &[u8]) -> Result<Result<InodeId, Action>, CallError> {
        self.leader()?;
        let Envelope { cell, now, .. } = self.envelope;
        let state = self.groups.of(cell)?.state();
        let top = self.confined.confinement.root;
        // Fail if the export's root no longer exists.
        state.namespace().attributes(top)?;
        quotas::directory_at(&mut self.service.cell(cell).leases, state, now, top, path)
    }

    fn check_below_root(&self, directory: InodeId) -> Result<(), CallError> {
        let view = self.confined.screen(self.leader()?.state(), None).view;
        if directory == view.confinement().root {
            return rejected("only the cluster's administrators manage an export's own directory".into());
        }
        if view.sees(directory) { Ok(()) } else { Err(FsError::NotFound.into()) }
    }

    fn check_change(&self, directory: InodeId) -> Result<(), CallError> {
        self.check_below_root(directory)?;
        Ok(self.confined.screen(self.leader()?.state(), None).view.check_writable()?)
    }

    /// Converts a path to one from the cell's root, under which the cluster's administrators see the quota or snapshot.
    fn in_cell(&self, path: &[u8]) -> Result<Bytes, FsError> {
        let root = self.groups.root().state();
        let export = root.access().export_by_id(self.confined.confinement.export).ok_or(FsError::NotFound)?;
        // The export's path begins at the cluster's root, so skip the components that lead to the cell's junction.
        let depth =
            root.cell_map().junction_of(self.envelope.cell).map_or(0, |junction| junction.components.len());
        let all = names(&export.path).skip(depth).chain(names(path));
        Ok(all.flat_map(|name| [b"/", name].concat()).collect())
    }
}

fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

pub(super) fn find(
    call: &mut ConfinedCall<'_>,
    request: &pb::FindDirectoryRequest,
) -> Result<Action, CallError> {
    let directory = match call.directory_at(&request.path)? {
        Ok(directory) => directory,
        Err(wait) => return Ok(wait),
    };
    if directory != call.confined.confinement.root {
        call.check_below_root(directory)?;
    }
    respond(&pb::FindDirectoryReply { inode: directory.raw() })
}

pub(super) fn set_quota(
    call: &mut ConfinedCall<'_>,
    mut request: schema::SetQuotaRequest,
) -> Result<Action, CallError> {
    if !matches!(quota::account(request.account)?, Account::Directory(_)) {
        return rejected("only the cluster's administrators set quotas of users and groups".into());
    }
    let directory = match call.directory_at(&request.path)? {
        Ok(directory) => directory,
        Err(wait) => return Ok(wait),
    };
    call.check_change(directory)?;
    request.path = call.in_cell(&request.path)?;
    let group = call.leader()?;
    quotas::require_quotas(group.state())?;
    quotas::set_for(group, call.envelope.now, Account::Directory(directory), &request)
}

pub(super) fn create_snapshot(
    call: &mut ConfinedCall<'_>,
    snapshot_request: pb::CreateSnapshotRequest,
) -> Result<Action, CallError> {
    let directory = match call.directory_at(&snapshot_request.path)? {
        Ok(directory) => directory,
        Err(wait) => return Ok(wait),
    };
    call.check_change(directory)?;
    // A nonzero `backups_kept` marks a backup's snapshot, which would displace those of the real backups.
    let request = pb::CreateSnapshotRequest {
        path: call.in_cell(&snapshot_request.path)?,
        backups_kept: 0,
        ..snapshot_request
    };
    let Envelope { cell, now, .. } = call.envelope;
    snapshots::create(call.service.cell(cell), call.groups.of(cell)?.state(), now, directory, &request)
}

pub(super) fn list_snapshots(
    call: &mut ConfinedCall<'_>,
    request: &pb::ListSnapshotsRequest,
) -> Result<Action, CallError> {
    call.check_below_root(inode(request.directory))?;
    let mut reply: pb::ListSnapshotsReply = ask(call, request.encode_to_vec().into())?;
    // The paths begin outside the export, so its administrator must not see them.
    for root in reply.snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.root) {
        root.path.clear();
    }
    respond(&reply)
}

pub(super) fn remove_snapshot(
    call: &mut ConfinedCall<'_>,
    request: &pb::RemoveSnapshotRequest,
) -> Result<Action, CallError> {
    let found =
        call.leader()?.state().trees().tree_snapshots().get(&request.number).map(|snapshot| &snapshot.wanted);
    let snapshot = found
        .filter(|snapshot| matches!(snapshot.origin, Origin::Manual | Origin::Temporary))
        .ok_or(FsError::NotFound)?;
    call.check_change(snapshot.root)?;
    call.forward(request.encode_to_vec())
}
