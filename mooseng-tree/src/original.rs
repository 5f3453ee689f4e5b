//! An object on a mount, and how its copy on that mount gets its attributes.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use anyhow::{Result, ensure};
use mooseng_client::{FileRequest, FileRequestError};
use mooseng_protocol::pb;
use mooseng_types::permission::CAPABILITIES;
use rustix::fs::{self, AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::attributes::{Attributes, Target, if_permitted, read_xattrs, xattr_names};
use crate::mark;

/// How copies differ from their originals.
#[derive(Debug, Clone, Copy, Default)]
pub struct Style {
    /// Each name gets a file of its own.
    pub splits_links: bool,
    /// Copies get a mark.
    pub marks: bool,
    /// With a umask, copies have the attributes that `cp` gives them.
    pub umask: Option<u32>,
}

/// What happens if the caller may not give a copy its owner or an attribute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fidelity {
    /// The copy does without, as with `cp -p`.
    AsPermitted,
    /// The copy fails.
    Exact,
}

/// An object to copy.
pub(crate) struct Original<'a> {
    pub(crate) path: &'a Path,
    pub(crate) stat: &'a Metadata,
    /// What the masters know beyond `stat`: the class, the true mode and the capabilities.
    pub(crate) hidden: pb::GetOriginalReply,
    pub(crate) style: Style,
    pub(crate) fidelity: Fidelity,
}

impl<'a> Original<'a> {
    pub(crate) fn read(path: &'a Path, stat: &'a Metadata) -> Result<Self> {
        let hidden = match FileRequest::Original.ask(path) {
            Err(FileRequestError::NotOwner | FileRequestError::Confined) => {
                return Err(io::Error::from(Errno::ACCESS).into());
            }
            reply => reply?,
        };
        Ok(Self { path, stat, hidden, style: Style::default(), fidelity: Fidelity::Exact })
    }

    /// Sets the storage class of a copy that has this one, before it gets data or entries.
    pub(crate) fn set_class(&self, copy: &Path, inherited: &str) -> Result<()> {
        if self.hidden.class != inherited {
            FileRequest::SetClass(self.hidden.class.clone()).apply::<pb::SetClassReply>(copy)?;
        }
        Ok(())
    }

    /// Removes the extended attributes that the original lacks.
    pub(crate) fn remove_other_xattrs(&self, copy: &Path) -> Result<()> {
        let wanted = xattr_names(self.path)?;
        Ok(xattr_names(copy)?
            .iter()
            .filter(|name| !wanted.contains(name))
            .try_for_each(|name| fs::lremovexattr(copy, &name[..]))?)
    }

    /// Sets owner, extended attributes, mode and times.
    pub(crate) fn apply_to(&self, copy: &Path) -> Result<()> {
        self.complete(copy, &copy.symlink_metadata()?)
    }

    /// Gives a copy only what `cp` without `-p` would: the original's permission bits, less the umask. With `marks`, it
    /// also gets a mark.
    fn complete_as_new(&self, copy: &Path, umask: u32, marks: bool) -> Result<()> {
        if marks {
            // The mark records the modification time. That of a new copy is only this mount's prediction, which the
            // masters would replace, so it is set explicitly first.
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
    pub(crate) fn complete(&self, copy: &Path, made: &Metadata) -> Result<()> {
        let marks = self.style.marks && (made.is_file() || made.is_dir());
        if let Some(umask) = self.style.umask {
            return self.complete_as_new(copy, umask, marks);
        }
        if marks {
            mark::set(copy, made.ino(), self.stat)?;
        }
        let names = xattr_names(self.path)?.into_iter().filter(|name| name != mark::NAME.as_bytes());
        let mut xattrs = read_xattrs(self.path, names)?;
        xattrs.extend(self.hidden.capabilities.as_ref().map(|value| (CAPABILITIES.to_vec(), value.to_vec())));
        // An ACL may change the mode.
        let known_mode = xattrs.is_empty().then_some(made.mode() & 0o7777);
        let target = OnMount { path: copy, made, known_mode, fidelity: self.fidelity };
        let mut attributes = Attributes::new(self.stat, self.hidden.mode, xattrs);
        let has_owners = attributes.set_owners(&target)?;
        ensure!(
            has_owners || self.fidelity == Fidelity::AsPermitted,
            "only root can restore its owner and group, on a mount that does not squash root"
        );
        attributes.complete(&target)
    }
}

/// A copy on a mount. Each call may take a request, so those that would change nothing are omitted.
struct OnMount<'a> {
    path: &'a Path,
    made: &'a Metadata,
    /// The copy's present mode; `None` if setting an ACL may change it.
    known_mode: Option<u32>,
    fidelity: Fidelity,
}

impl Target for OnMount<'_> {
    fn set_owners(&self, uid: Option<u32>, gid: Option<u32>) -> io::Result<bool> {
        if (uid, gid) == (Some(self.made.uid()), Some(self.made.gid()))
            || if_permitted(lchown(self.path, uid, gid))?
        {
            return Ok(true);
        }
        // A user who cannot give the copy away may still be able to set its group.
        if_permitted(lchown(self.path, None, gid))?;
        Ok(false)
    }

    fn set_xattr(&self, name: &OsStr, value: &[u8]) -> io::Result<()> {
        let result = fs::lsetxattr(self.path, name, value, XattrFlags::empty()).map_err(io::Error::from);
        match self.fidelity {
            Fidelity::AsPermitted => if_permitted(result).map(drop),
            Fidelity::Exact => result,
        }
    }

    fn set_mode(&self, mode: u16) -> io::Result<()> {
        if self.known_mode != Some(mode.into()) {
            fs::chmod(self.path, Mode::from_raw_mode(mode.into()))?;
        }
        Ok(())
    }

    fn set_times(&self, source: &Metadata) -> io::Result<()> {
        let times = Timestamps {
            last_access: Timespec { tv_sec: source.atime(), tv_nsec: source.atime_nsec() },
            last_modification: Timespec { tv_sec: source.mtime(), tv_nsec: source.mtime_nsec() },
        };
        Ok(fs::utimensat(CWD, self.path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
