//! Request routing and completion. Generated protocol types do not go beyond the service.
//!
//! [`dispatch`] replies to reads immediately and turns changes into a [`Command`]; [`complete`] turns the state's
//! [`Response`] into the reply once the command is committed.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ChunkRow, Command, Grant, Layout, Member, MetaState, RESERVED_INODES, Request, Response};
use mooseng_protocol::convert::{BadMessage, ranges_to_wire, request_id};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_types::{
    CellId, ChunkId, ChunkIndex, FsError, InodeId, Level, Part, ServerId, SessionId, Setting,
};
use prost::Message;

use super::delegate::{Delegated, Made, Names};
use super::read_leases::Waits;
use super::scans::Scan;
use super::{
    Desk, admin, balance, batch, classes, health, metadata, read_leases, rescue, servers, settings, topology,
    trash, upkeep,
};
use crate::conn::ConnId;
use crate::group::{Group, Groups, Now};
use crate::multiregion::placement::Place;
use crate::raft::MembershipChange;
use crate::sessions::ClientId;

/// The outcome of dispatching a request.
#[derive(Debug)]
pub(super) enum Answer {
    /// The reply's body.
    Now(Vec<u8>),
    /// Other sessions have buffered changes of the requested objects in this cell. Dispatch the request again once the
    /// masters have them.
    Await(CellId, Waits),
    /// The reply is sent later, and this cell's group needs processing.
    Later(CellId),
    /// A command must be committed first.
    Propose {
        /// The cell whose group commits the command.
        cell: CellId,
        /// The identity of the request.
        request: Option<Request>,
        /// The command.
        command: Box<Command>,
        /// The data needed to build the reply.
        context: Context,
    },
    /// A membership change of the root group that must be committed first, with a human-readable description.
    MembershipChange(MembershipChange, Member, String),
}

