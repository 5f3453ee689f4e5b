//! Checks the permissions of declared identities, and of callers that an export squashes (docs/design/exports.md).
//!
//! No kernel checks the identity that a program declares to the library. Behind a mount, the kernel lets a squashed
//! root pass, and under all squash it checks nothing, because a user's files belong to another identity. The masters
//! do check squashed callers, but would refuse a buffered change only after the program has seen it succeed. For any
//! other caller behind a mount, every check here returns at once.

use mooseng_env::procfs;
use mooseng_types::permission::{Actor, CAPABILITIES, READ, SEARCH, SET_GID, SET_UID, WRITE};
use mooseng_types::{
    Accessor, Acl, AclKind, Attributes, FileKind, FsError, InodeId, SetAttr, SetTime, Squash,
};

use super::{CellFs, Ids, Name, OpenMode, require};
use crate::Result;
use crate::common::types::{NewNode, RenameMode};
use crate::pure::cell_map::PinnedDirectory;

pub(crate) const STICKY: u16 = 0o1000;
const GROUP_BITS: u16 = 0o070;
/// Without group execute permission, set-group-ID grants nothing.
const RUNS_AS_GROUP: u16 = SET_GID | 0o010;

/// A caller, and the object that it acts on.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    actor: Actor<'a>,
    attr: &'a Attributes,
    acl: Option<&'a Acl>,
    /// Whether the masters check the change too, by rules that are partly stricter than those of Linux.
    is_squashed: bool,
}

impl Attempt<'_> {
    fn access(self, wanted: u16) -> Result<()> {
        require(self.actor.permits(self.attr, self.acl, wanted), FsError::AccessDenied)
    }

    /// The masters exempt the owner from the mode, because a descriptor outlives a `chmod`. An open is not exempt.
    fn open(self, mode: OpenMode) -> Result<()> {
        self.access(mode.wanted())?;
        require(!self.is_squashed || self.actor.may_read_data(self.attr, self.acl), FsError::AccessDenied)
    }

    /// Checks the source of a hard link. Without squash, this host's `fs.protected_hardlinks` decides.
    fn link(self) -> Result<()> {
        let Self { actor, attr, acl, is_squashed } = self;
        if is_squashed {
            return Ok(actor.check_link(attr, acl)?);
        }
        let is_plain = attr.kind == FileKind::File
            && attr.mode & SET_UID == 0
            && attr.mode & RUNS_AS_GROUP != RUNS_AS_GROUP;
        let is_safe = actor.has_uid(attr.uid) || is_plain && actor.permits(attr, acl, READ | WRITE);
        require(is_safe || procfs::protection("hardlinks") == 0, FsError::NotPermitted)
    }

    /// Checks a change of attributes, and returns the change that is allowed. The masters also allow what a kernel does
    /// in the course of a write. A program's own call gets no such exemption, so the checks here are stricter.
    fn set_attr(self, change: &SetAttr, is_open: bool) -> Result<SetAttr> {
        let sets_as_owner = change.mode.is_some() || matches!(change.mtime, Some(SetTime::At(_)));
        let is_owner = self.actor.has_uid(self.attr.uid);
        if sets_as_owner && change.size.is_none() {
            require(is_owner, FsError::NotPermitted)?;
        }
        if change.size.is_some() && !is_open {
            self.access(WRITE)?;
        }
        if !self.is_squashed {
            let none = SetAttr::default();
            let sets_at_most_size = *change == SetAttr { size: change.size, ..none };
            if sets_at_most_size {
                return Ok(*change);
            }
            let touch = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..none };
            if !is_owner {
                require(*change == touch, FsError::NotPermitted)?;
                return self.access(WRITE).map(|()| touch);
            }
        }
        Ok(self.actor.check_set_attr(self.attr, self.acl, change)?)
    }
}

impl Ids<'_> {
    /// Runs `judge` for the caller. If squash has left a thread's ids unchanged, the kernel has checked them. Only the
    /// masters' rule then remains, which is judged for `Actor::AnyUser`. The same holds if only the gid was squashed
    /// and the thread's groups are unknown, unless the object gives rights to root or its group.
    fn as_actor<T>(self, attr: &Attributes, acl: Option<&Acl>, judge: impl FnOnce(Actor<'_>) -> T) -> T {
        let names_root =
            || attr.gid == 0 || acl.is_some_and(|acl| acl.names(Accessor { uid: 0, groups: &[0] }));
        let is_judged_here = || {
            self.is_declared() || self.is_mapped && (self.is_user_mapped || names_root() || !self.is_hidden())
        };
        match self.uid {
            Some(uid) if is_judged_here() => judge(Actor::One(Accessor { uid, groups: &self.groups() })),
            _ => judge(Actor::AnyUser),
        }
    }

    /// Whether the caller may search a directory of the cell map.
    pub(crate) fn may_search(self, directory: &PinnedDirectory) -> bool {
        if !self.needs_checks() {
            return true;
        }
        let attr = &directory.attributes();
        let acl = Acl::parse(&directory.access_acl).ok().flatten();
        self.as_actor(attr, acl.as_ref(), |actor| actor.permits(attr, acl.as_ref(), SEARCH))
    }
}

