//! Clears set-user-ID and set-group-ID when a file's content or owner changes, as a local file system does.
//!
//! With `FUSE_HANDLE_KILLPRIV_V2` the kernel leaves this to the file system.

use mooseng_types::permission::{SET_GID, SET_UID};
use mooseng_types::{Attributes, FileKind, InodeId, SetAttr};

use super::ids::Capabilities;
use super::{CellFs, Ids};
use crate::Result;

const GROUP_EXECUTE: u16 = 0o010;

/// Why the bits may have to be cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A write or truncate by a caller that the kernel has found to lack `CAP_FSETID`.
    UnprivilegedWrite,
    /// A change of the content for which the kernel does not report that capability: `fallocate(2)`, a copy, and most
    /// writes on an old kernel.
    UncheckedWrite,
    /// `chown(2)`, which the kernel has permitted.
    Chown,
    /// A request that sets nothing: `chown(2)` with both ids -1. The kernel has checked no permission.
    EmptyChange,
}

impl CellFs {
    /// The mode that an object must get; `None` if it keeps its mode.
    pub(super) fn reduced_mode(&self, inode: InodeId, cause: Cause, ids: Ids<'_>) -> Result<Option<u16>> {
        // Without `drops_privileges` the kernel clears the bits itself. It still misses a write that bypasses its
        // cache, and one by a squashed root, so changes of the content are handled here in either case.
        let changes_content = matches!(cause, Cause::UnprivilegedWrite | Cause::UncheckedWrite);
        if !self.checks.drops_privileges && !changes_content {
            return Ok(None);
        }
        // The result replaces the whole mode, so an old one would undo another client's `chmod`.
        let attr = match self.client.attrs.known_attr(inode) {
            Some(attr) => attr,
            None => self.client.attrs.getattr_current(inode)?.0,
        };
        if attr.mode & (SET_UID | SET_GID) == 0 {
            return Ok(None);
        }
        let mode = attr.mode & !cleared_bits(&attr, cause, ids.uid, &ids.capabilities_over(&attr));
        Ok((mode != attr.mode).then_some(mode))
    }

    /// Returns the cause for a write or truncation that the kernel has not marked as unprivileged. An old kernel marks few,
    /// and clears only the bits of the mode that it has cached.
    pub(super) fn unreported_cause(&self) -> Option<Cause> {
        if self.checks.drops_privileges { None } else { Some(Cause::UncheckedWrite) }
    }

    /// Returns the cause for a truncation. The kernel does not mark that of a squashed root, who has no privileges here.
    pub(super) fn truncation_cause(&self, ids: Ids<'_>, is_unprivileged: bool) -> Option<Cause> {
        if is_unprivileged || ids.is_mapped {
            Some(Cause::UnprivilegedWrite)
        } else {
            self.unreported_cause()
        }
    }

    /// Clears the bits before a file's content changes. The caller has just revalidated `attr`.
    pub(super) fn clear_set_id(&self, attr: &Attributes, cause: Cause, ids: Ids<'_>) -> Result<()> {
        if attr.mode & (SET_UID | SET_GID) == 0 {
            return Ok(());
        }
        let inode = attr.inode;
        if let mode @ Some(_) = self.reduced_mode(inode, cause, ids)? {
            self.client.attr_writer.setattr(inode, SetAttr { mode, ..SetAttr::default() })?;
            self.front_end.changed(inode);
        }
        Ok(())
    }
}

fn cleared_bits(attr: &Attributes, cause: Cause, uid: Option<u32>, caller: &Capabilities) -> u16 {
    let applies = match cause {
        Cause::UnprivilegedWrite => attr.kind == FileKind::File,
        Cause::UncheckedWrite => attr.kind == FileKind::File && !caller.keeps_set_id,
        Cause::Chown => attr.kind != FileKind::Directory,
        Cause::EmptyChange => {
            attr.kind != FileKind::Directory && (uid == Some(attr.uid) || caller.acts_as_owner)
        }
    };
    // Without group execute permission set-group-ID grants nothing, so it stays for a caller that could set it.
    let may_set_gid =
        caller.groups.contains(&attr.gid) || caller.acts_as_member && cause != Cause::UnprivilegedWrite;
    let keeps_set_gid = attr.mode & GROUP_EXECUTE == 0 && may_set_gid;
    match (applies, keeps_set_gid) {
        (false, _) => 0,
        (true, true) => SET_UID,
        (true, false) => SET_UID | SET_GID,
    }
}
