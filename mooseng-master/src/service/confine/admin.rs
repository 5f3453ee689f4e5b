//! The administrative requests that a mount sends for itself or relays for `mooseng file`.

use bytes::Bytes;
use mooseng_meta::confinement::nowhere;
use mooseng_meta::{ConfineCommand, Confinement, SET_CLASS_MAX};
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::schema::tree_job_request::Task;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, ChunkId, FsError, InodeId, Squash};
use prost::Message;

use super::ConfinedCall;
use crate::service::action::{Action, Envelope, respond};
use crate::service::admin::history;
use crate::service::decoding::{at_most, inode, rejected};
use crate::service::screen::{Screen, Screened};

/// Passes on a request whose reply is immediate, and returns that reply.
pub(super) fn ask<M: Message + Default>(call: &mut ConfinedCall<'_>, body: Bytes) -> Result<M, CallError> {
    let Action::Reply(reply) = call.forward(body)? else { return Err(FsError::Io.into()) };
    Ok(M::decode(Bytes::from(reply)).map_err(|_| FsError::Io)?)
}

/// Replies with the machines of the cluster, which a client learns anyway, and without the state of its work.
pub(super) fn cluster_status(call: &mut ConfinedCall<'_>, body: Bytes) -> Result<Action, CallError> {
    let pb::ClusterStatusReply { cluster_id, masters, servers, epoch, level, .. } = ask(call, body)?;
    let server = |pb::ServerStatus { id, name, address, state, .. }| pb::ServerStatus {
        id,
        name,
        address,
        state,
        ..Default::default()
    };
    let servers = servers.into_iter().map(server).collect();
    respond(&pb::ClusterStatusReply { cluster_id, masters, servers, epoch, level, ..Default::default() })
}

/// Replies with the part of the cell map that the export reaches.
pub(super) fn list_cells(call: &mut ConfinedCall<'_>, body: Bytes) -> Result<Action, CallError> {
    let mut map: pb::CellMap = ask(call, body)?;
    let state = call.groups.root().state();
    let export = state.access().export_by_id(call.confined.confinement.export).ok_or(FsError::NotFound)?;
    // In a cell that the export does not reach, its root is `nowhere`, an inode that does not exist.
    let is_reached = |cell: u32| {
        let cell = u16::try_from(cell).map(CellId::from_raw);
        cell.is_ok_and(|cell| Confinement::of(export, cell, state).root != nowhere(cell))
    };
    let reached: Vec<u32> =
        map.cells.iter().filter(|cell| is_reached(cell.cell)).map(|cell| cell.junction).collect();
    map.junctions.retain(|junction| reached.contains(&junction.id));
    // Junction 0 marks the root cell, which is always listed.
    map.cells.retain(|cell| cell.junction == 0 || reached.contains(&cell.junction));
    for report in map.cells.iter_mut().filter_map(|cell| cell.report.as_mut()) {
        // These name other clients, whose names are their mount points.
        report.chunk_health = None;
        report.dependencies = None;
        // An export inside a cell shows no junction, and may not include the cell's root.
        if export.cell != CellId::ROOT {
            report.root = None;
        }
    }
    let view = state.session_table().view(Confinement::of(export, CellId::ROOT, state), None);
    map.directories
        .retain(|directory| directory.attr.as_ref().is_some_and(|attr| view.sees(inode(attr.inode))));
    respond(&map)
}

/// Replies with the changes that were made inside the export.
pub(super) fn history(
    call: &mut ConfinedCall<'_>,
    mut request: schema::ListHistoryRequest,
) -> Result<Action, CallError> {
    call.leader()?;
    let Envelope { cell, now, .. } = call.envelope;
    let group = call.groups.of(cell)?;
    let screen = call.confined.screen(group.state(), None);
    if request.directory != 0 {
        screen.mask(&mut request.directory);
    }
    call.count_hidden(&screen);
    history::list(call.service.cell(cell), group, now.mono, &request, Some(&screen.view))
}

