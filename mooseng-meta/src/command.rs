//! Namespace commands. Each is stored in an [`Entry`] of the masters' log.
//!
//! The leader fixes every nondeterministic input (the time, a chunk's servers, random ids) before proposing and
//! includes it in the entry, so all replicas produce the same rows.
//!
//! Each command family has one module with its types, encoding and dispatch.

mod attr;
mod batch;
mod class;
mod cluster;
mod content;
mod deferred;
mod delegated;
mod entry;
mod join_token;
mod lock;
mod name;
mod region;
mod repair;
mod trash;

use mooseng_types::{FileName, FormatVersion, FsError, InodeId, RequestId, TimeNs};

pub use self::attr::AttrCommand;
pub use self::batch::{BATCH_MAX, CommandBatch};
pub use self::class::{ClassCommand, SET_CLASS_MAX};
pub use self::cluster::ClusterCommand;
pub use self::content::ContentCommand;
pub use self::deferred::DeferredChange;
pub use self::delegated::DelegatedOp;
pub use self::join_token::TokenCommand;
pub use self::lock::LockCommand;
pub use self::name::NameCommand;
pub use self::region::RegionCommand;
pub use self::repair::RepairCommand;
pub use self::trash::{PURGE_MAX, TrashCommand};

use crate::codec::{CodecError, Reader, Writer};
use crate::lease_conflict::LeaseConflict;
pub use crate::op::commit::CommittedChunk;
pub use crate::op::rename::RenameMode;
pub use crate::op::xattr::XattrMode;
use crate::response::Response;
use crate::tables::Tables;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{LateChange, MovesLeases, OwnChange};

/// Command tags. A tag is never reused.
mod tag {
    pub(super) const BOOTSTRAP: u8 = 1;
    pub(super) const OPEN_SESSION: u8 = 2;
    pub(super) const CLOSE_SESSION: u8 = 3;
    pub(super) const REGISTER_SERVER: u8 = 4;
    pub(super) const CREATE: u8 = 5;
    pub(super) const LINK: u8 = 6;
    pub(super) const UNLINK: u8 = 7;
    pub(super) const RMDIR: u8 = 8;
    pub(super) const RENAME: u8 = 9;
    pub(super) const SET_ATTR: u8 = 10;
    pub(super) const SET_XATTR: u8 = 11;
    pub(super) const REMOVE_XATTR: u8 = 12;
    pub(super) const GRANT_WRITE: u8 = 13;
    pub(super) const COMMIT_WRITE: u8 = 14;
    pub(super) const WRITE_INLINE: u8 = 15;
    pub(super) const RELEASE_LEASE: u8 = 16;
    pub(super) const ADD_REPLICA: u8 = 17;
    pub(super) const REMOVE_REPLICA: u8 = 18;
    pub(super) const REAP_ORPHANS: u8 = 19;
    pub(super) const FORGET_DEAD: u8 = 20;
    pub(super) const RAISE_LEVEL: u8 = 21;
    pub(super) const INDEX_CHUNKS: u8 = 22;
    pub(super) const BATCH: u8 = 23;
    pub(super) const CREATE_CLASS: u8 = 48;
    pub(super) const CHANGE_CLASS: u8 = 49;
    pub(super) const REMOVE_CLASS: u8 = 50;
    pub(super) const SET_CLASS: u8 = 51;
    pub(super) const REGISTER_PLACED_SERVER: u8 = 52;
    pub(super) const BEGIN_SETTLE: u8 = 53;
    pub(super) const END_SETTLE: u8 = 54;
    pub(super) const SET_SERVER_MODE: u8 = 55;
    pub(super) const FORGET_SERVER: u8 = 56;
    pub(super) const SET_VALUE: u8 = 60;
    pub(super) const SET_TOPOLOGY: u8 = 61;
    pub(super) const RESTORE: u8 = 64;
    pub(super) const PURGE: u8 = 65;
    pub(super) const CREATE_KEEPING_CLASS: u8 = 66;
    pub(super) const CHANGE_KEEPING_CLASS: u8 = 67;
    pub(super) const RESHAPE: u8 = 68;
    pub(super) const MOVE_PART: u8 = 69;
    pub(super) const GRANT_PARTS: u8 = 70;
    pub(super) const COMMIT_PATCHES: u8 = 71;
    pub(super) const DEFERRED: u8 = 72;
    pub(super) const DELEGATED: u8 = 73;
    pub(super) const RESERVE_INODES: u8 = 74;
    pub(super) const LAPSE_SESSION: u8 = 75;
    pub(super) const REVOKE_LEASE: u8 = 76;
    pub(super) const CONFIGURE_REGIONS: u8 = 77;
    pub(super) const SET_REGION_STATE: u8 = 78;
    pub(super) const PLACE_MASTER: u8 = 79;
    pub(super) const ADJUST_CLOCK: u8 = 80;
    pub(super) const RECORD_EVENTS: u8 = 90;
    pub(super) const CREATE_JOIN_TOKEN: u8 = 100;
    pub(super) const REDEEM_JOIN_TOKEN: u8 = 101;
    pub(super) const REVOKE_JOIN_TOKEN: u8 = 102;
    pub(super) const IMPORT_CLASSES: u8 = 110;
    pub(super) const CREATE_UNNAMED: u8 = 140;
    pub(super) const WHITEOUT: u8 = 141;
    pub(super) const SET_ACCESS_TIME: u8 = 142;
    pub(super) const LOCK: u8 = 120;
    pub(super) const UNLOCK: u8 = 121;
    pub(super) const DENY_LOCK: u8 = 122;
    pub(super) const DELEGATE_LOCKS: u8 = 123;
    pub(super) const RETURN_LOCKS: u8 = 124;
    pub(super) const REVOKE_LOCKS: u8 = 125;
    pub(super) const ACKNOWLEDGE_REVOCATION: u8 = 126;
    pub(super) const CREATE_WITH_LOCKS: u8 = 127;
    pub(super) const SET_ACL: u8 = 130;
    pub(super) const SET_FLAGS: u8 = 131;
    pub(super) const CREATE_UMASKED: u8 = 132;
    pub(super) const COMMIT_BLOCKS: u8 = 160;
    pub(super) const FALLOCATE: u8 = 161;
}