/// The data needed to reply once the command is applied.
#[derive(Debug)]
pub(super) enum Context {
    /// An empty reply.
    Empty,
    /// The attributes.
    Attr,
    /// The attributes of an object that got a new link in this directory.
    Linked(InodeId),
    /// The attributes of a created object, and its creator's rights.
    Made(Made),
    /// The post-operation attributes of the two directories, which may be the same.
    Names(Names),
    /// The attributes. A conflicting lease is recalled.
    Recalling(InodeId, ChunkIndex),
    /// The attributes of a file being resized to this size. Leases past the lower of the old and new sizes conflict.
    Resized(InodeId, u64),
    /// A write lease.
    Grant(SessionId, InodeId, ChunkIndex),
    /// A new session, with its read lease epoch.
    OpenedSession(ClientId, u64),
    /// The end of a session.
    ClosedSession(SessionId),
    /// A chunkserver's number.
    Registered(pb::RegisterServerRequest),
    /// The membership of the master group changed.
    Changed(String),
    /// A storage class was created or changed.
    PutClass,
    /// Objects were assigned a class.
    SetClass,
    /// A deleted object was restored.
    Restored,
    /// Deleted objects were purged.
    Purged,
    /// A setting was changed.
    Setting(&'static Setting),
    /// The topology was changed.
    Topology,
    /// The cluster's format level was raised.
    Upgraded(pb::UpgradeReply),
    /// The context of each change in a batch.
    Batch(Vec<Context>),
    /// Reserved inode numbers.
    Reserved,
}

/// Decodes a body.
pub(super) fn decode<R: Rpc>(body: Bytes) -> Result<R, CallError> {
    R::decode(body).map_err(|error| CallError::Rejected { message: format!("{}: {error}", R::NAME) })
}

/// Refuses a length above its limit.
pub(super) fn at_most(length: usize, limit: usize, field: &'static str) -> Result<(), BadMessage> {
    if length <= limit { Ok(()) } else { Err(BadMessage { field }) }
}

pub(super) fn rejected<T>(message: String) -> Result<T, CallError> {
    Err(CallError::Rejected { message })
}

/// Refuses a feature that needs a higher format level; the error explains how to upgrade.
pub(super) fn demand_level(state: &MetaState, needed: Level, what: &str) -> Result<(), CallError> {
    let level = state.level();
    if level >= needed {
        return Ok(());
    }
    rejected(format!(
        "the cluster is at level {level}, {what} come with level {needed}: mooseng cluster upgrade"
    ))
}

pub(super) fn answer(reply: &impl Message) -> Result<Answer, CallError> {
    Ok(Answer::Now(reply.encode_to_vec()))
}

/// Replies to a request, or returns the command to propose for it.
pub(super) fn dispatch(
    desk: &mut Desk,
    groups: &mut Groups,
    now: Now,
    from: &Principal,
    conn: ConnId,
    header: Header,
    body: Bytes,
) -> Result<Answer, CallError> {
    match header.kind {
        pb::ClusterStatusRequest::KIND => admin::cluster_status(desk, groups, now.mono),
        pb::CheckRequest::KIND => {
            let root = groups.root_mut();
            desk.scans.ask(root, now.mono, (conn, header), Scan::Check, &mut desk.out)?;
            Ok(Answer::Later(root.cell()))
        }
        pb::FindNamesRequest::KIND => {
            let (root, scan) = (groups.root_mut(), Scan::for_names(&decode(body)?)?);
            desk.scans.ask(root, now.mono, (conn, header), scan, &mut desk.out)?;
            Ok(Answer::Later(root.cell()))
        }
        pb::ListTrashRequest::KIND => {
            let (root, from) = (groups.root_mut(), decode::<pb::ListTrashRequest>(body)?.from);
            let scan = Scan::Trash(InodeId::from_raw(from));
            desk.scans.ask(root, now.mono, (conn, header), scan, &mut desk.out)?;
            Ok(Answer::Later(root.cell()))
        }
        pb::RestoreTrashRequest::KIND => trash::restore(groups.root(), now.mono, decode(body)?),
        pb::PurgeTrashRequest::KIND => trash::purge(groups.root(), decode(body)?),
        pb::AddMasterRequest::KIND => admin::add_master(groups.root(), now.mono, &decode(body)?),
        pb::RemoveMasterRequest::KIND => admin::remove_master(groups.root(), &decode(body)?),
        pb::TransferLeaderRequest::KIND => {
            admin::transfer_leader(groups.root_mut(), now.mono, &decode(body)?)
        }
        pb::UpgradeRequest::KIND => admin::upgrade(desk, groups.root(), now.mono, &decode(body)?),
        pb::ChunkHealthRequest::KIND => health::chunk_health(desk, groups, now.mono),
        pb::RescueChunkRequest::KIND => rescue::accept(desk, groups, now, &decode(body)?),
        pb::BalanceStatusRequest::KIND => balance::status(desk, groups, now, &decode(body)?),
        pb::ListChunksRequest::KIND => health::list_chunks(desk, groups, now, &decode(body)?),
        kind if (0x0520..=0x052f).contains(&kind) => {
            classes::dispatch(desk, groups.root(), now.mono, kind, body)
        }
        kind if (0x0530..=0x053f).contains(&kind) => upkeep::dispatch(desk, groups, now, kind, body),
        kind if (0x0550..=0x055f).contains(&kind) => {
            settings::dispatch(desk, groups.root(), now.mono, kind, body)
        }
        kind if (0x0560..=0x056f).contains(&kind) => {
            topology::dispatch(desk, groups.root(), now.mono, kind, body)
        }
        pb::HeartbeatRequest::KIND => {
            let tuning = groups.root().state().tuning(desk.config.repair.tuning);
            servers::heartbeat(&mut desk.registry, groups, tuning, now.mono, conn, decode(body)?)
        }
        pb::ChunkReportRequest::KIND => {
            let report: pb::ChunkReportRequest = decode(body)?;
            let told = servers::report(&mut desk.registry, groups, &report)?;
            desk.told(now.mono, ServerId::from_raw(report.server), &told);
            answer(&pb::ChunkReportReply {})
        }
        pb::RegisterServerRequest::KIND => {
            servers::register(&mut desk.registry, groups.root(), now.mono, conn, decode(body)?)
        }
        kind if kind & 0xff00 == 0x0100 => metadata::dispatch(desk, groups, now, from, conn, kind, body),
        kind => Err(CallError::Rejected {
            message: format!("a master does not serve {} ({kind:#x})", rpc::name(kind)),
        }),
    }
}

/// Builds the reply to an applied command, given the response, the requesting session, if any, and the changed inodes.
pub(super) fn complete(
    desk: &mut Desk,
    group: &Group,
    now: Now,
    conn: ConnId,
    context: Context,
    (response, session, changed): (Response, Option<SessionId>, &[InodeId]),
) -> Result<Vec<u8>, CallError> {
    let cell = group.cell();
    let leases = |desk: &mut Desk, inode| {
        session.is_some_and(|session| desk.cell(cell).read_leases.grant(session, inode, now.mono))
    };
    take_effect(desk, group, now.mono, &context, &response);
    let reply = match (context, unrefused(response)?) {
        (Context::Empty | Context::ClosedSession(_), _) => Vec::new(),
        (Context::Attr | Context::Recalling(..) | Context::Resized(..), Response::Attr(attr)) => {
            attr_reply(attr, leases(desk, attr.inode)).encode_to_vec()
        }
        (Context::Linked(directory), Response::Attr(attr)) => {
            let directories = directories(group, &[directory], changed);
            pb::AttrReply { directories, ..attr_reply(attr, leases(desk, attr.inode)) }.encode_to_vec()
        }
        (Context::Made(made), Response::Attr(attr)) => {
            let directories = directories(group, &[made.parent], changed);
            let Delegated { leased, object, names } =
                desk.delegate_to_maker(group.state(), now.mono, &made, &attr);
            let attr = attr_reply(attr, leased);
            pb::AttrReply { directories, delegated: object, names_delegated: names, ..attr }.encode_to_vec()
        }
        (Context::Reserved, Response::Inodes(first)) => {
            pb::ReserveInodesReply { first: first.raw(), count: RESERVED_INODES as u32 }.encode_to_vec()
        }
        (Context::Names(names), _) => {
            let both = &names.directories;
            let directories = directories(group, if both[0] == both[1] { &both[..1] } else { both }, changed);
            let names_delegated = desk.delegate_names(group.state(), now.mono, &names);
            pb::NamesReply { directories, names_delegated }.encode_to_vec()
        }
        (Context::Batch(contexts), Response::Batch(responses)) => {
            batch::reply(desk, group, now.mono, &contexts, responses)?
        }
        (Context::Grant(session, ..), Response::Grant(grant)) => {
            grant_reply(desk, group.state(), now, session, grant)?.encode_to_vec()
        }
        (Context::OpenedSession(client, read_epoch), Response::Session(session)) => {
            let here = desk.cell(cell);
            here.sessions.opened(session, client, now.mono);
            here.sessions.resumed(session, conn, now.mono);
            let epoch = read_leases::epoch_at(group.state().level(), read_epoch);
            here.read_leases.opened(session, epoch, now.mono);
            let reply = metadata::session_reply(&desk.config, group.state(), session);
            let read_lease_ms = (epoch > 0).then_some(read_leases::TERM.as_millis() as u32);
            let write_back_bytes = Some(desk.reserve(group.state(), session, now.mono));
            pb::OpenSessionReply { read_lease_ms, write_back_bytes, ..reply }.encode_to_vec()
        }
        (Context::PutClass, Response::Class(id)) => {
            classes::put_reply(desk, group, now.mono, id)?.encode_to_vec()
        }
        (Context::SetClass, Response::Changed(changed)) => pb::SetClassReply { changed }.encode_to_vec(),
        (Context::Restored, Response::Attr(attr)) => {
            pb::RestoreTrashReply { inode: attr.inode.raw() }.encode_to_vec()
        }
        (Context::Purged, Response::Changed(purged)) => pb::PurgeTrashReply { purged }.encode_to_vec(),
        (Context::Setting(setting), Response::Done) => {
            settings::status(desk, group.state(), setting).encode_to_vec()
        }
        (Context::Topology, Response::Done) => {
            topology::reply(&desk.registry, &group.state().topology()).encode_to_vec()
        }
        (Context::Upgraded(reply), Response::Done) => reply.encode_to_vec(),
        (Context::Changed(done), Response::Done) => pb::MembershipReply { done }.encode_to_vec(),
        (Context::Registered(request), Response::Server(server)) => {
            servers::registered(&mut desk.registry, group, now.mono, conn, &request, server)
        }
        (_, response) => return Err(mismatched(&response)),
    };
    Ok(reply)
}

/// Applies the side effects of a response to the service.
pub(super) fn take_effect(
    desk: &mut Desk,
    group: &Group,
    now: Duration,
    context: &Context,
    response: &Response,
) {
    match (context, response) {
        (
            Context::Grant(_, inode, index) | Context::Recalling(inode, index),
            Response::Refused(FsError::LeaseHeld),
        ) => {
            desk.recall(group.state(), *inode, *index, now);
        }
        (Context::Resized(inode, size), Response::Refused(FsError::LeaseHeld)) => {
            let old = group.state().getattr(*inode).map_or(0, |attr| attr.size);
            if let Some(index) = ChunkIndex::of_offset(old.min(*size)) {
                desk.recall(group.state(), *inode, index, now);
            }
        }
        (Context::Made(Made { session, open: Some(number), .. }), Response::Attr(attr)) => {
            desk.cell(group.cell()).sessions.open(*session, attr.inode, *number);
        }
        (Context::ClosedSession(session), _) => desk.cell(group.cell()).sessions.closed(*session),
        _ => {}
    }
}

/// Converts a refusal by the state into the error that the client sees.
fn unrefused(response: Response) -> Result<Response, CallError> {
    match response {
        Response::Refused(error) => Err(CallError::Refused(error)),
        other => Ok(other),
    }
}

/// Reports a response of the wrong type, which is a bug, as an I/O error instead of a wrong result.
pub(super) fn mismatched(response: &Response) -> CallError {
    tracing::error!(?response, "a command was answered in the wrong shape");
    CallError::Refused(FsError::Io)
}

pub(super) fn attr_reply(attr: mooseng_types::Attr, leased: bool) -> pb::AttrReply {
    pb::AttrReply { attr: Some(attr.into()), leased, ..Default::default() }
}

/// Returns the current attributes of directories, and the other inodes changed with them.
fn directories(group: &Group, inodes: &[InodeId], changed: &[InodeId]) -> Option<pb::Directories> {
    let state = group.state();
    let attrs = inodes.iter().filter_map(|inode| state.getattr(*inode).ok()).map(Into::into).collect();
    let others = changed.iter().filter(|inode| !inodes.contains(inode)).map(|inode| inode.raw()).collect();
    Some(pb::Directories { index: state.applied_index(), attrs, others })
}

/// Converts the request's identity to the form that the state uses.
pub(super) fn request(meta: Option<&pb::RequestMeta>) -> Result<Request, BadMessage> {
    let (id, acked_below) = request_id(meta)?;
    Ok(Request { id, acked_below })
}

fn grant_reply(
    desk: &mut Desk,
    state: &MetaState,
    now: Now,
    session: SessionId,
    grant: Grant,
) -> Result<pb::GrantWriteReply, CallError> {
    if grant.fresh {
        grant.servers.iter().for_each(|server| desk.registry.given(*server));
    }
    let row = state.chunk(grant.chunk);
    let code = row.as_ref().filter(|row| row.lease == Some(session)).and_then(|row| row.layout.code());
    let below = row.as_ref().map(|row| below(desk, state, now, session, row)).transpose()?.flatten();
    let (registry, tokens) = (&desk.registry, &desk.tokens);
    let (token, servers, part_tokens) = match code {
        // This is a repeated reply for a chunk that no longer exists. It has no write token, so the sender makes a new
        // request.
        None if row.is_none() => (Bytes::new(), registry.in_order(&grant.servers), Vec::new()),
        None => (
            tokens.for_writing(now, session, &grant, Part::whole(grant.chunk)),
            registry.addresses(grant.chunk, &grant.servers, now.mono),
            Vec::new(),
        ),
        Some(code) => {
            let parts = (1..=code.parts()).filter_map(|index| Part::new(grant.chunk, index));
            let to_write = parts.map(|part| tokens.for_writing(now, session, &grant, part)).collect();
            let to_read = tokens.for_reading(now, session, grant.chunk, grant.base_version);
            (to_read, registry.in_order(&grant.servers), to_write)
        }
    };
    Ok(pb::GrantWriteReply {
        chunk: grant.chunk.raw(),
        version: grant.version.raw(),
        servers: addresses(servers),
        valid_length: grant.valid_length,
        inline: grant.inline,
        token,
        fresh: grant.fresh,
        attr: Some(grant.attr.into()),
        data_parts: code.map_or(0, |code| code.data().into()),
        part_tokens,
        below,
    })
}

/// Returns the location of the chunk underlying a patch.
fn below(
    desk: &Desk,
    state: &MetaState,
    now: Now,
    session: SessionId,
    row: &ChunkRow,
) -> Result<Option<pb::Below>, CallError> {
    let parts = row.below.as_ref().and_then(|below| Some((below, state.chunk(below.chunk)?)));
    let Some((below, parts)) = parts else { return Ok(None) };
    let chunk = location(desk, state, now, (session, None), &(row.index, below.chunk, parts))?;
    Ok(Some(pb::Below { chunk: Some(Box::new(chunk)), patched: ranges_to_wire(&below.patched) }))
}

fn addresses(known: Vec<(ServerId, String)>) -> Vec<pb::ServerAddress> {
    let address = |(server, address): (ServerId, String)| pb::ServerAddress { server: server.raw(), address };
    known.into_iter().map(address).collect()
}

/// Returns the location of a file's chunk for a session, the nearest copy first.
pub(super) fn location(
    desk: &Desk,
    state: &MetaState,
    now: Now,
    (session, reader): (SessionId, Option<&Place<'_>>),
    found: &(ChunkIndex, ChunkId, ChunkRow),
) -> Result<pb::ChunkLocation, CallError> {
    let (index, chunk, row) = found;
    let (servers, nearest) = match &row.layout {
        Layout::Striped(stripe) => (desk.registry.in_order(stripe.servers()), 0),
        // If copies differ or may diverge, all readers must try them in the same order.
        Layout::Copies(copies) => match reader.filter(|_| row.is_quiet()) {
            Some(reader) => desk.registry.nearest_first(reader, *chunk, copies, now.mono),
            None => (desk.registry.addresses(*chunk, copies, now.mono), 0),
        },
    };
    if servers.iter().all(|(_, address)| address.is_empty()) {
        return Err(unknown_servers());
    }
    let (servers, nearest) = match row.layout {
        Layout::Copies(_) => desk.registry.with_damaged_copies((servers, nearest), *chunk, row.committed),
        Layout::Striped(_) => (servers, nearest),
    };
    let (servers, code) = (addresses(servers), row.layout.code());
    Ok(pb::ChunkLocation {
        index: index.raw(),
        chunk: chunk.raw(),
        version: row.committed.raw(),
        valid_length: row.valid_length,
        servers,
        nearest,
        token: desk.tokens.for_reading(now, session, *chunk, row.committed),
        // A lapsed writer may have died in the middle of a write.
        differs: row.differs || row.lease.is_some_and(|holder| !state.session_is_active(holder)),
        data_parts: code.map_or(0, |code| code.data().into()),
        below: below(desk, state, now, session, row)?.map(Box::new),
    })
}

/// Returns the error for a chunk whose servers are not yet known here. Proceeding without them would treat their copies
/// as lost.
pub(super) fn unknown_servers() -> CallError {
    let message = "this master has yet to hear of the chunkservers that have it".into();
    CallError::Unavailable { message }
}

/// Returns the addresses of all masters in the group.
pub(super) fn master_addresses(group: &Group) -> Vec<String> {
    group.members().members.iter().map(|member| member.address.clone()).collect()
}
