//! Commands that change directory entries.

mod encoding;
mod replace;

use bytes::Bytes;
use mooseng_types::permission::{Actor, SET_GID};
use mooseng_types::quota::PREPAID;
use mooseng_types::{Accessor, FileKind, FileName, FormatVersion, FsError, InodeId, NewObject, TimeNs};

pub use self::replace::Replacement;
use super::Command;
use crate::conflict::Resolution;
use crate::op::Place;
use crate::op::rename::RenameMode;
use crate::op::view::View;
use crate::op::{conflict, create, lost_found, rename, reserve, unlink, unnamed};
use crate::reply::Reply;
use crate::tables::Tables;

/// A change to directory entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NameCommand {
    /// `mkdir(2)`, `mknod(2)`, `symlink(2)` and `open(2)` with `O_CREAT | O_EXCL`.
    Create {
        /// The directory.
        parent: InodeId,
        /// The new name.
        name: FileName,
        /// The type of the new object.
        kind: FileKind,
        /// Permission bits, with the umask already applied.
        mode: u16,
        /// The bits that the umask has removed from `mode`. They count if the directory has a default ACL.
        umasked: u16,
        /// Owner.
        uid: u32,
        /// Group, unless it is inherited from the directory.
        gid: u32,
        /// Device number; 0 for other types.
        rdev: u32,
        /// Symbolic link target; empty for other types.
        target: Bytes,
    },
    /// `link(2)`.
    Link {
        /// The object.
        inode: InodeId,
        /// The directory of its new name.
        new_parent: InodeId,
        /// The new name.
        new_name: FileName,
    },
    /// `unlink(2)`.
    Unlink {
        /// The directory.
        parent: InodeId,
        /// The name to remove.
        name: FileName,
    },
    /// `rmdir(2)`.
    Rmdir {
        /// The parent directory.
        parent: InodeId,
        /// The name to remove.
        name: FileName,
    },
    /// `renameat2(2)`.
    Rename {
        /// The old directory.
        parent: InodeId,
        /// The old name.
        name: FileName,
        /// The new directory.
        new_parent: InodeId,
        /// The new name.
        new_name: FileName,
        /// The behavior if the target exists.
        mode: RenameMode,
    },
    /// `open(2)` with `O_TMPFILE`.
    CreateUnnamed {
        /// The directory whose group, default ACL and storage class apply.
        parent: InodeId,
        /// Permission bits, with the umask already applied.
        mode: u16,
        /// The bits that the umask has removed from `mode`.
        umasked: u16,
        /// Owner.
        uid: u32,
        /// Group, unless it is inherited from the directory.
        gid: u32,
        /// Whether the file may get a name (no `O_EXCL`).
        is_linkable: bool,
    },
    /// `renameat2(2)` with `RENAME_WHITEOUT`.
    Whiteout {
        /// The old directory.
        parent: InodeId,
        /// The old name, which the whiteout gets.
        name: FileName,
        /// The new directory.
        new_parent: InodeId,
        /// The new name.
        new_name: FileName,
        /// Whether to fail if the target exists.
        no_replace: bool,
        /// The whiteout's owner.
        uid: u32,
        /// Its group, unless it is inherited from the directory.
        gid: u32,
    },
    /// Resolves a conflict in a shared directory. Gives `ESTALE` if one of its versions has changed.
    Resolve(Box<Resolution>),
    /// Gives `EPERM` if the sticky bit protects one of the change's names from a user.
    RemoveAs {
        /// The user.
        uid: u32,
        /// An `Unlink`, `Rmdir`, `Rename`, `Whiteout` or `Replace`.
        change: Box<Self>,
    },
    /// Gives a name to an unnamed file, under a precondition.
    Replace(Box<Replacement>),
    /// Like `CreateUnnamed`, for a linkable file that is [prepaid](mooseng_types::quota::PREPAID).
    CreatePrepaid {
        /// The directory whose group, default ACL and storage class apply.
        parent: InodeId,
        /// Permission bits, with the umask already applied.
        mode: u16,
        /// The bits that the umask has removed from `mode`.
        umasked: u16,
        /// Owner.
        uid: u32,
        /// Group, unless it is inherited from the directory.
        gid: u32,
    },
}

