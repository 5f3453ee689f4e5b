//! Gives a copy the attributes of its original.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use anyhow::Result;
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_protocol::pb;
use mooseng_types::permission::CAPABILITIES;
use rustix::fs::{self, AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::mark;

const SET_ID: u32 = 0o6000;
/// The kernel's limit on a value, and on a list of names.
const XATTR_MAX: usize = 64 << 10;

/// How copies differ from their originals.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Style {
    /// Each name gets a file of its own.
    pub(crate) splits_links: bool,
    /// Copies get a [`mark`].
    pub(crate) marks: bool,
    /// With a umask, copies have the attributes that `cp` gives them.
    pub(crate) umask: Option<u32>,
}

/// An object to copy.
pub(super) struct Original<'a> {
    pub(super) path: &'a Path,
    pub(super) stat: &'a Metadata,
    pub(super) hidden: pb::GetOriginalReply,
    pub(super) style: Style,
}

pub(crate) fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut names = vec![0; XATTR_MAX];
    let length = fs::llistxattr(path, &mut names[..])?;
    Ok(names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}

pub(crate) fn xattr(path: &Path, name: &[u8]) -> io::Result<Vec<u8>> {
    let mut value = Vec::with_capacity(XATTR_MAX);
    fs::lgetxattr(path, name, rustix::buffer::spare_capacity(&mut value))?;
    value.shrink_to_fit();
    Ok(value)
}

/// Returns `false` if only root may do it.
pub(crate) fn if_permitted(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => Ok(false),
        other => other.map(|()| true),
    }
}

impl<'a> Original<'a> {
    pub(super) fn read(path: &'a Path, stat: &'a Metadata) -> Result<Self> {
        let hidden = match FileRequest::Original.ask(path) {
            Err(FileRequestError::NotOwner | FileRequestError::Confined) => {
                return Err(io::Error::from(Errno::ACCESS).into());
            }
            reply => reply?,
        };
        Ok(Self { path, stat, hidden, style: Style::default() })
    }

    /// Sets the storage class of a copy that has this one, before it gets data or entries.
    pub(super) fn set_class(&self, copy: &Path, inherited: &str) -> Result<()> {
        if self.hidden.class != inherited {
            FileRequest::SetClass(self.hidden.class.clone()).apply::<pb::SetClassReply>(copy)?;
        }
        Ok(())
    }

    /// Removes the extended attributes that the original lacks.
    pub(super) fn remove_other_xattrs(&self, copy: &Path) -> Result<()> {
        let wanted = xattr_names(self.path)?;
        Ok(xattr_names(copy)?
            .iter()
            .filter(|name| !wanted.contains(name))
            .try_for_each(|name| fs::lremovexattr(copy, &name[..]))?)
    }

    /// Sets owner, extended attributes, mode and times. As with `cp -p`, a user who cannot give the copy away keeps it.
    pub(super) fn apply_to(&self, copy: &Path) -> Result<()> {
        self.complete(copy, &copy.symlink_metadata()?)
    }

    fn complete_as_new(&self, copy: &Path, umask: u32, marks: bool) -> Result<()> {
        if marks {
            // The masters would replace a time that this mount has only predicted.
            std::fs::File::open(copy)?.set_modified(std::time::SystemTime::now())?;
            let made = copy.symlink_metadata()?;
            mark::set(copy, made.ino(), &made)?;
        }
        if !self.stat.is_symlink() {
            fs::chmod(copy, Mode::from_raw_mode(self.hidden.mode & 0o777 & !umask))?;
        }
        Ok(())
    }

    /// Like [`Self::apply_to`], for a copy whose owner and mode are those in `made`.
    pub(super) fn complete(&self, copy: &Path, made: &Metadata) -> Result<()> {
        let marks = self.style.marks && (made.is_file() || made.is_dir());
        if let Some(umask) = self.style.umask {
            return self.complete_as_new(copy, umask, marks);
        }
        if marks {
            mark::set(copy, made.ino(), self.stat)?;
        }
        let (stat, xattrs) = (self.stat, xattr_names(self.path)?);
        let has_owners = (made.uid(), made.gid()) == (stat.uid(), stat.gid())
            || if_permitted(lchown(copy, Some(stat.uid()), Some(stat.gid())))?;
        if !has_owners {
            if_permitted(lchown(copy, None, Some(stat.gid())))?;
        }
        let set = |name: &[u8], value: &[u8]| {
            if_permitted(fs::lsetxattr(copy, name, value, XattrFlags::empty()).map_err(Into::into))
        };
        // An ACL may take away the write permission that `user.*` needs.
        for name in xattrs.iter().rev().filter(|name| *name != mark::NAME.as_bytes()) {
            set(name, &xattr(self.path, name)?)?;
        }
        self.hidden.capabilities.as_ref().map(|value| set(CAPABILITIES, value)).transpose()?;
        let mode = if has_owners || stat.is_dir() { self.hidden.mode } else { self.hidden.mode & !SET_ID };
        // An ACL may have changed the mode.
        if !stat.is_symlink() && (mode != made.mode() & 0o7777 || !xattrs.is_empty()) {
            fs::chmod(copy, Mode::from_raw_mode(mode))?;
        }
        let times = Timestamps {
            last_access: Timespec { tv_sec: stat.atime(), tv_nsec: stat.atime_nsec() },
            last_modification: Timespec { tv_sec: stat.mtime(), tv_nsec: stat.mtime_nsec() },
        };
        Ok(fs::utimensat(CWD, copy, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
