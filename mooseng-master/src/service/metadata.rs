//! Routes namespace requests, and turns changes into proposals.

pub(crate) mod batch;
pub(crate) mod changes;
mod inodes;
pub(super) mod packed;
mod reads;
pub(crate) mod sessions;
mod sparse;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command, MetaState, NameCommand, Request};
use mooseng_protocol::limits::UNACKED_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersion;

use self::changes::{ChangeRequest, inode, session};
use self::reads::{read, reply_with_content, state_of};
use self::sessions::{open_session, resume_session};
use super::dispatch::{Action, Context, decode, request, require_version};
use super::{Service, locks};
use crate::conn::ConnId;
use crate::group::{Groups, Now};

pub(super) fn dispatch(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    conn: ConnId,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    match kind {
        pb::OpenSessionRequest::KIND => open_session(service, groups, from, decode(body)?),
        pb::ResumeSessionRequest::KIND => {
            resume_session(service, groups, now.mono, from, conn, &decode(body)?)
        }
        pb::AcknowledgeRecallRequest::KIND => service.acknowledge_recall(groups, from, conn, decode(body)?),
        pb::AcknowledgeForgetRequest::KIND => {
            service.acknowledge_invalidation(groups, now.mono, from, &decode(body)?)
        }
        pb::LookupRequest::KIND
        | pb::GetAttrRequest::KIND
        | pb::ReaddirRequest::KIND
        | pb::ReadlinkRequest::KIND
        | pb::GetXattrRequest::KIND
        | pb::ListXattrRequest::KIND
        | pb::GetParentRequest::KIND
        | pb::StatFsRequest::KIND
        | pb::OpenRequest::KIND
        | pb::ReleaseRequest::KIND
        | pb::LocateRequest::KIND => read(service, groups, now, from, conn, kind, body),
        pb::CheckSpaceRequest::KIND => {
            let it: pb::CheckSpaceRequest = decode(body)?;
            sparse::check_space(service, state_of(groups, it.inode, now)?, now.mono, &it)
        }
        pb::MapDataRequest::KIND => {
            let it: pb::MapDataRequest = decode(body)?;
            let state = state_of(groups, it.inode, now)?;
            let reply = sparse::map_data(state, &it)?;
            reply_with_content(service.access(state, from, it.session, now), state, it.inode, &reply)
        }
        _ => change(service, groups, now, from, conn, kind, body),
    }
}

/// Returns the state that holds an inode, if this master accepts changes to it.
fn changing(groups: &Groups, raw: u64) -> Result<&MetaState, CallError> {
    let group = groups.of_inode(inode(raw))?;
    group.must_take_changes()?;
    Ok(group.state())
}

fn read_change<R: Rpc>(body: Bytes) -> Result<ChangeRequest, CallError>
where
    ChangeRequest: TryFrom<R, Error = CallError>,
{
    decode::<R>(body)?.try_into()
}

fn change(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    from: &Principal,
    conn: ConnId,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    let change = match kind {
        pb::CreateRequest::KIND => changes::create(groups, decode(body)?)?,
        pb::SetAclRequest::KIND => read_change::<pb::SetAclRequest>(body)?,
        pb::SetFlagsRequest::KIND => read_change::<pb::SetFlagsRequest>(body)?,
        pb::SetAttrRequest::KIND => read_change::<pb::SetAttrRequest>(body)?,
        pb::LinkRequest::KIND => read_change::<pb::LinkRequest>(body)?,
        pb::UnlinkRequest::KIND => read_change::<pb::UnlinkRequest>(body)?,
        pb::RmdirRequest::KIND => read_change::<pb::RmdirRequest>(body)?,
        pb::RenameRequest::KIND => read_change::<pb::RenameRequest>(body)?,
        pb::SetXattrRequest::KIND => read_change::<pb::SetXattrRequest>(body)?,
        pb::RemoveXattrRequest::KIND => read_change::<pb::RemoveXattrRequest>(body)?,
        pb::CommitWriteRequest::KIND => sparse::commit(groups, decode(body)?)?,
        pb::FallocateRequest::KIND => sparse::fallocate(groups, &decode(body)?)?,
        pb::WriteInlineRequest::KIND => read_change::<pb::WriteInlineRequest>(body)?,
        pb::ReleaseLeaseRequest::KIND => read_change::<pb::ReleaseLeaseRequest>(body)?,
        pb::CreateUnnamedRequest::KIND => read_change::<pb::CreateUnnamedRequest>(body)?,
        pb::WhiteoutRequest::KIND => read_change::<pb::WhiteoutRequest>(body)?,
        pb::SetAccessTimesRequest::KIND => read_change::<pb::SetAccessTimesRequest>(body)?,
        pb::BatchRequest::KIND => sparse::batch(groups, decode(body)?)?,
        pb::CloseSessionRequest::KIND => read_change::<pb::CloseSessionRequest>(body)?,
        pb::ReserveInodesRequest::KIND => {
            let it: pb::ReserveInodesRequest = decode(body)?;
            let session = session(it.meta.map_or(0, |meta| meta.session));
            require_version(
                groups.of_session(session)?.state(),
                FormatVersion::DELEGATED_OPS,
                "reserved inode numbers",
            )?;
            ChangeRequest::new(it.meta, ClusterCommand::ReserveInodes, Context::Reserved)
        }
        // Placement uses the current state of the servers.
        pb::ReserveChunksRequest::KIND => packed::reserve(service, groups, now.mono, conn, &decode(body)?)?,
        pb::GrantWriteRequest::KIND => {
            let it: pb::GrantWriteRequest = decode(body)?;
            changes::grant_write(service, changing(groups, it.inode)?, now, conn, it)?
        }
        _ => return Err(unknown(kind)),
    };
    propose_change(service, groups, now.mono, from, change)
}

/// Returns the proposal for a numbered request, if its sender may make it now.
pub(super) fn propose_change(
    service: &mut Service,
    groups: &Groups,
    now: Duration,
    from: &Principal,
    ChangeRequest { meta, command, context, remover }: ChangeRequest,
) -> Result<Action, CallError> {
    let request = request(meta.as_ref())?;
    // A session's requests go to its cell, where files of other cells are not found.
    let group = groups.of_session(request.id.session)?;
    group.must_take_changes()?;
    service.may_use(from, request.id.session)?;
    let cell = group.cell();
    service.cell(cell).sessions.touch(request.id.session, now);
    must_acknowledge(group.state(), request)?;
    let command = match (command, remover) {
        (Command::Name(change), Some(uid)) if group.state().format_version() >= FormatVersion::RESILIENCE => {
            NameCommand::RemoveAs { uid, change: Box::new(change) }.into()
        }
        (command, _) => command,
    };
    let command = locks::with_delegations(group.state(), request.id.session, command, &context);
    Ok(Action::Propose { cell, request: Some(request), command: Box::new(command), context })
}

/// Makes a request wait if it is too far ahead of its session's acknowledgements. The state would refuse it
/// permanently.
fn must_acknowledge(state: &MetaState, Request { id, acked_below }: Request) -> Result<(), CallError> {
    let acked = state.acked_below(id.session).unwrap_or(0).max(acked_below);
    if id.seq.saturating_sub(acked) < UNACKED_MAX {
        return Ok(());
    }
    let message = format!("{UNACKED_MAX} replies of the session are unacknowledged");
    Err(CallError::Unavailable { message })
}

fn unknown(kind: u16) -> CallError {
    CallError::Rejected { message: format!("unknown request {} ({kind:#x})", rpc::name(kind)) }
}
