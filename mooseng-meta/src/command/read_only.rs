//! The commands that a read-only cell, or a snapshot, accepts.
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use mooseng_types::lock::LockMode;
use mooseng_types::{FileName, FormatVersion, FsError, InodeId};

use super::exempt::exempt_commands;
use super::{AttrCommand, ClassCommand, Command, ContentCommand, LockCommand, NameCommand, TrashCommand};
use crate::op::{local, lost_found};
use crate::reply::Reply;
use crate::role::RoleStage;
use crate::tables::Tables;

impl Command {
    /// Returns the result of a command that would change an object of a snapshot, or `None` if it changes no such
    /// object and runs as usual.
    pub(super) fn result_in_snapshot(&self, tables: &Tables) -> Option<Result<Reply, FsError>> {
        let trees = &tables.rows.trees;
        if trees.snapshots.is_empty() {
            return None;
        }
        let mut is_in_snapshot = false;
        match self {
            Self::Attr(AttrCommand::SetAccessTime { inode, .. }) => {
                return trees.shows(*inode).then_some(Ok(Reply::Done));
            }
            // The changes inside these are checked when they run.
            Self::Batch(_) | Self::Lock(_) => {}
            Self::Class(ClassCommand::Set { inodes, .. }) => {
                is_in_snapshot = inodes.iter().any(|inode| trees.shows(*inode))
            }
            Self::Name(_)
            | Self::Attr(_)
            | Self::Content(_)
            | Self::Late(_)
            | Self::Own(_)
            | Self::Trash(TrashCommand::Restore { .. })
            | exempt_commands!() => self.each_object(&mut |inode| is_in_snapshot |= trees.shows(inode)),
        }
        is_in_snapshot.then_some(Err(FsError::ReadOnly))
    }

    /// Returns the result in a read-only cell, or `None` if the command runs there as usual.
    pub(super) fn read_only_result(&self, tables: &Tables) -> Option<Result<Reply, FsError>> {
        let is_accepted = match self {
            Self::Attr(AttrCommand::SetAccessTime { .. }) => return Some(Ok(Reply::Done)),
            Self::Name(NameCommand::RemoveAs { change, .. }) => {
                return Self::Name(*change.clone()).read_only_result(tables);
            }
            Self::Name(NameCommand::Unlink { parent, name } | NameCommand::Rmdir { parent, name }) => {
                is_local_entry(tables, *parent, name)
            }
            // A frozen cell is handing the role of primary to another, or is a member that is being removed. It still
            // accepts locks, because either may be aborted. If a handover completes, the mount fences their holder.
            Self::Lock(_)
                if tables.role.stage == RoleStage::Frozen
                    && tables.format_version >= FormatVersion::RESILIENCE =>
            {
                true
            }
            // An exclusive lock would not exclude the clients of the primary.
            Self::Lock(LockCommand::Set { lock, unlock, .. }) => *unlock || lock.mode == LockMode::Shared,
            Self::Content(command) => matches!(command, ContentCommand::ReleaseLease { .. }),
            Self::Lock(LockCommand::Delegate { .. })
            | Self::Class(ClassCommand::Set { .. })
            | Self::Trash(TrashCommand::Restore { .. })
            | Self::Name(_)
            | Self::Attr(_)
            | Self::Late(_)
            | Self::Own(_) => false,
            // The changes inside a batch or a lock command are checked when they run.
            Self::Batch(_)
            | Self::Lock(
                LockCommand::Deny
                | LockCommand::Return { .. }
                | LockCommand::Revoke { .. }
                | LockCommand::Acknowledge { .. }
                | LockCommand::Create { .. },
            )
            | exempt_commands!() => true,
        };
        (!is_accepted).then_some(Err(FsError::ReadOnly))
    }
}

/// Whether an entry is a local-only directory or is in one. Such a directory has the files of a former primary that its
/// successor never received, and users may remove those even from a read-only cell.
fn is_local_entry(tables: &Tables, parent: InodeId, name: &FileName) -> bool {
    let parent = lost_found::resolve(tables, parent);
    local::is_local(tables, parent)
        || tables.dentry(parent, name).is_some_and(|dentry| local::is_local(tables, dentry.inode))
}
