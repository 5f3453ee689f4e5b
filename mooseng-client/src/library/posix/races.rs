//! Makes the checks that a front end misses when another client creates or replaces a name between its lookup and its
//! request (docs/design/fuse.md).

use mooseng_types::permission::{Actor, SET_GID, WRITE};
use mooseng_types::{Accessor, Acl, AclKind, Attributes, FileKind, FsError, InodeId, SetAttr};

use super::ids::Privilege;
use super::{Cause, CellFs, Ids, Name, OpenMode, STICKY, require};
use crate::common::types::RenameMode;
use crate::library::operations::inode::OpenFile;
use crate::{ClientError, Result};

/// Attempts at a rename while other clients keep creating and removing its target.
const RENAME_TRIES: u32 = 8;

/// Decides an open as the kernel would. `ESTALE` leaves the decision to the kernel.
fn judge_open(
    who: Accessor<'_>,
    privilege: Privilege,
    attr: &Attributes,
    acl: Option<&Acl>,
    wanted: u16,
) -> std::result::Result<(), FsError> {
    let permits = |groups| Actor::One(Accessor { groups, ..who }).permits(attr, acl, wanted);
    let member = [attr.gid];
    match privilege {
        Privilege::Full => Ok(()),
        Privilege::None if permits(who.groups) => Ok(()),
        Privilege::None => Err(FsError::AccessDenied),
        // The caller may be in groups that are not known here, and a group may have fewer rights than others have. The
        // access is certain only for the owner, or if there is no ACL and the file's group would be permitted too.
        Privilege::Unknown
            if permits(who.groups) && (who.uid == attr.uid || acl.is_none() && permits(&member)) =>
        {
            Ok(())
        }
        Privilege::Unknown => Err(FsError::Stale),
    }
}

