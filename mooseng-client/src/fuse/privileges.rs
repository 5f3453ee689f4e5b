//! Clears set-user-ID and set-group-ID when a file's content or owner changes, as a local file system does.
//!
//! With `FUSE_HANDLE_KILLPRIV_V2` the kernel leaves this to the file system.

use mooseng_types::{Attr, FileKind, InodeId, SetAttr};

use super::FuseFs;
use super::caller::{Credentials, Ids};
use crate::Result;

const SET_UID: u16 = 0o4000;
const SET_GID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o010;

/// Why the bits may have to be cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// A write or truncate by a caller that the kernel has found to lack `CAP_FSETID`.
    UnprivilegedWrite,
    /// `fallocate(2)` and other changes for which the kernel does not pass that on.
    Allocate,
    /// `chown(2)`, which the kernel has permitted.
    Chown,
    /// A request that sets nothing: `chown(2)` with both ids -1. The kernel has checked no permission.
    EmptyChange,
}

impl FuseFs {
    /// The mode that an object must get; `None` if it keeps its mode.
    pub(super) fn reduced_mode(&self, inode: InodeId, cause: Cause, ids: Ids) -> Result<Option<u16>> {
        if !self.features.drops_privileges {
            return Ok(None);
        }
        let open = self.client.loaded_attr(inode);
        let attr = match open {
            Some(attr) => attr,
            None => self.client.getattr_current(inode)?.0,
        };
        if attr.mode & (SET_UID | SET_GID) == 0 {
            return Ok(None);
        }
        let mode = attr.mode & !cleared_bits(&attr, cause, ids.uid, &ids.credentials());
        Ok((mode != attr.mode).then_some(mode))
    }

    /// Clears the bits before a file's content changes.
    pub(super) fn clear_set_id(&self, inode: InodeId, cause: Cause, ids: Ids) -> Result<()> {
        if let mode @ Some(_) = self.reduced_mode(inode, cause, ids)? {
            self.client.setattr(inode, SetAttr { mode, ..SetAttr::default() })?;
            self.kernel.invalidate_own_change(inode);
        }
        Ok(())
    }
}

fn cleared_bits(attr: &Attr, cause: Cause, uid: Option<u32>, caller: &Credentials) -> u16 {
    let applies = match cause {
        Cause::UnprivilegedWrite => attr.kind == FileKind::File,
        Cause::Allocate => attr.kind == FileKind::File && !caller.keeps_set_id,
        Cause::Chown => attr.kind != FileKind::Directory,
        Cause::EmptyChange => {
            attr.kind != FileKind::Directory && (uid == Some(attr.uid) || caller.acts_as_owner)
        }
    };
    // Without group execute permission the bit grants nothing, and a caller that could set it keeps it.
    let may_set_gid =
        caller.groups.contains(&attr.gid) || caller.keeps_set_id && cause != Cause::UnprivilegedWrite;
    match (applies, attr.mode & GROUP_EXECUTE == 0 && may_set_gid) {
        (false, _) => 0,
        (true, true) => SET_UID,
        (true, false) => SET_UID | SET_GID,
    }
}