impl From<NameCommand> for Command {
    fn from(command: NameCommand) -> Self {
        Self::Name(command)
    }
}

impl NameCommand {
    pub(super) fn check(&self) -> Result<(), FsError> {
        match self {
            Self::Create { kind, target, .. } => create::check(*kind, target),
            Self::RemoveAs { change, .. } => change.check(),
            Self::Replace(replace) => replace.check(),
            Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. }
            | Self::CreateUnnamed { .. }
            | Self::CreatePrepaid { .. }
            | Self::Resolve(_)
            | Self::Whiteout { .. } => Ok(()),
        }
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::Create { umasked: 1.., .. } => FormatVersion::POSIX,
            Self::CreatePrepaid { .. } => FormatVersion::INTEGRITY,
            Self::CreateUnnamed { .. } | Self::Whiteout { .. } => FormatVersion::POSIX,
            Self::Resolve(_) => FormatVersion::CELLS,
            Self::RemoveAs { .. } | Self::Replace(_) => FormatVersion::RESILIENCE,
            Self::Create { .. }
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. } => FormatVersion::FIRST,
        }
    }

    pub(super) fn each_object(&self, with: &mut impl FnMut(InodeId)) {
        match self {
            Self::Create { parent, .. }
            | Self::Unlink { parent, .. }
            | Self::Rmdir { parent, .. }
            | Self::CreateUnnamed { parent, .. }
            | Self::CreatePrepaid { parent, .. } => {
                with(*parent);
            }
            Self::Link { inode: one, new_parent: other, .. }
            | Self::Whiteout { parent: one, new_parent: other, .. }
            | Self::Rename { parent: one, new_parent: other, .. } => {
                with(*one);
                with(*other);
            }
            Self::RemoveAs { change, .. } => change.each_object(with),
            Self::Replace(replace) => {
                with(replace.parent);
                if let Some((inode, ..)) = &replace.new {
                    with(*inode);
                }
            }
            Self::Resolve(resolution) => {
                with(resolution.parent);
                for (_, inode) in resolution.versions() {
                    with(*inode);
                }
            }
        }
    }

    pub(super) fn each_name(&self, with: &mut impl FnMut(InodeId, &FileName)) {
        match self {
            Self::Unlink { parent, name } | Self::Rmdir { parent, name } => with(*parent, name),
            Self::RemoveAs { change, .. } => change.each_name(with),
            Self::Replace(replace) => with(replace.parent, &replace.name),
            Self::Rename { parent, name, new_parent, new_name, .. }
            | Self::Whiteout { parent, name, new_parent, new_name, .. } => {
                with(*parent, name);
                with(*new_parent, new_name);
            }
            Self::Create { .. }
            | Self::Link { .. }
            | Self::CreateUnnamed { .. }
            | Self::CreatePrepaid { .. }
            | Self::Resolve(_) => {}
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::Create { name, target, .. } => name.as_bytes().len() + target.len(),
            Self::Resolve(resolution) => size_of_val(resolution.discard.as_slice()),
            Self::Replace(replace) => {
                replace.new.as_ref().map_or(0, |(_, name, value)| name.len() + value.len())
            }
            Self::RemoveAs { change, .. } => change.payload(),
            Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. }
            | Self::CreateUnnamed { .. }
            | Self::CreatePrepaid { .. }
            | Self::Whiteout { .. } => 0,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        self.run_with(tables, stamp, None)
    }

    /// Like `run`, but a created object gets the `reserved` inode number, if any.
    pub(super) fn run_with(
        &self,
        tables: &mut Tables,
        stamp: TimeNs,
        reserved: Option<InodeId>,
    ) -> Result<Reply, FsError> {
        match self {
            Self::Create { parent, name, kind, mode, umasked, uid, gid, rdev, target } => {
                let object = NewObject {
                    kind: *kind,
                    mode: *mode,
                    uid: *uid,
                    gid: *gid,
                    rdev: *rdev,
                    target_bytes: target.len() as u64,
                };
                if let Some(inode) = reserved
                    && *parent == InodeId::LOST_AND_FOUND
                {
                    // The next step may create `lost+found`, and a refused command must change nothing, so the
                    // reservation is checked first.
                    reserve::reservation_of(tables, inode)?;
                }
                let parent = create::lost_found::resolve_or_create(tables, stamp, *parent)?;
                let options = create::Options { target: target.clone(), umasked: *umasked, reserved };
                create::create(tables, stamp, parent, name, &object, options)
            }
            Self::Link { inode, new_parent, new_name } => {
                create::link(tables, stamp, *inode, *new_parent, new_name)
            }
            Self::Unlink { parent, name } => {
                unlink::unlink(tables, stamp, lost_found::resolve(tables, *parent), name)
            }
            Self::Rmdir { parent, name } => {
                unlink::rmdir(tables, stamp, lost_found::resolve(tables, *parent), name)
            }
            Self::Rename { parent, name, new_parent, new_name, mode } => {
                let old = Place { dir: lost_found::resolve(tables, *parent), name };
                // The next step may create `lost+found`, and a refused command must change nothing, so the source is
                // checked first.
                if *new_parent == InodeId::LOST_AND_FOUND {
                    let moved = tables.dentry(old.dir, name).ok_or(FsError::NotFound)?;
                    (tables.need(old.dir)?.flags | tables.need(moved.inode)?.flags).check_unrestricted()?;
                }
                let dir = create::lost_found::resolve_or_create(tables, stamp, *new_parent)?;
                let new = Place { dir, name: new_name };
                rename::rename(tables, stamp, old, new, *mode)
            }
            Self::CreateUnnamed { parent, mode, umasked, uid, gid, is_linkable } => unnamed::create(
                tables,
                stamp,
                *parent,
                &regular_file(*mode, *uid, *gid),
                *umasked,
                *is_linkable,
            ),
            Self::CreatePrepaid { parent, mode, umasked, uid, gid } => {
                let file = NewObject { rdev: PREPAID, ..regular_file(*mode, *uid, *gid) };
                unnamed::create(tables, stamp, *parent, &file, *umasked, true)
            }
            Self::Whiteout { parent, name, new_parent, new_name, no_replace, uid, gid } => {
                let old = Place { dir: *parent, name };
                let new = Place { dir: *new_parent, name: new_name };
                let mode = if *no_replace { RenameMode::NoReplace } else { RenameMode::Replace };
                rename::leaving_whiteout(tables, stamp, old, new, mode, *uid, *gid)
            }
            Self::Resolve(resolution) => conflict::resolve(tables, stamp, resolution),
            Self::Replace(replace) => replace.run(tables, stamp),
            Self::RemoveAs { uid, change } => {
                change.check_sticky(tables, *uid).and_then(|()| change.run(tables, stamp))
            }
        }
    }

    fn check_sticky(&self, tables: &Tables, uid: u32) -> Result<(), FsError> {
        let attr = |inode| tables.inode(inode).map(|row| row.attr(inode));
        let check = |parent: InodeId, name: &FileName| {
            let parent = lost_found::resolve(tables, parent);
            let both = attr(parent).zip(tables.dentry(parent, name).and_then(|dentry| attr(dentry.inode)));
            let actor = Actor::One(Accessor { uid, groups: &[] });
            match both {
                Some((directory, object)) => actor.check_sticky(&directory, &object),
                None => Ok(()),
            }
        };
        match self {
            // An existing target gives `EEXIST`, regardless of its owner.
            Self::Rename { parent, name, mode: RenameMode::NoReplace, .. }
            | Self::Whiteout { parent, name, no_replace: true, .. } => check(*parent, name),
            _ => {
                let mut verdict = Ok(());
                self.each_name(&mut |parent, name| {
                    if verdict.is_ok() {
                        verdict = check(parent, name);
                    }
                });
                verdict
            }
        }
    }

    /// Checks the command for a confined session. Returns it with squashed ids, if it creates an object under squash.
    pub(super) fn admit(&self, view: &View<'_>) -> Result<Option<Self>, FsError> {
        view.check_writable()?;
        match self {
            Self::Create { parent, kind, rdev, .. } => {
                view.check_directory(*parent)?;
                view.confinement.actor().map_or(Ok(()), |actor| actor.check_kind(*kind, *rdev))?;
            }
            Self::CreateUnnamed { parent, .. } | Self::CreatePrepaid { parent, .. } => {
                view.check_entries(*parent)?
            }
            Self::Link { inode, new_parent, .. } => {
                // A file whose remaining names are all outside the export must not be linked back into it. So a file
                // that has names must be visible to a view without the session, whatever the session itself may still
                // access.
                if view.need(*inode)?.nlink > 0 {
                    View::new(view.tables, view.confinement, None).need(*inode)?;
                }
                view.check_entries(*new_parent)?;
                view.check_rule(*inode, |actor, attr, acl| actor.check_link(attr, acl))?;
            }
            Self::Unlink { parent, name } | Self::Rmdir { parent, name } => {
                view.check_removal(*parent, name, false)?;
            }
            Self::Rename { parent, name, new_parent, new_name, mode } => {
                let moves = parent != new_parent;
                view.check_removal(*parent, name, moves)?;
                view.check_removal(*new_parent, new_name, moves && *mode == RenameMode::Exchange)?;
            }
            Self::Whiteout { parent, name, new_parent, new_name, .. } => {
                view.check_removal(*parent, name, parent != new_parent)?;
                view.check_removal(*new_parent, new_name, false)?;
            }
            Self::RemoveAs { uid, change } => {
                return Ok(change
                    .admit(view)?
                    .map(|admitted| Self::RemoveAs { uid: *uid, change: admitted.into() }));
            }
            Self::Resolve(_) => return Err(FsError::NotPermitted),
            Self::Replace(replace) => replace.admit(view)?,
        }
        Ok(self.squashed(view))
    }

    /// Returns the command with the ids that the session may not use replaced by the export's anonymous ones. Returns
    /// `None` if the export does not squash, or if the command creates no object.
    fn squashed(&self, view: &View<'_>) -> Option<Self> {
        let actor = view.confinement.actor()?;
        let mut command = self.clone();
        let (parent, uid, gid, mode) = match &mut command {
            Self::Create { parent, uid, gid, kind: FileKind::Directory, .. }
            | Self::Whiteout { parent, uid, gid, .. } => (*parent, uid, gid, None),
            Self::Create { parent, uid, gid, mode, .. }
            | Self::CreateUnnamed { parent, uid, gid, mode, .. }
            | Self::CreatePrepaid { parent, uid, gid, mode, .. } => (*parent, uid, gid, Some(mode)),
            Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. }
            | Self::RemoveAs { .. }
            | Self::Replace(_)
            | Self::Resolve(_) => return None,
        };
        *uid = if actor.has_uid(*uid) { *uid } else { view.confinement.anon_uid };
        *gid = if actor.has_gid(*gid) { *gid } else { view.confinement.anon_gid };
        // A new file must not be set-group-ID for a group that the session lacks. It may inherit such a group from a
        // set-group-ID directory, or from `lost+found`, whose alias has no row to check.
        let has_own_group =
            view.tables.inode(parent).is_some_and(|dir| dir.mode & SET_GID == 0 || actor.has_gid(dir.gid));
        if let Some(mode) = mode
            && !has_own_group
        {
            *mode &= !SET_GID;
        }
        Some(command)
    }

    pub(super) fn is_refusable_growth(&self, tables: &Tables) -> bool {
        match self {
            // An existing name must give `EEXIST` and not `ENOSPC`, because `mkdir -p` and `O_CREAT` rely on that.
            Self::Create { parent, name, .. } | Self::Link { new_parent: parent, new_name: name, .. } => {
                *parent != InodeId::LOST_AND_FOUND && tables.dentry(*parent, name).is_none()
            }
            Self::CreateUnnamed { .. } | Self::CreatePrepaid { .. } => true,
            Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename { .. }
            | Self::Whiteout { .. }
            | Self::RemoveAs { .. }
            | Self::Replace(_)
            | Self::Resolve(_) => false,
        }
    }
}

fn regular_file(mode: u16, uid: u32, gid: u32) -> NewObject {
    NewObject { kind: FileKind::File, mode, uid, gid, rdev: 0, target_bytes: 0 }
}
