//! Checks the commands of a confined session. The matches are exhaustive, so a new command needs a decision here.

use bytes::Bytes;
use mooseng_types::lock::LockMode;
use mooseng_types::permission::{CAPABILITIES, SEARCH, SET_GID, WRITE};
use mooseng_types::{AclKind, FileKind, FileName, FsError, InodeId, SetAttr, SetTime};

use super::{
    AttrCommand, ClusterCommand, Command, ContentCommand, DelegatedOp, LockCommand, NameCommand, RenameMode,
    ReserveChunks,
};
use crate::key;
use crate::op::lost_found;
use crate::op::view::View;

/// How an admitted command runs.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Commands that first remove privileges from the object.
    pub(crate) before: Vec<Command>,
    /// What runs in its place, with squashed ids and modes.
    pub(crate) replacement: Option<Command>,
    /// Whether it succeeds without running.
    pub(crate) is_skipped: bool,
}

impl Admission {
    fn replacing(command: Option<impl Into<Command>>) -> Self {
        Self { replacement: command.map(Into::into), ..Self::default() }
    }
}

fn unchanged(check: Result<(), FsError>) -> Result<Admission, FsError> {
    check.map(|()| Admission::default())
}

impl View<'_> {
    /// Checks a command as if it were applied now. The changes inside a batch are checked when they run.
    pub fn check_command(&self, command: &Command) -> Result<(), FsError> {
        self.admit(command).map(drop)
    }

    pub(crate) fn admit(&self, command: &Command) -> Result<Admission, FsError> {
        match command {
            Command::Name(command) => self.admit_name(command).map(Admission::replacing),
            Command::Attr(command) => self.admit_attr(command),
            Command::Content(command) => self.admit_content(command),
            Command::Lock(command) => unchanged(self.check_lock(command)),
            Command::Own(delegated) => self.admit_delegated(delegated),
            Command::Late(deferred) => unchanged(
                self.check_command(deferred.change()).and_then(|()| self.check_own_time(deferred.change())),
            ),
            Command::Batch(_) | Command::Cluster(ClusterCommand::CloseSession { .. }) => unchanged(Ok(())),
            Command::Cluster(ClusterCommand::ReserveInodes | ClusterCommand::RefuseGrowth) => {
                unchanged(self.check_writable())
            }
            // A session that may not write still returns its reservations.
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
        let target =
            |parent, name| self.t.dentry(lost_found::resolve(self.t, parent), name).map(|it| it.inode);
        match delegated.change() {
            // A create that is sent again only reads, and its directory may have lost the write permission since.
            Command::Name(NameCommand::Create { parent, name, .. })
                if target(*parent, name) == Some(delegated.inode())
                    && self.check_access(*parent, SEARCH).is_ok() =>
            {
                unchanged(Ok(()))
            }
            Command::Name(change) => {
                Ok(Admission::replacing(self.admit_name(change)?.map(|it| delegated.with_change(it.into()))))
            }
            // The change is checked when it runs. If it does not run, the reply has this object's attributes.
            change => {
                self.check_writable().and(self.need(delegated.inode()))?;
                unchanged(self.check_own_time(change))
            }
        }
    }

    /// Checks a change that brings its own time. An empty `SetAttr` needs no permission, but would set the ctime to it.
    fn check_own_time(&self, change: &Command) -> Result<(), FsError> {
        let Command::Attr(AttrCommand::SetAttr { inode, change, .. }) = change else { return Ok(()) };
        let touching = SetAttr { mtime: change.mtime.or(Some(SetTime::Now)), ..*change };
        self.check_rule(*inode, |actor, attr, acl| actor.check_set_attr(attr, acl, &touching).map(drop))
    }

    /// Returns the command with squashed ids, if it creates an object under squash.
    fn admit_name(&self, command: &NameCommand) -> Result<Option<NameCommand>, FsError> {
        self.check_writable()?;
        match command {
            NameCommand::Create { parent, kind, rdev, .. } => {
                self.check_directory(*parent)?;
                self.confinement.actor().map_or(Ok(()), |actor| actor.check_kind(*kind, *rdev))?;
            }
            NameCommand::CreateUnnamed { parent, .. } => self.check_entries(*parent)?,
            NameCommand::Link { inode, new_parent, .. } => {
                // A file whose remaining names are outside does not come back.
                if self.need(*inode)?.nlink > 0 {
                    View::new(self.t, self.confinement, None).need(*inode)?;
                }
                self.check_entries(*new_parent)?;
                self.check_rule(*inode, |actor, attr, acl| actor.check_link(attr, acl))?;
            }
            NameCommand::Unlink { parent, name } | NameCommand::Rmdir { parent, name } => {
                self.check_removal(*parent, name, false)?;
            }
            NameCommand::Rename { parent, name, new_parent, new_name, mode } => {
                let moves = parent != new_parent;
                self.check_removal(*parent, name, moves)?;
                self.check_removal(*new_parent, new_name, moves && *mode == RenameMode::Exchange)?;
            }
            NameCommand::Whiteout { parent, name, new_parent, new_name, .. } => {
                self.check_removal(*parent, name, parent != new_parent)?;
                self.check_removal(*new_parent, new_name, false)?;
            }
            NameCommand::RemoveAs { uid, change } => {
                return Ok(self
                    .admit_name(change)?
                    .map(|it| NameCommand::RemoveAs { uid: *uid, change: it.into() }));
            }
            NameCommand::Resolve(_) => return Err(FsError::NotPermitted),
        }
        Ok(self.squashed(command))
    }

    /// Like `check_entries`, but the export's part of `lost+found` needs no permission.
    fn check_directory(&self, directory: InodeId) -> Result<(), FsError> {
        if directory == InodeId::LOST_AND_FOUND { Ok(()) } else { self.check_entries(directory) }
    }

    /// Checks that an entry may be removed or replaced, if it exists. A directory that changes its parent is written to.
    fn check_removal(&self, parent: InodeId, name: &FileName, changes_parent: bool) -> Result<(), FsError> {
        self.check_directory(parent)?;
        let Some(actor) = self.confinement.actor() else { return Ok(()) };
        let directory = lost_found::resolve(self.t, parent);
        let Some(dentry) = self.t.dentry(directory, name) else { return Ok(()) };
        let row = self.t.need(dentry.inode)?;
        actor.check_sticky(&self.t.need(directory)?.attr(directory), &row.attr(dentry.inode))?;
        let is_writable =
            || self.apply_rule(dentry.inode, &row, |actor, attr, acl| actor.permits(attr, acl, WRITE));
        let is_denied = changes_parent && row.is_dir() && is_writable() == Some(false);
        if is_denied { Err(FsError::AccessDenied) } else { Ok(()) }
    }

    fn squashed(&self, command: &NameCommand) -> Option<NameCommand> {
        let actor = self.confinement.actor()?;
        let mut command = command.clone();
        let (parent, uid, gid, mode) = match &mut command {
            NameCommand::Create { parent, uid, gid, kind: FileKind::Directory, .. }
            | NameCommand::Whiteout { parent, uid, gid, .. } => (*parent, uid, gid, None),
            NameCommand::Create { parent, uid, gid, mode, .. }
            | NameCommand::CreateUnnamed { parent, uid, gid, mode, .. } => (*parent, uid, gid, Some(mode)),
            NameCommand::Link { .. }
            | NameCommand::Unlink { .. }
            | NameCommand::Rmdir { .. }
            | NameCommand::Rename { .. }
            | NameCommand::RemoveAs { .. }
            | NameCommand::Resolve(_) => return None,
        };
        *uid = if actor.has_uid(*uid) { *uid } else { self.confinement.anon_uid };
        *gid = if actor.has_gid(*gid) { *gid } else { self.confinement.anon_gid };
        // A directory may pass on a foreign group, and so may `lost+found`, which has no row under its alias.
        let has_own_group =
            self.t.inode(parent).is_some_and(|dir| dir.mode & SET_GID == 0 || actor.has_gid(dir.gid));
        if let Some(mode) = mode.filter(|_| !has_own_group) {
            *mode &= !SET_GID;
        }
        Some(command)
    }

    fn admit_attr(&self, command: &AttrCommand) -> Result<Admission, FsError> {
        match command {
            AttrCommand::SetAccessTime { inode, .. } => {
                let is_skipped = self.check_writable().and_then(|()| self.check_read(*inode)).is_err();
                Ok(Admission { is_skipped, ..Admission::default() })
            }
            _ if self.confinement.read_only => Err(FsError::ReadOnly),
            AttrCommand::SetAttr { inode, change, session } => {
                let row = self.need(*inode)?;
                let checked =
                    self.apply_rule(*inode, &row, |actor, attr, acl| actor.check_set_attr(attr, acl, change));
                let Some(change) = checked.transpose()? else { return unchanged(Ok(())) };
                let before = change.size.map_or_else(Vec::new, |_| self.dropping_privileges(*inode));
                // A mode that comes with a truncation must not bring the dropped bits back.
                let foreign = self.apply_rule(*inode, &row, |actor, attr, _| actor.foreign_set_id_bits(attr));
                let dropped = foreign.filter(|_| change.size.is_some()).unwrap_or(0);
                let change = SetAttr { mode: change.mode.map(|mode| mode & !dropped), ..change };
                let command = AttrCommand::SetAttr { inode: *inode, change, session: *session };
                Ok(Admission { before, ..Admission::replacing(Some(command)) })
            }
            // A writer's kernel removes the capabilities before it writes.
            AttrCommand::RemoveXattr { inode, name } if name == CAPABILITIES => {
                unchanged(self.check_write(*inode))
            }
            AttrCommand::SetXattr { inode, name, .. } | AttrCommand::RemoveXattr { inode, name } => {
                self.check_rule(*inode, |actor, attr, acl| actor.check_set_xattr(attr, acl, name))?;
                Ok(self.setting_acl(*inode, AclKind::of_attribute(name)))
            }
            AttrCommand::SetAcl { inode, kind, value, .. } => {
                self.check_owner(*inode)?;
                Ok(self.setting_acl(*inode, Some(*kind).filter(|_| !value.is_empty())))
            }
            AttrCommand::SetFlags { inode, flags } => unchanged(self.check_rule(*inode, |actor, attr, _| {
                let is_unchanged = flags.restrictions() == attr.flags().restrictions();
                (is_unchanged && actor.has_uid(attr.uid)).then_some(()).ok_or(FsError::NotPermitted)
            })),
        }
    }

    /// An access ACL sets the mode, and so clears set-group-ID for a foreign group as `chmod` does.
    fn setting_acl(&self, inode: InodeId, kind: Option<AclKind>) -> Admission {
        let before = kind.filter(|kind| *kind == AclKind::Access).and_then(|_| self.dropping_set_id(inode));
        Admission { before: before.into_iter().collect(), ..Admission::default() }
    }

    fn admit_content(&self, command: &ContentCommand) -> Result<Admission, FsError> {
        let inode = match command {
            // The data is on the chunkservers already, under a lease that was granted when the session could write.
            ContentCommand::CommitWrite { inode, chunks, .. }
                if self.holds_lease(*inode, chunks.iter().map(|it| it.index)) =>
            {
                return Ok(Admission { before: self.dropping_privileges(*inode), ..Admission::default() });
            }
            ContentCommand::ReleaseLease { inode, indexes, .. } => {
                let is_held = self.holds_lease(*inode, indexes.iter().copied());
                return unchanged(if is_held { Ok(()) } else { self.need(*inode).map(drop) });
            }
            ContentCommand::GrantWrite { inode, .. }
            | ContentCommand::GrantParts { inode, .. }
            | ContentCommand::JoinChain { inode, .. }
            | ContentCommand::CommitWrite { inode, .. }
            | ContentCommand::CommitPacked { inode, .. }
            | ContentCommand::WriteInline { inode, .. } => *inode,
            ContentCommand::Fallocate(it) => it.inode,
        };
        self.check_write(inode)?;
        Ok(Admission { before: self.dropping_privileges(inode), ..Admission::default() })
    }

    /// Returns the commands that keep a file, whose content is about to change, from running with privileges.
    fn dropping_privileges(&self, inode: InodeId) -> Vec<Command> {
        let Some(row) = self.t.inode(inode).filter(|row| row.is_file() && self.confinement.actor().is_some())
        else {
            return Vec::new();
        };
        let has_capabilities = row.xattr_names > 0 && self.t.rows.contains(&key::xattr(inode, CAPABILITIES));
        let removal = || AttrCommand::RemoveXattr { inode, name: Bytes::from_static(CAPABILITIES) }.into();
        self.dropping_set_id(inode).into_iter().chain(has_capabilities.then(removal)).collect()
    }

    fn dropping_set_id(&self, inode: InodeId) -> Option<Command> {
        let (actor, row) = (self.confinement.actor()?, self.t.inode(inode)?);
        let bits = Some(actor.foreign_set_id_bits(&row.attr(inode))).filter(|bits| *bits != 0)?;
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
