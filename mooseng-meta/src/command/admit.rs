//! Checks the commands of a confined session. The matches here and in each family's `admit` are exhaustive, so a new
//! command needs a decision.
//!
//! A session is *confined* if it is limited to an export. Its *actor* is the user whose permissions the masters
//! enforce. Without squash there is none, and the session may act as root within its export.

use bytes::Bytes;
use mooseng_types::lock::LockMode;
use mooseng_types::permission::{CAPABILITIES, SEARCH, WRITE};
use mooseng_types::{AclKind, FileName, FsError, InodeId, SetAttr, SetTime};

use super::admission::{Admission, unchanged};
use super::{AttrCommand, ClusterCommand, Command, DelegatedOp, LockCommand, NameCommand, ReserveChunks};
use crate::key;
use crate::op::lost_found;
use crate::op::view::View;

impl View<'_> {
    /// Checks a command as if it were applied now. The changes inside a batch are checked when they run.
    pub fn check_command(&self, command: &Command) -> Result<(), FsError> {
        self.admit(command).map(drop)
    }

    pub(crate) fn admit(&self, command: &Command) -> Result<Admission, FsError> {
        match command {
            Command::Name(command) => command.admit(self).map(Admission::replacing),
            Command::Attr(command) => command.admit(self),
            Command::Content(command) => command.admit(self),
            Command::Lock(command) => unchanged(self.check_lock(command)),
            Command::Own(delegated) => self.admit_delegated(delegated),
            Command::Late(deferred) => unchanged(
                self.check_command(deferred.change()).and_then(|()| self.check_own_time(deferred.change())),
            ),
            Command::Batch(_)
            | Command::Cluster(ClusterCommand::CloseSession { .. } | ClusterCommand::RestartSession { .. }) => {
                unchanged(Ok(()))
            }
            Command::Cluster(ClusterCommand::ReserveInodes | ClusterCommand::RefuseGrowth) => {
                unchanged(self.check_writable())
            }
            Command::Cluster(ClusterCommand::Quota(command)) => unchanged(command.admit(self)),
            // The command both returns old reservations and makes a new one. A session that may not write can still do
            // the former, so its command is replaced by one that reserves no ids.
            Command::Cluster(ClusterCommand::ReserveChunks(command)) => {
                let returning = || ReserveChunks { count: 0, ..ReserveChunks::clone(command) };
                Ok(Admission::replacing(self.check_writable().is_err().then(returning)))
            }
            Command::Cluster(_) | Command::Repair(_) | Command::Class(_) | Command::Trash(_) => {
                Err(FsError::NotPermitted)
            }
        }
    }

    fn admit_delegated(&self, delegated: &DelegatedOp) -> Result<Admission, FsError> {
        let target = |parent, name| {
            self.tables.dentry(lost_found::resolve(self.tables, parent), name).map(|dentry| dentry.inode)
        };
        match delegated.change() {
            // A create that is sent again only reads, and its directory may have lost the write permission since.
            Command::Name(NameCommand::Create { parent, name, .. })
                if target(*parent, name) == Some(delegated.inode())
                    && self.check_access(*parent, SEARCH).is_ok() =>
            {
                unchanged(Ok(()))
            }
            Command::Name(change) => Ok(Admission::replacing(
                change.admit(self)?.map(|admitted| delegated.with_change(admitted.into())),
            )),
            // The change is checked when it runs. If it does not run, the reply has this object's attributes.
            change => {
                self.check_writable()?;
                self.need(delegated.inode())?;
                unchanged(self.check_own_time(change))
            }
        }
    }

    /// Checks a change that brings its own time. An empty `SetAttr` needs no permission, but would set the ctime to
    /// that time. It is therefore checked as if it also set the mtime.
    fn check_own_time(&self, change: &Command) -> Result<(), FsError> {
        let Command::Attr(AttrCommand::SetAttr { inode, change, .. }) = change else { return Ok(()) };
        let touching = SetAttr { mtime: change.mtime.or(Some(SetTime::Now)), ..*change };
        self.check_rule(*inode, |actor, attr, acl| actor.check_set_attr(attr, acl, &touching).map(drop))
    }

    /// Like `check_entries`, but the export's part of `lost+found` needs no permission.
    pub(super) fn check_directory(&self, directory: InodeId) -> Result<(), FsError> {
        if directory == InodeId::LOST_AND_FOUND { Ok(()) } else { self.check_entries(directory) }
    }

    /// Checks that an entry may be removed or replaced, if it exists. A directory that moves to another parent must
    /// itself be writable, as in `rename(2)`.
    pub(super) fn check_removal(
        &self,
        parent: InodeId,
        name: &FileName,
        changes_parent: bool,
    ) -> Result<(), FsError> {
        self.check_directory(parent)?;
        let Some(actor) = self.confinement.actor() else { return Ok(()) };
        let directory = lost_found::resolve(self.tables, parent);
        let Some(dentry) = self.tables.dentry(directory, name) else { return Ok(()) };
        let row = self.tables.need(dentry.inode)?;
        actor.check_sticky(&self.tables.need(directory)?.attr(directory), &row.attr(dentry.inode))?;
        let is_writable =
            || self.apply_rule(dentry.inode, &row, |actor, attr, acl| actor.permits(attr, acl, WRITE));
        let is_denied = changes_parent && row.is_dir() && is_writable() == Some(false);
        if is_denied { Err(FsError::AccessDenied) } else { Ok(()) }
    }

    /// An access ACL sets the mode, and so clears set-group-ID for a foreign group as `chmod` does.
    pub(super) fn setting_acl(&self, inode: InodeId, kind: Option<AclKind>) -> Admission {
        let before = if kind == Some(AclKind::Access) { self.dropping_set_id(inode) } else { None };
        Admission { before: before.into_iter().collect(), ..Admission::default() }
    }

    /// Returns the commands that keep a file, whose content is about to change, from running with privileges.
    pub(super) fn dropping_privileges(&self, inode: InodeId) -> Vec<Command> {
        let Some(row) =
            self.tables.inode(inode).filter(|row| row.is_file() && self.confinement.actor().is_some())
        else {
            return Vec::new();
        };
        let has_capabilities =
            row.xattr_names > 0 && self.tables.rows.contains(&key::xattr(inode, CAPABILITIES));
        let removal = || AttrCommand::RemoveXattr { inode, name: Bytes::from_static(CAPABILITIES) }.into();
        self.dropping_set_id(inode).into_iter().chain(has_capabilities.then(removal)).collect()
    }

    /// Returns the command that clears the set-ID bits which the actor may not keep, if the object has any.
    fn dropping_set_id(&self, inode: InodeId) -> Option<Command> {
        let actor = self.confinement.actor()?;
        let row = self.tables.inode(inode)?;
        let bits = actor.foreign_set_id_bits(&row.attr(inode));
        if bits == 0 {
            return None;
        }
        let change = SetAttr { mode: Some(row.mode & !bits), ..SetAttr::default() };
        Some(AttrCommand::SetAttr { inode, change, session: None }.into())
    }

    /// Checks that the session may take a lock of this mode. An exclusive one would let a reader stall the writers.
    pub fn check_lock_mode(&self, inode: InodeId, mode: LockMode) -> Result<(), FsError> {
        self.check_read(inode)?;
        if mode == LockMode::Shared { Ok(()) } else { self.check_writable() }
    }

    fn check_lock(&self, command: &LockCommand) -> Result<(), FsError> {
        match command {
            LockCommand::Set { inode, lock, unlock: false } => self.check_lock_mode(*inode, lock.mode),
            LockCommand::Delegate { inode, .. } => self.check_lock_mode(*inode, LockMode::Exclusive),
            // These give up what the session holds, or wrap changes that are checked when they run.
            LockCommand::Set { unlock: true, .. }
            | LockCommand::Deny
            | LockCommand::Return { .. }
            | LockCommand::Acknowledge { .. }
            | LockCommand::Create { .. } => Ok(()),
            LockCommand::Revoke { .. } => Err(FsError::NotPermitted),
        }
    }
}