impl Screen<'_> {
    /// Returns the file of a chunk, if the client sees it.
    fn file_of(&self, chunk: u64) -> Result<InodeId, CallError> {
        let chunk = ChunkId::from_raw(chunk);
        match self.state.chunk(chunk).filter(|row| self.admits(row.inode.raw())) {
            Some(row) => Ok(row.inode),
            None => rejected(format!("no file has {chunk}")),
        }
    }
}

impl Screened for pb::ExplainClassRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.inodes.len(), SET_CLASS_MAX, "inodes")?;
        for raw in &mut self.inodes {
            screen.mask(raw);
        }
        Ok(())
    }
}

impl Screened for pb::SetClassRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.inodes.len(), SET_CLASS_MAX, "inodes")?;
        screen.view.check_writable()?;
        for raw in &mut self.inodes {
            screen.mask(raw);
            if screen.view.sees(inode(*raw)) {
                screen.view.check_owner(inode(*raw))?;
            }
        }
        Ok(())
    }
}

impl Screened for pb::ListChunksRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        // A confined client may ask about one chunk or one file. A list by condition would cover the whole cell.
        match *self {
            Self { only: 1.., .. } => screen.file_of(self.only).map(drop),
            Self { inode: 1.., .. } => {
                screen.mask(&mut self.inode);
                Ok(())
            }
            _ => Err(CallError::Forbidden { role: Role::Client, kind: Self::KIND }),
        }
    }
}

impl Screened for pb::RescueChunkRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        Ok(screen.view.check_write(screen.file_of(self.chunk)?)?)
    }
}

impl Screened for pb::GetUsageRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    fn check(&self, screen: &Screen<'_>) -> Result<(), FsError> {
        screen.view.check_list(inode(self.inode))
    }

    fn filter(&self, reply: &mut Self::Reply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.junctions.retain(|junction| screen.view.sees(inode(junction.inode)));
        None
    }
}

impl Screened for schema::GetQuotasRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }

    /// Clears the quotas' paths, because they begin at the cell's root and would reveal names outside the export.
    fn filter(&self, reply: &mut Self::Reply, _: &Screen<'_>) -> Option<ConfineCommand> {
        for quota in &mut reply.quotas {
            quota.path.clear();
        }
        None
    }
}

impl Screened for pb::HoldSnapshotRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(screen.view.check_owner(inode(self.inode))?)
    }

    fn filter(&self, reply: &mut Self::Reply, screen: &Screen<'_>) -> Option<ConfineCommand> {
        reply.junctions.retain(|junction| screen.view.sees(inode(junction.inode)));
        None
    }
}

impl Screened for pb::ListChangesRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        screen.mask(&mut self.other);
        Ok(screen.view.check_list(inode(self.inode))?)
    }
}

impl Screened for schema::GetOriginalRequest {
    fn session(&self) -> u64 {
        0
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.mask(&mut self.inode);
        Ok(())
    }
}

impl Screened for schema::TreeJobRequest {
    fn session(&self) -> u64 {
        0
    }

    /// The job checks its user's permissions below the two directories, so it suffices to squash that user.
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        screen.view.check_writable()?;
        screen.mask(&mut self.directory);
        match &mut self.task {
            Some(Task::Clone(clone)) => screen.mask(&mut clone.source_directory),
            // A restore could read the snapshot of a directory above the export.
            Some(Task::Restore(_)) => return Err(FsError::NotPermitted.into()),
            Some(Task::Remove(_)) | None => {}
        }
        let Confinement { squash, anon_uid, anon_gid, .. } = *screen.view.confinement();
        if squash != Squash::None {
            // If all users are squashed, the default user takes their place: its ids are 0, and so become anonymous.
            let user = match self.user.take() {
                Some(user) if squash == Squash::Root => user,
                _ => schema::TreeJobUser::default(),
            };
            let squashed = |id: u32, anonymous: u32| if id == 0 { anonymous } else { id };
            self.user = Some(schema::TreeJobUser {
                uid: squashed(user.uid, anon_uid),
                gid: squashed(user.gid, anon_gid),
                groups: user.groups.into_iter().map(|gid| squashed(gid, anon_gid)).collect(),
                is_privileged: false,
            });
        }
        Ok(())
    }
}
