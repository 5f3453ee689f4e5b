//! Handlers for sparse files: the map of a file's data, `fallocate`, and its check of free space.

use std::time::Duration;

use mooseng_meta::{ContentCommand, Fallocate, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkIndex, FormatVersion, FsError};

use super::changes::{ChangeRequest, inode, session_of};
use crate::group::Groups;
use crate::service::Service;
use crate::service::dispatch::{Action, Context, respond};

fn require_holes(state: &MetaState) -> Result<(), FsError> {
    if state.format_version() >= FormatVersion::POSIX { Ok(()) } else { Err(FsError::NotSupported) }
}

/// Drops the block changes of a commit if the cluster's format version cannot log them.
fn fit_to_format(groups: &Groups, it: &mut pb::CommitWriteRequest) {
    if !groups.of_inode(inode(it.inode)).is_ok_and(|group| require_holes(group.state()).is_ok()) {
        it.chunks.iter_mut().for_each(|chunk| chunk.blocks = None);
    }
}

pub(super) fn commit(groups: &Groups, mut it: pb::CommitWriteRequest) -> Result<ChangeRequest, CallError> {
    fit_to_format(groups, &mut it);
    it.try_into()
}

pub(super) fn batch(groups: &Groups, mut it: pb::BatchRequest) -> Result<ChangeRequest, CallError> {
    for change in &mut it.changes {
        if let Some(Change::CommitWrite(commit)) = &mut change.change {
            fit_to_format(groups, commit);
        }
    }
    it.try_into()
}

pub(super) fn fallocate(groups: &Groups, it: &pb::FallocateRequest) -> Result<ChangeRequest, CallError> {
    let group = groups.of_inode(inode(it.inode))?;
    group.must_take_changes()?;
    require_holes(group.state())?;
    let pb::FallocateRequest { offset, length, keep_size, punch, .. } = *it;
    let (session, inode) = (session_of(it.meta), inode(it.inode));
    let first = ChunkIndex::of_offset(offset).ok_or(FsError::FileTooLarge)?;
    let command = ContentCommand::Fallocate(Fallocate { session, inode, offset, length, keep_size, punch });
    Ok(ChangeRequest::new(it.meta, command, Context::Recalling(inode, first)))
}

/// Refuses a range whose holes cannot fit. Any of the file's allocated bytes are taken to be in the range, so a range
/// that fits is never refused.
pub(super) fn check_space(
    service: &mut Service,
    state: &MetaState,
    now: Duration,
    it: &pb::CheckSpaceRequest,
) -> Result<Action, CallError> {
    require_holes(state)?;
    let attr = state.getattr(inode(it.inode))?;
    let inside = attr.size.saturating_sub(it.offset).min(it.length);
    let needed = it.length - inside.min(attr.allocated().unwrap_or(attr.size));
    if needed <= service.free_bytes_for(state, attr.inode) {
        return respond(&pb::Empty {});
    }
    if service.is_young(now) && service.registry.awaits(&[]) {
        let message = "some chunkservers have not reported their free space to this master yet".into();
        return Err(CallError::Unavailable { message });
    }
    // An absent server that has never reported may have any size.
    let free = service.registry.of_cell(state).map(|(_, it)| it.heard.map_or(u64::MAX, |_| it.free_bytes()));
    let may_fit = needed <= free.fold(0, u64::saturating_add);
    if may_fit && service.awaits_servers(state, attr.inode, now) {
        return Err(CallError::Unavailable { message: "chunkservers of the storage class are down".into() });
    }
    let index = ChunkIndex::of_offset(it.offset).ok_or(FsError::FileTooLarge)?;
    if needed <= service.registry.capacity(now).0 && service.awaits_space(state, (attr.inode, index), now) {
        return Err(CallError::Unavailable { message: "the space of deleted files is being freed".into() });
    }
    Err(FsError::NoSpace.into())
}

pub(super) fn map_data(state: &MetaState, it: &pb::MapDataRequest) -> Result<pb::MapDataReply, CallError> {
    let first = ChunkIndex::of_offset(it.offset).ok_or(FsError::FileTooLarge)?;
    let map = state.map_data(inode(it.inode), first)?;
    Ok(pb::MapDataReply {
        attr: Some(state.getattr(inode(it.inode))?.into()),
        data: map.data.iter().map(|range| pb::FileRange { from: range.start, to: range.end }).collect(),
        next: map.next,
        inline: map.is_inline,
    })
}
