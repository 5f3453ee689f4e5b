//! Checks the requests of a mount whose export squashes callers (docs/design/exports.md).
//!
//! The kernel lets root pass, and the masters would refuse a buffered change only after the program has seen it succeed.
//! Under all squash the kernel checks nothing, because a user's files belong to another identity. Without squash every
//! check returns at once.

use fuser::{OpenAccMode, OpenFlags};
use mooseng_types::permission::{Actor, CAPABILITIES, READ, SEARCH, SET_GID, WRITE};
use mooseng_types::{
    Accessor, Acl, AclKind, Attr, FileKind, FileName, FsError, InodeFlags, InodeId, SetAttr, SetTime, Squash,
};

use super::caller::Ids;
use super::{FuseFs, Router};
use crate::Result;
use crate::cell_map::PinnedDirectory;
use crate::types::{NewNode, RenameMode};

/// The flag of an open for `execve(2)` (`__FMODE_EXEC`).
const OPEN_TO_EXECUTE: i32 = 0x20;
pub(super) const STICKY: u16 = 0o1000;

/// A caller, and the object that it acts on.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    actor: Actor<'a>,
    attr: &'a Attr,
    acl: Option<&'a Acl>,
}

impl Attempt<'_> {
    fn access(self, wanted: u16) -> Result<()> {
        require(self.actor.permits(self.attr, self.acl, wanted), FsError::AccessDenied)
    }

    /// The masters exempt the owner from the mode, because a descriptor outlives a `chmod`. An open is not exempt.
    fn open(self, flags: OpenFlags) -> Result<()> {
        let wanted = match flags.acc_mode() {
            OpenAccMode::O_RDONLY if flags.0 & OPEN_TO_EXECUTE != 0 => SEARCH,
            OpenAccMode::O_RDONLY => READ,
            OpenAccMode::O_WRONLY => WRITE,
            OpenAccMode::O_RDWR => READ | WRITE,
        };
        self.access(wanted)?;
        require(self.actor.may_read_data(self.attr, self.acl), FsError::AccessDenied)
    }

    /// The masters also allow what a kernel does in the course of a write. A program's own call gets no such exemption.
    fn set_attr(self, change: &SetAttr, is_open: bool) -> Result<SetAttr> {
        let sets_as_owner = change.mode.is_some() || matches!(change.mtime, Some(SetTime::At(_)));
        let is_owner = self.actor.has_uid(self.attr.uid);
        require(is_owner || change.size.is_some() || !sets_as_owner, FsError::NotPermitted)?;
        if change.size.is_some() && !is_open {
            self.access(WRITE)?;
        }
        Ok(self.actor.check_set_attr(self.attr, self.acl, change)?)
    }
}

fn require(is_met: bool, error: FsError) -> Result<()> {
    if is_met { Ok(()) } else { Err(error.into()) }
}

impl Router {
    /// Returns the ids as which a request's caller acts. If the kernel checks nothing, all callers stay squashed
    /// whatever the export becomes.
    pub(super) fn ids(&self, request: &fuser::Request) -> Ids {
        let ids = Ids::of(request);
        self.namespace.export().map_or(ids, |export| ids.squashed(&export, !self.kernel_checks))
    }
}

