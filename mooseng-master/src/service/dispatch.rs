//! Routes requests to their handlers. Generated protocol types do not go beyond the service.
//!
//! [`dispatch`] replies to reads immediately, and turns changes into a [`Command`] to propose.

use bytes::Bytes;
use mooseng_meta::event::Event;
use mooseng_meta::{Command, Member, MetaState, Request};
use mooseng_protocol::convert::{BadMessage, request_id};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkIndex, FormatVersion, InodeId, ServerId, SessionId, Setting};
use prost::Message;

use super::admin::{self, balance, classes, health, regions, rescue, servers, settings, topology, trash};
use super::join::{self, TokenReply};
use super::locks::{self, LockAttempt};
use super::scans::Scan;
use super::{Service, chunkserver, metadata};
use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::lease::{Creation, EntryChange, Waits};
use crate::raft::MembershipChange;
use crate::registry::sessions::ClientId;

/// The outcome of dispatching a request.
#[derive(Debug)]
pub(crate) enum Action {
    /// The reply's body.
    Reply(Vec<u8>),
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
pub(crate) enum Context {
    /// An empty reply.
    Empty,
    /// The attributes.
    Attr,
    /// The attributes of an object that got a new link in this directory.
    Linked(InodeId),
    /// The attributes of a created object, and its creator's rights.
    Creation(Creation),
    /// The post-operation attributes of the two directories, which may be the same.
    EntryChange(EntryChange),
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
    /// A join token was created, used or revoked.
    JoinToken(TokenReply),
    /// The topology was changed.
    Topology,
    /// The regions were changed, as these notes describe.
    Regions(Vec<String>),
    /// The cluster's format version was raised.
    Upgraded(pb::UpgradeReply),
    /// The context of each change in a batch.
    Batch(Vec<Context>),
    /// A change that the event log records, with its own context.
    Audited(Box<(Event, Context)>),
    /// The finished reply to a change, which waits only until its event is recorded.
    Recorded(Vec<u8>),
    /// Reserved inode numbers.
    Reserved,
    /// A lock was requested or released.
    Lock(LockAttempt),
    /// The revocations that this session has yet to acknowledge.
    Revocations(SessionId),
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

/// Refuses a feature that needs a higher format version; the error explains how to upgrade.
pub(super) fn require_version(state: &MetaState, needed: FormatVersion, what: &str) -> Result<(), CallError> {
    let level = state.format_version();
    if level >= needed {
        return Ok(());
    }
    rejected(format!(
        "the cluster is at format version {level}, {what} need format version {needed}: mooseng cluster upgrade"
    ))
}

pub(super) fn respond(reply: &impl Message) -> Result<Action, CallError> {
    Ok(Action::Reply(reply.encode_to_vec()))
}

/// Replies to a request, or returns the command to propose for it.
pub(super) fn dispatch(
    service: &mut Service,
    groups: &mut Groups,
    now: Now,
    from: &Principal,
    conn: ConnId,
    header: Header,
    body: Bytes,
) -> Result<Action, CallError> {
    match header.kind {
        pb::ClusterStatusRequest::KIND => admin::cluster_status(service, groups, now),
        pb::CheckRequest::KIND | pb::FindNamesRequest::KIND | pb::ListTrashRequest::KIND => {
            let scan = match header.kind {
                pb::CheckRequest::KIND => Scan::Check,
                pb::FindNamesRequest::KIND => Scan::for_names(&decode(body)?)?,
                _ => Scan::Trash(InodeId::from_raw(decode::<pb::ListTrashRequest>(body)?.from)),
            };
            service.scans.request(groups.root_mut(), now.mono, (conn, header), scan, &mut service.out)?;
            Ok(Action::Later(CellId::ROOT))
        }
        pb::RestoreTrashRequest::KIND => trash::restore(groups.root(), now.mono, decode(body)?),
        pb::PurgeTrashRequest::KIND => trash::purge(groups.root(), decode(body)?),
        pb::AddMasterRequest::KIND => admin::add_master(groups.root(), now.mono, &decode(body)?),
        pb::RemoveMasterRequest::KIND => {
            admin::remove_master(service, groups.root(), now.mono, &decode(body)?)
        }
        pb::TransferLeaderRequest::KIND => {
            admin::transfer_leader(groups.root_mut(), now.mono, &decode(body)?)
        }
        pb::UpgradeRequest::KIND => admin::upgrade(service, groups.root(), now.mono, &decode(body)?),
        pb::ChunkHealthRequest::KIND => health::chunk_health(service, groups, now.mono),
        pb::RescueChunkRequest::KIND => rescue::accept(service, groups, now, &decode(body)?),
        pb::BalanceStatusRequest::KIND => balance::status(service, groups, now, &decode(body)?),
        pb::ListChunksRequest::KIND => health::list_chunks(service, groups, now, &decode(body)?),
        kind if (0x0520..=0x052f).contains(&kind) => {
            classes::dispatch(service, groups.root(), now.mono, kind, body)
        }
        kind if (0x0530..=0x053f).contains(&kind) => servers::dispatch(service, groups, now, kind, body),
        kind if (0x0550..=0x055f).contains(&kind) => {
            settings::dispatch(service, groups.root(), now.mono, kind, body)
        }
        kind if (0x0560..=0x056f).contains(&kind) => {
            topology::dispatch(service, groups.root(), now.mono, kind, body)
        }
        kind if (0x0570..=0x057f).contains(&kind) => {
            regions::dispatch(service, groups.root(), now, kind, body)
        }
        0x05b0..=0x05b7 => join::dispatch(groups.root(), now, header.kind, body),
        pb::RestartRequest::KIND => {
            service.out.restart(conn, header, decode::<pb::RestartRequest>(body)?.instance);
            Ok(Action::Later(CellId::ROOT))
        }
        kind if (0x0590..=0x059f).contains(&kind) => activity(service, groups, now, (conn, header), body),
        pb::HeartbeatRequest::KIND => {
            let tuning = groups.root().state().tuning(service.config.repair.tuning);
            chunkserver::heartbeat(&mut service.registry, groups, tuning, now, conn, decode(body)?)
        }
        pb::ChunkReportRequest::KIND => {
            let report: pb::ChunkReportRequest = decode(body)?;
            let scope = chunkserver::report(&mut service.registry, groups, &report)?;
            service.chunks_reported(now.mono, ServerId::from_raw(report.server), &scope);
            respond(&pb::ChunkReportReply {})
        }
        pb::RegisterServerRequest::KIND => {
            chunkserver::register(&mut service.registry, groups.root(), now.mono, conn, decode(body)?)
        }
        pb::FollowerReadRequest::KIND => {
            service.follower_read(groups.root(), now.mono, (conn, header), decode(body)?)
        }
        0x0130..=0x0134 | 0x05c0..=0x05c1 => locks::dispatch(service, groups, now, from, header.kind, body),
        kind if kind & 0xff00 == 0x0100 => metadata::dispatch(service, groups, now, from, conn, kind, body),
        kind => Err(CallError::Rejected {
            message: format!("a master does not serve {} ({kind:#x})", rpc::name(kind)),
        }),
    }
}

/// Routes the requests about sessions and events.
fn activity(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    (conn, header): (ConnId, Header),
    body: Bytes,
) -> Result<Action, CallError> {
    match header.kind {
        pb::ListSessionsRequest::KIND => admin::sessions::list(service, groups, now.mono, &decode(body)?),
        pb::EvictSessionRequest::KIND => {
            service.begin_eviction(groups, now.mono, (conn, header), &decode(body)?)
        }
        pb::ListEventsRequest::KIND => admin::event_log::list(groups.root(), now.mono, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

/// Converts the request's identity to the form that the state uses.
pub(super) fn request(meta: Option<&pb::RequestMeta>) -> Result<Request, BadMessage> {
    let (id, acked_below) = request_id(meta)?;
    Ok(Request { id, acked_below })
}
