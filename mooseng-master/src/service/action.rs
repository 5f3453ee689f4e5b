//! What a handler gets with a request, and what it decides: a reply, a wait or a command to propose.

use bytes::Bytes;
use mooseng_meta::event::Event;
use mooseng_meta::security::{NodeCertificate, NodeId};
use mooseng_meta::{Command, Member, Request};
use mooseng_protocol::frame::Header;
use mooseng_protocol::join::Application;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::lock::LockOwner;
use mooseng_types::quota::Account;
use mooseng_types::{CellId, ChunkId, ChunkIndex, FsError, InodeId, SessionId};
use prost::Message;

use crate::conn::ConnId;
use crate::group::Now;
use crate::lease::{Creation, EntryChange, Waits};
use crate::lock::Verdict;
use crate::raft::MembershipChange;
use crate::registry::sessions::ClientId;

/// The sender and the header of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Envelope<'a> {
    pub(super) from: &'a Principal,
    pub(super) conn: ConnId,
    pub(super) header: Header,
    /// The cell to which the connection is bound.
    pub(super) cell: CellId,
    pub(super) now: Now,
}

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
    /// A membership change of a cell's group that must be committed first, with a human-readable description.
    MembershipChange(CellId, MembershipChange, Member, String),
}

/// The data needed to reply once the command is applied.
#[derive(Debug)]
pub(crate) enum Context {
    /// An empty reply.
    Empty,
    /// The attributes.
    Attr,
    /// The attributes of a new file whose delegation this session returns.
    Returning(SessionId),
    /// The attributes after a commit that has asked to open the tail of this chunk.
    Tail(ChunkId),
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
    /// A new session, with its read lease epoch and the regions to send to its client.
    OpenedSession(ClientId, u64, Option<Box<pb::RegionMap>>),
    /// The end of a session.
    ClosedSession(SessionId),
    /// A chunkserver's number.
    Registered(Box<schema::RegisterServerRequest>),
    /// The membership of the master group changed.
    Changed(String),
    /// A storage class was created or changed.
    PutClass,
    /// A class was created for a request that assigns it.
    DerivedClass,
    /// Objects were assigned a class.
    SetClass,
    /// A deleted object was restored.
    Restored,
    /// Several deleted objects were restored. Each has its result if that was known in advance, and otherwise `None`,
    /// which the batch's next reply fills in.
    RestoredBatch(Vec<Option<schema::RestoredObject>>),
    /// Deleted objects were purged.
    Purged,
    /// A setting was changed.
    Setting(&'static str),
    /// A join token was created, used or revoked.
    JoinToken(TokenReply),
    /// The security policy or a certificate was changed.
    Security(Box<SecurityReply>),
    /// An export was created, changed or removed, as planned here.
    Export(pb::Export),
    /// The topology was changed.
    Topology,
    /// The regions were changed, as these notes describe.
    Regions(Vec<String>),
    /// The cell map was changed. The reply lacks only a created cell.
    Cells(pb::ChangeCellsReply),
    /// The cluster's format version was raised.
    Upgraded(pb::UpgradeReply),
    /// The context of each change in a batch.
    Batch(Vec<Context>),
    /// A change that the event log records, with its own context.
    Audited(Box<(Event, Context)>),
    /// The finished reply to a change, which waits only until its event is recorded.
    Recorded(Vec<u8>),
    /// A request with this sender and body is dispatched again once the command is applied.
    Again(Box<(Principal, Bytes)>),
    /// The reply if the command succeeds.
    Prepared(Vec<u8>),
    /// A session asked for credit.
    Credit(SessionId, Account),
    /// Reserved inode numbers.
    Reserved,
    /// A chunk reservation of this session, which asked for this many ids.
    ReservedChunks(SessionId, u32),
    /// A lock was requested or released.
    Lock(LockAttempt),
    /// The revocations that this session has yet to acknowledge.
    Revocations(SessionId),
}

pub(super) fn respond(reply: &impl Message) -> Result<Action, CallError> {
    Ok(Action::Reply(reply.encode_to_vec()))
}

/// A mutating request.
#[derive(Debug)]
pub(crate) struct ChangeRequest {
    /// The session and sequence number of the request.
    pub(crate) meta: Option<pb::RequestMeta>,
    pub(crate) command: Command,
    /// The data needed to build the reply.
    pub(crate) context: Context,
    /// The user for whom the sticky bit is checked.
    pub(crate) remover: Option<u32>,
}

impl ChangeRequest {
    pub(crate) fn new(meta: Option<pb::RequestMeta>, command: impl Into<Command>, context: Context) -> Self {
        Self { meta, command: command.into(), context, remover: None }
    }
}

/// What a committed token command is answered with.
#[derive(Debug)]
pub(crate) enum TokenReply {
    /// The status of this token.
    Status { id: u64, with_secret: bool },
    /// This machine's keys, and its certificates unless it gets shared keys in their place.
    Grant(Box<Application>, Option<Vec<pb::JoinCertificate>>),
}

/// The reply that follows a security command.
#[derive(Debug)]
pub(crate) enum SecurityReply {
    /// The new status.
    Status,
    /// The state of a revoked node.
    Revoked(NodeId),
    /// A new certificate, which is handed out only once it is recorded.
    Issued(Vec<Bytes>, NodeCertificate),
}

/// The data needed to reply to a `SetLockRequest`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockAttempt {
    pub(super) inode: InodeId,
    pub(super) owner: LockOwner,
    /// Its place in the queue, or the number of its probe; otherwise 0.
    pub(super) ticket: u64,
    /// The leader's decision, from which the command was chosen.
    pub(super) verdict: Result<Verdict, FsError>,
}
