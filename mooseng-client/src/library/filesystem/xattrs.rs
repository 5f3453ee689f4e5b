//! Extended attributes and ACLs.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;

use mooseng_types::{Acl, AclKind, Attributes, FileKind, FsError, NAME_MAX, XATTR_VALUE_MAX};

use super::error::ensure;
use super::{FileSystem, Target};
use crate::common::types::XattrMode;
use crate::library::posix::require;
use crate::{ClientError, Result};

fn checked_name(name: &OsStr) -> io::Result<Vec<u8>> {
    ensure((1..=NAME_MAX).contains(&name.len()), libc::ERANGE)?;
    ensure(!name.as_bytes().contains(&0), libc::EINVAL).map(|()| name.as_bytes().to_vec())
}

/// Fails if an object of this type cannot have the attribute. A symbolic link has no ACL. Only files and directories
/// have `user.` attributes; other types fail with `refusal`.
fn check_type(object: &Attributes, name: &[u8], refusal: FsError) -> Result<()> {
    require(
        object.kind != FileKind::Symlink || AclKind::of_attribute(name).is_none(),
        FsError::NotSupported,
    )?;
    require(
        matches!(object.kind, FileKind::File | FileKind::Directory) || !name.starts_with(b"user."),
        refusal,
    )
}

fn is_misplaced_default(object: &Attributes, name: &[u8]) -> bool {
    name == AclKind::Default.attribute() && object.kind != FileKind::Directory
}

impl FileSystem {
    /// Returns the value of an extended attribute, or `None` if the object lacks it.
    pub fn xattr(&self, target: impl Into<Target>, name: impl AsRef<OsStr>) -> io::Result<Option<Vec<u8>>> {
        let name = checked_name(name.as_ref())?;
        self.query("xattr", target.into(), move |fs, cell, object| {
            match check_type(object, &name, FsError::NoAttribute)
                .and_then(|()| cell.get_xattr(fs.ids(), object.inode, &name))
            {
                Err(error) if error.is(FsError::NoAttribute) => Ok(None),
                value => Ok(Some(value?.into())),
            }
        })
    }

    /// Returns the names of the extended attributes, including those that hold ACLs.
    pub fn xattr_names(&self, target: impl Into<Target>) -> io::Result<Vec<OsString>> {
        self.query("xattr_names", target.into(), |fs, cell, object| {
            Ok(cell
                .list_xattrs(fs.ids(), object.inode)?
                .iter()
                .map(|name| OsStr::from_bytes(name).into())
                .collect())
        })
    }

    /// Sets an extended attribute.
    pub fn set_xattr(
        &self,
        target: impl Into<Target>,
        name: impl AsRef<OsStr>,
        value: &[u8],
        mode: XattrMode,
    ) -> io::Result<()> {
        ensure(value.len() <= XATTR_VALUE_MAX, libc::E2BIG)?;
        let name = checked_name(name.as_ref())?;
        let value = value.to_vec();
        self.update("set_xattr", target.into(), move |fs, cell, object| {
            object.flags().check_unrestricted()?;
            check_type(object, &name, FsError::NotPermitted)?;
            require(!is_misplaced_default(object, &name), FsError::AccessDenied)?;
            cell.set_xattr(fs.ids(), object.inode, &name, &value, mode)
        })
    }

    /// Removes an extended attribute.
    pub fn remove_xattr(&self, target: impl Into<Target>, name: impl AsRef<OsStr>) -> io::Result<()> {
        let name = checked_name(name.as_ref())?;
        self.update("remove_xattr", target.into(), move |fs, cell, object| {
            object.flags().check_unrestricted()?;
            check_type(object, &name, FsError::NotPermitted)?;
            if is_misplaced_default(object, &name) {
                Ok(())
            } else {
                cell.remove_xattr(fs.ids(), object.inode, &name)
            }
        })
    }

    /// Returns an ACL, or `None` if the object lacks it.
    pub fn acl(&self, target: impl Into<Target>, kind: AclKind) -> io::Result<Option<Acl>> {
        let value = self.xattr(target, OsStr::from_bytes(kind.attribute()))?;
        Ok(Acl::parse(&value.unwrap_or_default()).map_err(ClientError::from)?)
    }

    /// Sets an ACL, or with `None` removes it.
    pub fn set_acl(&self, target: impl Into<Target>, kind: AclKind, acl: Option<&Acl>) -> io::Result<()> {
        let name = OsStr::from_bytes(kind.attribute());
        match acl {
            Some(acl) => self.set_xattr(target, name, &acl.encode(), XattrMode::Any),
            None => self.remove_xattr(target, name),
        }
    }
}