impl CellFs {
    /// Applies a rule to an object. If the object is gone, a mount's operation reports that by itself.
    fn check(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        rule: impl FnOnce(Attempt<'_>) -> Result<()>,
    ) -> Result<()> {
        if !ids.needs_checks() {
            return Ok(());
        }
        match self.client.attrs.current_attr(inode).and_then(|attr| self.judge(ids, &attr, rule)) {
            Err(error) if error.is(FsError::NotFound) && !ids.is_declared() => Ok(()),
            verdict => verdict,
        }
    }

    fn judge(
        &self,
        ids: Ids<'_>,
        attr: &Attributes,
        rule: impl FnOnce(Attempt<'_>) -> Result<()>,
    ) -> Result<()> {
        let is_squashed = ids.squash != Squash::None;
        // Linux ignores an ACL whose mask is empty.
        let heeds_acl = is_squashed || self.checks.has_acls && attr.mode & GROUP_BITS != 0;
        let acl = if heeds_acl { self.client.attrs.acl(attr, AclKind::Access)? } else { None };
        ids.as_actor(attr, acl.as_ref(), |actor| {
            rule(Attempt { actor, attr, acl: acl.as_ref(), is_squashed })
        })
    }

    pub(crate) fn check_access(&self, ids: Ids<'_>, inode: InodeId, wanted: u16) -> Result<()> {
        self.check(ids, inode, |subject| subject.access(wanted))
    }

    /// Like `check_access`, by attributes that the caller has just looked up.
    pub(crate) fn check_access_to(&self, ids: Ids<'_>, attr: &Attributes, wanted: u16) -> Result<()> {
        if ids.needs_checks() { self.judge(ids, attr, |subject| subject.access(wanted)) } else { Ok(()) }
    }

    pub(super) fn check_open_mode(&self, ids: Ids<'_>, inode: InodeId, flags: OpenMode) -> Result<()> {
        self.check(ids, inode, |subject| subject.open(flags))
    }

    /// Checks the creation of an object, and returns it with the owner and the mode that it gets.
    pub(super) fn check_create(&self, ids: Ids<'_>, parent: InodeId, mut node: NewNode) -> Result<NewNode> {
        node.caller = ids.owner(node.caller);
        self.check(ids, parent, |subject| {
            subject.access(WRITE | SEARCH)?;
            let inherits_foreign_group =
                subject.attr.mode & SET_GID != 0 && !subject.actor.has_gid(subject.attr.gid);
            let grants_group = subject.is_squashed || node.mode & RUNS_AS_GROUP == RUNS_AS_GROUP;
            if inherits_foreign_group && grants_group && node.kind != FileKind::Directory {
                node.mode &= !SET_GID;
            }
            Ok(subject.actor.check_kind(node.kind, node.rdev)?)
        })?;
        Ok(node)
    }

    pub(super) fn check_link(&self, ids: Ids<'_>, source: InodeId, parent: InodeId) -> Result<()> {
        self.check(ids, source, |subject| subject.link())?;
        self.check_access(ids, parent, WRITE | SEARCH)
    }

    /// Checks the removal or replacement of a name, which need not exist.
    pub(super) fn check_remove(&self, ids: Ids<'_>, (parent, name): Name<'_>) -> Result<()> {
        self.check(ids, parent, |subject| {
            subject.access(WRITE | SEARCH)?;
            let target = if subject.attr.mode & STICKY == 0 { None } else { self.target((parent, name))? };
            Ok(target.map_or(Ok(()), |target| subject.actor.check_sticky(subject.attr, &target))?)
        })
    }

    pub(super) fn check_rename(&self, ids: Ids<'_>, names: [Name<'_>; 2], mode: RenameMode) -> Result<()> {
        for name in names {
            self.check_remove(ids, name)?;
        }
        let [from @ (old_parent, _), to @ (new_parent, _)] = names;
        if !ids.needs_checks() || old_parent == new_parent {
            return Ok(());
        }
        if ids.is_declared() && mode == RenameMode::Replace {
            // A directory cannot replace anything but a directory. Linux reports that before the permission below.
            let is_directory =
                |name| self.target(name).map(|found| found.map(|attr| attr.kind == FileKind::Directory));
            require(
                (is_directory(from)?, is_directory(to)?) != (Some(true), Some(false)),
                FsError::NotDirectory,
            )?;
        }
        // A directory that moves gets a new `..`, which needs write permission on it. An exchange moves both objects.
        for name in names.into_iter().take(if mode == RenameMode::Exchange { 2 } else { 1 }) {
            if let Some(moved) = self.target(name)?.filter(|attr| attr.kind == FileKind::Directory) {
                self.check_access(ids, moved.inode, WRITE)?;
            }
        }
        Ok(())
    }

    /// Checks a change of attributes, and clears a set-group-ID bit that the caller may not set.
    pub(super) fn check_change(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        change: &mut SetAttr,
        is_open: bool,
    ) -> Result<()> {
        self.check(ids, inode, |subject| {
            *change = subject.set_attr(change, is_open)?;
            Ok(())
        })
    }

    pub(super) fn check_get_xattr(&self, ids: Ids<'_>, inode: InodeId, name: &[u8]) -> Result<()> {
        // The kernel reads this before each write, and anyone may.
        if name == CAPABILITIES {
            return Ok(());
        }
        self.check(ids, inode, |subject| {
            Ok(subject.actor.check_get_xattr(subject.attr, subject.acl, name)?)
        })
    }

    /// Checks the change or removal of an extended attribute. Before a write, the kernel removes a file's capabilities
    /// with the credentials of the writer, so anyone who may write the file may do that through a mount.
    pub(super) fn check_set_xattr(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        name: &[u8],
        is_removal: bool,
    ) -> Result<()> {
        self.check(ids, inode, |subject| {
            let is_write = !ids.is_declared()
                && is_removal
                && name == CAPABILITIES
                && subject.actor.may_write_data(subject.attr, subject.acl);
            if is_write {
                Ok(())
            } else {
                Ok(subject.actor.check_set_xattr(subject.attr, subject.acl, name)?)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::library::posix::files::OPEN_TO_EXECUTE;
    use mooseng_types::TimeNs;

    use super::*;
    use crate::library::posix::blank_directory;

    const ANONYMOUS: Actor<'_> = Actor::One(Accessor { uid: 7, groups: &[7] });

    fn file(uid: u32, mode: u16) -> Attributes {
        blank_directory(InodeId::ROOT)
            .with(|attr| (attr.kind, attr.uid, attr.mode) = (FileKind::File, uid, mode))
    }

    #[test]
    fn open_needs_the_mode_and_what_the_masters_need() {
        for (uid, mode, flags, expected) in [
            (7, 0o444, libc::O_WRONLY, false),
            (7, 0o200, libc::O_WRONLY, true),
            (0, 0o622, libc::O_WRONLY, false),
            (0, 0o711, libc::O_RDONLY, false),
            (0, 0o711, OPEN_TO_EXECUTE, true),
            (0, 0o744, OPEN_TO_EXECUTE, false),
        ] {
            let opened = Attempt { actor: ANONYMOUS, attr: &file(uid, mode), acl: None, is_squashed: true }
                .open(OpenMode(flags));
            assert_eq!(opened.is_ok(), expected, "{uid} {mode:o} {flags}");
        }
    }

    #[test]
    fn hidden_user_keeps_its_groups_under_root_squash() {
        let export = mooseng_types::Export::new("a", b"/", InodeId::ROOT);
        let may_write = |uid, gid| {
            let ids = Ids::new(0, Some(uid), Some(0)).squashed(&export, false);
            let attr = file(9, 0o660).with(|attr| attr.gid = gid);
            ids.as_actor(&attr, None, |actor| actor.permits(&attr, None, WRITE))
        };
        assert_eq!([may_write(5, 20), may_write(5, 0), may_write(0, 20)], [true, false, false]);
    }

    #[test]
    fn program_gets_no_exemption_of_the_kernel() {
        let set = |attr, change, is_open| {
            Attempt { actor: ANONYMOUS, attr: &attr, acl: None, is_squashed: true }.set_attr(&change, is_open)
        };
        let none = SetAttr::default();
        assert!(
            set(file(0, 0o666), SetAttr { mtime: Some(SetTime::At(TimeNs::default())), ..none }, false)
                .is_err()
        );
        assert!(set(file(0, 0o4666), SetAttr { mode: Some(0o666), ..none }, false).is_err());
        let truncate = SetAttr { size: Some(0), ..none };
        assert!(set(file(7, 0o444), truncate, false).is_err() && set(file(7, 0o444), truncate, true).is_ok());
        assert!(set(file(0, 0o644), truncate, true).is_err());
    }
}
