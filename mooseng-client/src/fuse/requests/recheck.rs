//! Repeats the permission checks in which the kernel may have missed another client's change (docs/design/kernel-cache.md).

use fuser::FileHandle;
use mooseng_types::permission::{SET_GID, SET_UID, WRITE};
use mooseng_types::{Attributes, FileKind, InodeId, SetAttr, SetTime};

use crate::Result;
use crate::fuse::FuseFs;
use crate::fuse::caches::Kernel;
use crate::fuse::features::Features;
use crate::fuse::serving::caller::Ids;
use crate::library::posix::CellFs;

/// Checks permissions again where the kernel may have used outdated attributes.
pub(crate) struct PermissionRecheck<'a> {
    posix: &'a CellFs,
    kernel: &'a Kernel,
    features: Features,
}

impl FuseFs {
    pub(crate) fn recheck(&self) -> PermissionRecheck<'_> {
        PermissionRecheck { posix: &self.posix, kernel: &self.kernel, features: self.features }
    }
}

impl PermissionRecheck<'_> {
    pub(crate) fn access(&self, ids: Ids, inode: InodeId, wanted: u16) -> Result<()> {
        let may_be_old = self.kernel.state(inode).sent.may_have_old_access();
        if may_be_old { self.posix.confirm_access(ids, inode, wanted) } else { Ok(()) }
    }

    /// Returns the change that the caller may make.
    pub(crate) fn change(
        &self,
        ids: Ids,
        inode: InodeId,
        change: SetAttr,
        handle: Option<FileHandle>,
    ) -> Result<SetAttr> {
        // A truncation by path needs write permission. One through a handle was checked at the open.
        if change.size.is_some() {
            if handle.is_none() {
                self.access(ids, inode, WRITE)?;
            }
            return Ok(change);
        }
        if !self.may_have_old_owner(inode) {
            return Ok(change);
        }
        self.posix.confirm_owner(ids, inode, |attr| self.needs_owner(&change, attr))?;
        self.posix.confirm_group(ids, inode, change)
    }

    /// Whether only the owner may make the change: it sets the owner, the group, the mode or an explicit time.
    fn needs_owner(&self, change: &SetAttr, attr: &Attributes) -> bool {
        // An old kernel clears the set-ID bits itself, with a change of the mode in the name of any writer. A mode that
        // only lacks those bits therefore needs no owner.
        let only_clears = |mode: u16| {
            let is_possible = !self.features.drops_privileges && attr.kind == FileKind::File;
            let added = mode & !attr.mode;
            let changed = mode ^ attr.mode;
            is_possible && added == 0 && changed & !(SET_UID | SET_GID) == 0
        };
        change.uid.or(change.gid).is_some()
            || change.mode.is_some_and(|mode| !only_clears(mode))
            || [change.atime, change.mtime].iter().any(|time| matches!(time, Some(SetTime::At(_))))
    }

    pub(crate) fn owner(
        &self,
        ids: Ids,
        inode: InodeId,
        needs_owner: impl FnOnce(&Attributes) -> bool,
    ) -> Result<()> {
        if !self.may_have_old_owner(inode) {
            return Ok(());
        }
        self.posix.confirm_owner(ids, inode, needs_owner)
    }

    /// The kernel compares the caller with the owner and the group that it has cached, even if the attributes are invalid.
    fn may_have_old_owner(&self, inode: InodeId) -> bool {
        !self.features.writes_back && self.kernel.state(inode).sent.may_have_old_owner()
    }
}