impl Ids {
    /// Runs `judge` for a caller under squash. The kernel has checked a caller whose ids are unchanged, so that only the
    /// masters' rule remains. Its check also stands for a user with unknown groups, if gid 0 gives no rights here.
    fn as_actor<T>(self, attr: &Attr, acl: Option<&Acl>, judge: impl FnOnce(Actor<'_>) -> T) -> T {
        let names_root =
            || attr.gid == 0 || acl.is_some_and(|acl| acl.names(Accessor { uid: 0, groups: &[0] }));
        match self
            .uid
            .filter(|_| self.is_mapped && (self.is_user_mapped || names_root() || !self.is_hidden()))
        {
            Some(uid) => judge(Actor::One(Accessor { uid, groups: &self.groups() })),
            None => judge(Actor::AnyUser),
        }
    }

    /// Whether the caller may search a directory of the cell map.
    pub(super) fn may_search(self, directory: &PinnedDirectory) -> bool {
        self.squash == Squash::None || {
            let (attr, acl) = (&directory.attr, Acl::parse(&directory.access_acl).ok().flatten());
            self.as_actor(attr, acl.as_ref(), |actor| actor.permits(attr, acl.as_ref(), SEARCH))
        }
    }
}

impl FuseFs {
    /// Applies a rule to an object. If the object is gone, the operation itself reports that.
    fn check(&self, ids: Ids, inode: InodeId, rule: impl FnOnce(Attempt<'_>) -> Result<()>) -> Result<()> {
        if ids.squash == Squash::None {
            return Ok(());
        }
        let with_acl = |attr| Ok((attr, self.client.acl(&attr, AclKind::Access)?));
        match self.client.current_attr(inode).and_then(with_acl) {
            Ok((attr, acl)) => ids.as_actor(&attr, acl.as_ref(), |actor| {
                rule(Attempt { actor, attr: &attr, acl: acl.as_ref() })
            }),
            Err(error) if error.is(FsError::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn check_access(&self, ids: Ids, inode: InodeId, wanted: u16) -> Result<()> {
        self.check(ids, inode, |it| it.access(wanted))
    }

    pub(super) fn check_open_mode(&self, ids: Ids, inode: InodeId, flags: OpenFlags) -> Result<()> {
        self.check(ids, inode, |it| it.open(flags))
    }

    /// Checks the creation of an object, and returns it with the owner and the mode that it gets.
    pub(super) fn check_create(&self, ids: Ids, parent: InodeId, mut node: NewNode) -> Result<NewNode> {
        node.caller = ids.owner(node.caller);
        self.check(ids, parent, |it| {
            it.access(WRITE | SEARCH)?;
            let inherits_foreign_group = it.attr.mode & SET_GID != 0 && !it.actor.has_gid(it.attr.gid);
            if inherits_foreign_group && node.kind != FileKind::Directory {
                node.mode &= !SET_GID;
            }
            Ok(it.actor.check_kind(node.kind, node.rdev)?)
        })?;
        Ok(node)
    }

    pub(super) fn check_link(&self, ids: Ids, source: InodeId, parent: InodeId) -> Result<()> {
        self.check(ids, source, |it| Ok(it.actor.check_link(it.attr, it.acl)?))?;
        self.check_access(ids, parent, WRITE | SEARCH)
    }

    /// Checks the removal or replacement of a name, which need not exist.
    pub(super) fn check_remove(&self, ids: Ids, (parent, name): (InodeId, &FileName)) -> Result<()> {
        self.check(ids, parent, |it| {
            it.access(WRITE | SEARCH)?;
            let target = if it.attr.mode & STICKY == 0 { None } else { self.target((parent, name))? };
            Ok(target.map_or(Ok(()), |target| it.actor.check_sticky(it.attr, &target))?)
        })
    }

    pub(super) fn check_rename(
        &self,
        ids: Ids,
        names: [(InodeId, &FileName); 2],
        mode: RenameMode,
    ) -> Result<()> {
        names.into_iter().try_for_each(|name| self.check_remove(ids, name))?;
        if ids.squash == Squash::None || names[0].0 == names[1].0 {
            return Ok(());
        }
        // A directory that moves gets a new `..`.
        for name in names.into_iter().take(if mode == RenameMode::Exchange { 2 } else { 1 }) {
            if let Some(moved) = self.target(name)?.filter(|attr| attr.kind == FileKind::Directory) {
                self.check_access(ids, moved.inode, WRITE)?;
            }
        }
        Ok(())
    }

    pub(super) fn target(&self, (parent, name): (InodeId, &FileName)) -> Result<Option<Attr>> {
        match self.client.lookup_current(parent, name) {
            Err(error) if error.is(FsError::NotFound) => Ok(None),
            found => Ok(Some(found?.0)),
        }
    }

    /// Checks a change of attributes, and clears a set-group-ID bit that the caller may not set.
    pub(super) fn check_change(
        &self,
        ids: Ids,
        inode: InodeId,
        change: &mut SetAttr,
        is_open: bool,
    ) -> Result<()> {
        self.check(ids, inode, |it| it.set_attr(change, is_open).map(|allowed| *change = allowed))
    }

    pub(super) fn check_get_xattr(&self, ids: Ids, inode: InodeId, name: &[u8]) -> Result<()> {
        // The kernel reads this before each write, and anyone may.
        if name == CAPABILITIES {
            return Ok(());
        }
        self.check(ids, inode, |it| Ok(it.actor.check_get_xattr(it.attr, it.acl, name)?))
    }

    /// The kernel removes a file's capabilities with the credentials of the writer.
    pub(super) fn check_set_xattr(
        &self,
        ids: Ids,
        inode: InodeId,
        name: &[u8],
        is_removal: bool,
    ) -> Result<()> {
        self.check(ids, inode, |it| {
            let is_write = is_removal && name == CAPABILITIES && it.actor.may_write_data(it.attr, it.acl);
            if is_write { Ok(()) } else { Ok(it.actor.check_set_xattr(it.attr, it.acl, name)?) }
        })
    }

    /// Whether the kernel may cache the names in a directory. A cached name is resolved without a request, so the
    /// anonymous identity must be known to have search permission. Never waits.
    pub(super) fn may_cache_names(&self, directory: InodeId) -> bool {
        let is_squashed = |squash| squash != Squash::None || !self.features.kernel_checks;
        let Some(export) = self.client.export().filter(|it| is_squashed(it.squash)) else { return true };
        let (mut cache, now) = (self.client.meta_cache.enter(), self.client.meta_cache.now());
        let Some(attr) = cache.attr(directory, now).map(|cached| cached.attr) else { return false };
        let acl = cache.acl(directory, AclKind::Access, now).map(|acl| Acl::clone(&acl).with_mode(attr.mode));
        let anonymous = Actor::One(Accessor { uid: export.anon_uid, groups: &[export.anon_gid] });
        acl.is_some() == attr.flags().has(InodeFlags::ACCESS_ACL)
            && anonymous.permits(&attr, acl.as_ref(), SEARCH)
    }

    /// Ends the kernel's lease on a directory's names if it may no longer cache them: after a change of the directory's
    /// permissions, or when a cached name has moved into it.
    pub(super) fn revoke_names(&self, directory: InodeId) {
        if !self.may_cache_names(directory) {
            self.client.meta_cache.invalidate([directory]);
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::TimeNs;

    use super::*;
    use crate::fuse::dir::bare_directory;

    const ANONYMOUS: Actor<'_> = Actor::One(Accessor { uid: 7, groups: &[7] });

    fn file(uid: u32, mode: u16) -> Attr {
        Attr { kind: FileKind::File, uid, mode, ..bare_directory(InodeId::ROOT) }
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
            let opened =
                Attempt { actor: ANONYMOUS, attr: &file(uid, mode), acl: None }.open(OpenFlags(flags));
            assert_eq!(opened.is_ok(), expected, "{uid} {mode:o} {flags}");
        }
    }

    #[test]
    fn hidden_user_keeps_its_groups_under_root_squash() {
        let export = mooseng_types::Export::new("a", b"/", InodeId::ROOT);
        let may_write = |uid, gid| {
            let (ids, attr) =
                (Ids::new(0, Some(uid), Some(0)).squashed(&export, false), Attr { gid, ..file(9, 0o660) });
            ids.as_actor(&attr, None, |actor| actor.permits(&attr, None, WRITE))
        };
        assert_eq!([may_write(5, 20), may_write(5, 0), may_write(0, 20)], [true, false, false]);
    }

    #[test]
    fn program_gets_no_exemption_of_the_kernel() {
        let set = |attr, change, is_open| {
            Attempt { actor: ANONYMOUS, attr: &attr, acl: None }.set_attr(&change, is_open)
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