/// One entry of the log that changes the namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The leader's hybrid clock, used as the timestamp of the command's changes.
    pub stamp: TimeNs,
    /// The originating client request; `None` for commands that the masters initiate.
    pub request: Option<Request>,
    /// The command to apply.
    pub command: Command,
}

/// Identifies a request so that it executes exactly once, however often it is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// The session and its sequence number.
    pub id: RequestId,
    /// The client has received the replies to all lower numbers, which may be discarded. Never above the request's own
    /// number.
    pub acked_below: u64,
}

/// A namespace command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Names and directories.
    Name(NameCommand),
    /// Attributes.
    Attr(AttrCommand),
    /// File content.
    Content(ContentCommand),
    /// Copies and final deletion.
    Repair(RepairCommand),
    /// The cluster, its clients and its chunkservers.
    Cluster(ClusterCommand),
    /// Storage classes.
    Class(ClassCommand),
    /// Deleted objects that can be restored.
    Trash(TrashCommand),
    /// Several changes to names, attributes and inline content.
    Batch(CommandBatch),
    /// A file change that a client writes back after a delay.
    Late(DeferredChange),
    /// A delegated operation that a client has already performed.
    Own(DelegatedOp),
    /// File locks.
    Lock(LockCommand),
}

/// The files whose write leases may have changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseChanges {
    /// No file.
    None,
    /// This file.
    Of(InodeId),
    /// Several files.
    Any,
}

impl From<CommandBatch> for Command {
    fn from(batch: CommandBatch) -> Self {
        Self::Batch(batch)
    }
}

impl Command {
    /// Rejects a command with an invalid length before it is proposed.
    pub fn check(&self) -> Result<(), FsError> {
        match self {
            Self::Name(command) => command.check(),
            Self::Attr(command) => command.check(),
            Self::Content(command) => command.check(),
            Self::Class(command) => command.check(),
            Self::Batch(batch) => batch.check(),
            Self::Late(deferred) => deferred.check(),
            Self::Own(delegated) => delegated.check(),
            Self::Trash(command) => command.check(),
            Self::Lock(command) => command.check(),
            Self::Repair(_) | Self::Cluster(_) => Ok(()),
        }
    }

    /// Returns the lowest format version that allows the command in the log.
    #[must_use]
    pub fn format_version(&self) -> FormatVersion {
        match self {
            Self::Class(command) => command.format_version(),
            Self::Lock(command) => command.format_version(),
            Self::Trash(_) => FormatVersion::ADMINISTRATION,
            Self::Batch(batch) => batch.format_version(),
            Self::Late(deferred) => deferred.format_version(),
            Self::Own(delegated) => delegated.format_version(),
            Self::Cluster(command) => command.format_version(),
            Self::Repair(command) => command.format_version(),
            Self::Content(command) => command.format_version(),
            Self::Name(command) => command.format_version(),
            Self::Attr(command) => command.format_version(),
        }
    }

    /// Executes the command. Nothing changes if it returns `Err`.
    pub(crate) fn run(&self, t: &mut Tables, stamp: TimeNs) -> Result<Response, FsError> {
        match self {
            Self::Name(command) => command.run(t, stamp),
            Self::Attr(command) => command.run(t, stamp),
            Self::Content(command) => command.run(t, stamp),
            Self::Repair(command) => command.run(t),
            Self::Cluster(command) => command.run(t, stamp),
            Self::Class(command) => command.run(t, stamp),
            Self::Trash(command) => command.run(t, stamp),
            Self::Lock(command) => command.run(t, stamp),
            Self::Batch(batch) => batch.run(t, stamp),
            Self::Late(deferred) => deferred.run(t),
            Self::Own(delegated) => delegated.run(t),
        }
    }