impl CellFs {
    /// Refuses an access that the kernel has allowed and the current attributes forbid. The kernel's verdict stands for a
    /// caller whose credentials `/proc` does not show, as in a user namespace, where an overlay lends those of its mounter.
    pub(crate) fn confirm_access(&self, ids: Ids<'_>, inode: InodeId, wanted: u16) -> Result<()> {
        let real = ids.unsquashed();
        let Some(uid) = real.uid.filter(|uid| self.checks.kernel_checks && *uid != 0) else { return Ok(()) };
        // The operation itself reports an object that is gone.
        let Ok(attr) = self.client.attrs.current_attr(inode) else { return Ok(()) };
        // Linux ignores an ACL whose mask, which the group's bits of the mode hold, is empty.
        let heeds_acl = self.checks.has_acls && attr.mode & 0o070 != 0;
        let acl = self.client.attrs.acl(&attr, AclKind::Access)?;
        let acl = if heeds_acl { acl } else { None };
        match judge_open(
            Accessor { uid, groups: &real.groups() },
            real.privilege(),
            &attr,
            acl.as_ref(),
            wanted,
        ) {
            Err(refusal @ FsError::AccessDenied) if real.shares_user_namespace() => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    /// Like `confirm_access`, for a change that only the owner may make if `needs_owner` says so.
    pub(crate) fn confirm_owner(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        needs_owner: impl FnOnce(&Attributes) -> bool,
    ) -> Result<()> {
        let real = ids.unsquashed();
        let Some(uid) = real.uid.filter(|uid| self.checks.kernel_checks && *uid != 0) else { return Ok(()) };
        let is_foreign =
            self.client.attrs.current_attr(inode).is_ok_and(|attr| attr.uid != uid && needs_owner(&attr));
        let is_refused =
            is_foreign && matches!(real.privilege(), Privilege::None) && real.shares_user_namespace();
        require(!is_refused, FsError::NotPermitted)
    }

    /// Like `confirm_owner`, for what depends on the object's group. Returns the change that the caller may make.
    pub(crate) fn confirm_group(&self, ids: Ids<'_>, inode: InodeId, change: SetAttr) -> Result<SetAttr> {
        let sets_set_gid = change.mode.is_some_and(|mode| mode & SET_GID != 0);
        if !sets_set_gid && change.gid.is_none() {
            return Ok(change);
        }
        let real = ids.unsquashed();
        let is_ordinary = real.uid.is_some_and(|uid| uid != 0) && real.privilege() == Privilege::None;
        if !self.checks.kernel_checks || !is_ordinary || !real.shares_user_namespace() {
            return Ok(change);
        }
        let Ok(attr) = self.client.attrs.current_attr(inode) else { return Ok(change) };
        let group = change.gid.unwrap_or(attr.gid);
        if real.groups().contains(&group) {
            return Ok(change);
        }
        // An owner may keep a foreign group, but may neither choose one nor make a program run with it.
        require(group == attr.gid, FsError::NotPermitted)?;
        Ok(SetAttr { mode: change.mode.map(|mode| mode & !SET_GID), ..change })
    }

    /// Checks and truncates an existing file that a create has opened, and returns its attributes.
    pub(super) fn open_existing(
        &self,
        ids: Ids<'_>,
        parent: InodeId,
        file: &OpenFile,
        attr: Attributes,
        flags: OpenMode,
    ) -> Result<Attributes> {
        let real = ids.unsquashed();
        let uid = match (attr.kind, real.uid) {
            (FileKind::File, Some(uid)) => uid,
            _ => return Err(self.look_up_again(ids)),
        };
        let truncates = flags.0 & libc::O_TRUNC != 0;
        if self.checks.kernel_checks {
            let acl = self.client.attrs.acl(&attr, AclKind::Access)?;
            let acl = if self.checks.has_acls { acl } else { None };
            match judge_open(
                Accessor { uid, groups: &real.groups() },
                real.privilege(),
                &attr,
                acl.as_ref(),
                flags.wanted(),
            ) {
                Err(FsError::Stale) => return Err(self.look_up_again(ids)),
                verdict => verdict?,
            }
        }
        self.check_open_mode(ids, attr.inode, flags)?;
        if !truncates {
            return Ok(attr);
        }
        // `fs.protected_regular` may forbid this open of another user's file in a sticky directory. The kernel would
        // apply it only after the truncation, so it must look the file up and decide first.
        if uid != attr.uid && self.client.attrs.current_attr(parent)?.mode & STICKY != 0 {
            return Err(self.look_up_again(ids));
        }
        self.check_access(ids, attr.inode, WRITE)?;
        attr.flags().check_unrestricted()?;
        self.clear_set_id(&attr, Cause::UncheckedWrite, ids)?;
        self.client.attr_writer.remove_capabilities_on_write(&file.inode)?;
        self.client.attr_writer.setattr(attr.inode, SetAttr { size: Some(0), ..SetAttr::default() })
    }

    /// Runs `rename` so that it replaces no file which another user has just created in a sticky directory.
    pub(super) fn rename_checked(
        &self,
        ids: Ids<'_>,
        to: Name<'_>,
        mode: RenameMode,
        rename: impl Fn(RenameMode) -> Result<()>,
    ) -> Result<()> {
        let is_restricted =
            |directory: Attributes| directory.mode & STICKY != 0 && ids.uid != Some(directory.uid);
        let (parent, _) = to;
        let needs_care = mode == RenameMode::Replace
            && ids.uid != Some(0)
            && self.may_be_sticky(parent)
            && is_restricted(self.client.attrs.current_attr(parent)?);
        if !needs_care {
            return rename(mode);
        }
        for _ in 0..RENAME_TRIES {
            match self.target(to)? {
                // The name is free. If another client takes it first, the rename fails and the loop looks again.
                None => match rename(RenameMode::NoReplace) {
                    Err(error) if error.is(FsError::Exists) => {}
                    renamed => return renamed,
                },
                Some(target) if ids.uid == Some(target.uid) => return rename(mode),
                Some(target) => match ids.privilege() {
                    Privilege::None => return Err(FsError::NotPermitted.into()),
                    // Only the front end can judge this caller, and it has done so only for a target that it has seen.
                    Privilege::Unknown if !self.front_end.has_seen(target.inode) => break,
                    _ => return rename(mode),
                },
            }
        }
        Err(self.look_up_again(ids))
    }

    /// Runs `change` with the user, if any, for whom the sticky bit must be checked again when `names` are removed.
    pub(super) fn remove_checked(
        &self,
        ids: Ids<'_>,
        names: &[Name<'_>],
        change: impl Fn(Option<u32>) -> Result<()>,
    ) -> Result<()> {
        let remover = ids.uid.filter(|uid| *uid != 0 && names.iter().any(|name| self.may_be_sticky(name.0)));
        // The masters know no capabilities, so a change that they refuse is repeated without the user if the caller is
        // privileged.
        match change(remover) {
            Err(error) if error.is(FsError::NotPermitted) && remover.is_some() && !ids.is_user_mapped => {}
            changed => return changed,
        }
        match ids.privilege() {
            Privilege::None => Err(FsError::NotPermitted.into()),
            Privilege::Full => change(None),
            Privilege::Unknown => {
                for name in names {
                    if self.target(*name)?.is_some_and(|target| !self.front_end.has_seen(target.inode)) {
                        return Err(self.look_up_again(ids));
                    }
                }
                change(None)
            }
        }
    }

    fn may_be_sticky(&self, directory: InodeId) -> bool {
        let by_cache =
            || self.client.inodes.cached_attr(directory).is_none_or(|(attr, _)| attr.mode & STICKY != 0);
        self.front_end.may_be_sticky(directory).unwrap_or_else(by_cache)
    }

    /// Returns the error after which the front end repeats the call, with fresh lookups.
    fn look_up_again(&self, ids: Ids<'_>) -> ClientError {
        self.front_end.expect_retry(ids);
        FsError::Stale.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::library::posix::blank_directory;

    #[test]
    fn kernel_decides_what_depends_on_unknown_credentials() {
        for (privilege, uid, mode, expected) in [
            (Privilege::None, 1, 0o600, Ok(())),
            (Privilege::None, 1, 0o400, Err(FsError::AccessDenied)),
            (Privilege::None, 2, 0o660, Err(FsError::AccessDenied)),
            (Privilege::Full, 2, 0o600, Ok(())),
            (Privilege::Unknown, 1, 0o600, Ok(())),
            (Privilege::Unknown, 2, 0o666, Ok(())),
            (Privilege::Unknown, 2, 0o660, Err(FsError::Stale)),
            (Privilege::Unknown, 2, 0o606, Err(FsError::Stale)),
        ] {
            let attr =
                blank_directory(InodeId::ROOT).with(|attr| (attr.uid, attr.gid, attr.mode) = (1, 1, mode));
            let verdict = judge_open(Accessor { uid, groups: &[9] }, privilege, &attr, None, WRITE);
            assert_eq!(verdict, expected, "{privilege:?} {uid} {mode:o}");
        }
    }
}
