//! Namespace commands. Each is stored in an [`Entry`] of the masters' log.
//!
//! The leader fixes every nondeterministic input (the time, a chunk's servers, random ids) before proposing and
//! includes it in the entry, so all replicas produce the same rows.
//!
//! Each command family has one module with its types, encoding and dispatch.

mod admission;
mod admit;
mod attr;
mod batch;
mod capture;
mod cell;
mod class;
mod cluster;
mod confine;
mod content;
mod deferred;
mod delegated;
mod entry;
mod exempt;
mod export;
mod growth;
mod inherit;
mod install;
mod join_token;
mod lock;
mod members;
mod merge;
mod name;
mod pin;
mod quota;
mod read_only;
mod region;
mod repair;

mod reserve_chunks;
mod role;
mod security;
mod snapshot;
mod stage;
mod tag;
mod tail;
mod timeline;
mod trash;
mod tree;

use mooseng_types::{FileName, FormatVersion, FsError, InodeId, RequestId, TimeNs};

pub use self::attr::AttrCommand;
pub use self::batch::{BATCH_MAX, CommandBatch};
pub use self::cell::CellCommand;
pub use self::class::{ClassCommand, SET_CLASS_MAX};
pub use self::cluster::ClusterCommand;
pub use self::confine::ConfineCommand;
pub use self::content::ContentCommand;
pub use self::deferred::DeferredChange;
pub use self::delegated::DelegatedOp;
pub use self::export::ExportCommand;
pub use self::inherit::InheritCommand;
pub use self::install::{INSTALL_ROWS_MAX, InstallCommand, InstallStep};
pub use self::join_token::TokenCommand;
pub use self::lock::LockCommand;
pub use self::members::MemberCommand;
pub use self::merge::{MERGE_PATHS_MAX, MergeCommand};
pub use self::name::NameCommand;
pub use self::name::Replacement;
pub use self::pin::PinCommand;
#[doc(hidden)]
pub use self::quota::QuotaCommand;
pub use self::region::RegionCommand;
pub use self::repair::RepairCommand;
pub use self::reserve_chunks::ReserveChunks;
pub use self::role::RoleCommand;
pub use self::security::SecurityCommand;
pub use self::snapshot::SnapshotCommand;
pub use self::stage::{STAGE_STEPS_MAX, StageCommand, StageStep};
pub use self::timeline::TimelineCommand;
pub use self::trash::{PURGE_MAX, TrashCommand};
#[doc(hidden)]
pub use self::tree::TreeCommand;

use crate::codec::{CodecError, Reader, Writer};
use crate::lease_conflict::LeaseConflict;
pub use crate::op::commit::CommittedChunk;
pub use crate::op::rename::RenameMode;
pub use crate::op::xattr::XattrMode;
use crate::reply::Reply;
use crate::tables::Tables;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{LateChange, MovesLeases, OwnChange};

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

    /// Executes a command that no confinement forbids. Nothing changes if it returns `Err`.
    fn run_admitted(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if let Some(result) = self.result_in_snapshot(tables) {
            return result;
        }
        if tables.cells().is_read_only()
            && let Some(result) = self.read_only_result(tables)
        {
            return result;
        }
        if self.awaited_tail(tables).is_some() {
            // The command depends on the length of a file with an open tail. `LeaseHeld` makes the client try again
            // later.
            Err(FsError::LeaseHeld)
        } else if tables.is_shared() {
            // A shared cell has no quotas.
            self.run_captured(tables, stamp)
        } else if tables.quotas.limits.is_empty() {
            self.dispatch(tables, stamp)
        } else {
            self.run_within_quotas(tables, stamp)
        }
    }

    /// Whether the command adds metadata, and may be refused with `ENOSPC` while the masters lack space. Changes that a
    /// client has already accepted from a program must not be refused, and neither may a batch that contains one.
    pub(crate) fn is_refusable_growth(&self, tables: &Tables) -> bool {
        match self {
            Self::Name(command) => command.is_refusable_growth(tables),
            Self::Attr(command) => command.is_refusable_growth(),
            Self::Lock(command) => command.change().is_some_and(|change| change.is_refusable_growth(tables)),
            Self::Batch(batch) => {
                let is_accepted = |command: &Self| {
                    command.is_delegated() || matches!(command, Self::Late(_) | Self::Content(_))
                };
                !batch.changes().iter().any(is_accepted)
                    && batch.changes().iter().any(|change| change.is_refusable_growth(tables))
            }
            Self::Content(_)
            | Self::Repair(_)
            | Self::Cluster(_)
            | Self::Class(_)
            | Self::Trash(_)
            | Self::Late(_)
            | Self::Own(_) => false,
        }
    }

    fn dispatch(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::Name(command) => command.run(tables, stamp),
            Self::Attr(command) => command.run(tables, stamp),
            Self::Content(command) => command.run(tables, stamp),
            Self::Repair(command) => command.run(tables, stamp),
            Self::Cluster(command) => command.run(tables, stamp),
            Self::Class(command) => command.run(tables, stamp),
            Self::Trash(command) => command.run(tables, stamp),
            Self::Lock(command) => command.run(tables, stamp),
            Self::Batch(batch) => batch.run(tables, stamp),
            Self::Late(deferred) => deferred.run(tables),
            Self::Own(delegated) => delegated.run(tables),
        }
    }

    /// Returns another session's lease that would block the command. There is none for a batch, whose changes are
    /// refused individually, or for a write-back, whose sender holds the leases.
    pub(crate) fn lease_conflict(&self, tables: &Tables) -> Option<LeaseConflict> {
        match self {
            Self::Content(command) => command.lease_conflict(tables),
            Self::Attr(command) => command.lease_conflict(tables),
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

    /// Whether the command may change what other cells [inherit](crate::inheritance) from the root cell.
    #[must_use]
    pub fn changes_inherited_rows(&self) -> bool {
        match self {
            Self::Class(command) => !matches!(command, ClassCommand::Set { .. }),
            Self::Cluster(command) => matches!(
                command,
                ClusterCommand::RegisterServer { .. }
                    | ClusterCommand::SetServerMode { .. }
                    | ClusterCommand::ForgetServer { .. }
                    | ClusterCommand::SetValue { .. }
                    | ClusterCommand::SetTopology { .. }
                    | ClusterCommand::RaiseLevel { .. }
            ),
            _ => false,
        }
    }

    /// Whether the command has a delegated operation. The rest of such a batch is content that was buffered with it.
    #[must_use]
    pub fn is_delegated(&self) -> bool {
        match self {
            Self::Own(_) => true,
            Self::Lock(command) => command.change().is_some_and(Self::is_delegated),
            Self::Batch(batch) => batch.changes().iter().any(Self::is_delegated),
            _ => false,
        }
    }

    /// Calls `with` for each inode whose content, attributes or names the command changes or returns. This covers only
    /// the inodes that the command gives by number; `each_name` covers those that it gives by name.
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
            Self::Cluster(ClusterCommand::Cell(command)) => command.each_object(with),
            Self::Repair(_) | Self::Cluster(_) | Self::Class(_) | Self::Trash(_) => {}
        }
    }

    /// Calls `with` with the directory and name of each entry that the command removes, moves or pins.
    pub fn each_name(&self, with: &mut impl FnMut(InodeId, &FileName)) {
        match self {
            Self::Name(command) => command.each_name(with),
            Self::Cluster(ClusterCommand::Cell(command)) => command.each_name(with),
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