    /// Returns another session's lease that would block the command. There is none for a batch, whose changes are
    /// refused individually, or for a write-back, whose sender holds the leases.
    pub(crate) fn lease_conflict(&self, t: &Tables) -> Option<LeaseConflict> {
        match self {
            Self::Content(command) => command.lease_conflict(t),
            Self::Attr(command) => command.lease_conflict(t),
            Self::Name(_)
            | Self::Repair(_)
            | Self::Cluster(_)
            | Self::Class(_)
            | Self::Trash(_)
            | Self::Batch(_)
            | Self::Late(_)
            | Self::Lock(_)
            | Self::Own(_) => None,
        }
    }

    /// Whether the command consists only of delegated operations.
    #[must_use]
    pub fn is_delegated(&self) -> bool {
        match self {
            Self::Own(_) => true,
            Self::Lock(command) => command.change().is_some_and(Self::is_delegated),
            Self::Batch(batch) => batch.changes().iter().all(Self::is_delegated),
            _ => false,
        }
    }

    /// Calls `with` for each inode, identified by number in the command, whose content, attributes or names it changes
    /// or returns.
    pub fn each_object(&self, with: &mut impl FnMut(InodeId)) {
        match self {
            Self::Name(command) => command.each_object(with),
            Self::Attr(command) => with(command.inode()),
            Self::Content(command) => with(command.inode()),
            Self::Batch(batch) => batch.changes().iter().for_each(|change| change.each_object(with)),
            Self::Late(deferred) => deferred.change().each_object(with),
            Self::Own(delegated) => delegated.change().each_object(with),
            Self::Lock(command) => command.change().into_iter().for_each(|change| change.each_object(with)),
            Self::Trash(TrashCommand::Restore { parent, .. }) => with(*parent),
            Self::Repair(_) | Self::Cluster(_) | Self::Class(_) | Self::Trash(_) => {}
        }
    }

    /// Calls `with` with the directory and name of each entry that the command removes or moves.
    pub fn each_name(&self, with: &mut impl FnMut(InodeId, &FileName)) {
        match self {
            Self::Name(command) => command.each_name(with),
            Self::Batch(batch) => batch.changes().iter().for_each(|change| change.each_name(with)),
            Self::Own(delegated) => delegated.change().each_name(with),
            Self::Lock(command) => command.change().into_iter().for_each(|change| change.each_name(with)),
            Self::Attr(_)
            | Self::Content(_)
            | Self::Repair(_)
            | Self::Cluster(_)
            | Self::Class(_)
            | Self::Trash(_)
            | Self::Late(_) => {}
        }
    }

    /// Returns the files whose write leases may change when the command is applied.
    #[must_use]
    pub fn lease_changes(&self) -> LeaseChanges {
        match self {
            Self::Content(command) => LeaseChanges::Of(command.inode()),
            Self::Attr(command) => command.shortened().map_or(LeaseChanges::None, LeaseChanges::Of),
            Self::Cluster(command) => command.lease_changes(),
            Self::Repair(command) => command.lease_changes(),
            Self::Lock(command) => command.lease_changes(),
            Self::Batch(batch) => batch.lease_changes(),
            Self::Late(deferred) => deferred.lease_changes(),
            Self::Name(_) | Self::Class(_) | Self::Trash(_) | Self::Own(_) => LeaseChanges::None,
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(crate) fn payload(&self) -> usize {
        match self {
            Self::Name(command) => command.payload(),
            Self::Attr(command) => command.payload(),
            Self::Content(command) => command.payload(),
            Self::Class(command) => command.payload(),
            Self::Batch(batch) => batch.payload(),
            Self::Late(deferred) => deferred.payload(),
            Self::Own(delegated) => delegated.payload(),
            Self::Cluster(command) => command.payload(),
            Self::Lock(command) => command.change().map_or(0, Self::payload),
            Self::Repair(_) | Self::Trash(_) => 0,
        }
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Name(command) => command.encode(w),
            Self::Attr(command) => command.encode(w),
            Self::Content(command) => command.encode(w),
            Self::Repair(command) => command.encode(w),
            Self::Cluster(command) => command.encode(w),
            Self::Class(command) => command.encode(w),
            Self::Trash(command) => command.encode(w),
            Self::Lock(command) => command.encode(w),
            Self::Batch(batch) => batch.encode(w),
            Self::Late(deferred) => deferred.encode(w),
            Self::Own(delegated) => delegated.encode(w),
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let tag = r.u8()?;
        if let Some(command) = LockCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        match CommandBatch::decode(tag, r)? {
            Some(batch) => Ok(Self::Batch(batch)),
            None => Self::decode_tagged(tag, r),
        }
    }

    /// Decodes one non-batch command.
    fn decode_one(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let tag = r.u8()?;
        Self::decode_tagged(tag, r)
    }

    fn decode_tagged(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        if let Some(command) = NameCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(command) = AttrCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(command) = ContentCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(command) = RepairCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(command) = ClusterCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(command) = ClassCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(command) = TrashCommand::decode(tag, r)? {
            return Ok(command.into());
        }
        if let Some(deferred) = DeferredChange::decode(tag, r)? {
            return Ok(deferred.into());
        }
        if let Some(delegated) = DelegatedOp::decode(tag, r)? {
            return Ok(delegated.into());
        }
        Err(CodecError::Value("command"))
    }
}
