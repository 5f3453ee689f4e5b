//! Reads and changes the attributes of objects.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use mooseng_types::permission::{READ, SEARCH, WRITE};
use mooseng_types::{FileKind, FsError, InodeFlags, SetAttr, SetTime};

use super::error::ensure;
use super::{FileSystem, Metadata, Target};
use crate::library::posix::require;
use crate::library::posix::time::time_ns;
use crate::{ClientError, FileRequest};

impl FileSystem {
    /// Returns an object's attributes.
    pub fn metadata(&self, target: impl Into<Target>) -> io::Result<Metadata> {
        let target = target.into();
        self.walk("metadata", move |walk| {
            let mut attr = target.find(walk)?;
            if let Some(client) = walk.fs.connection.namespace.open_client(attr.inode.cell()) {
                attr.atime = client.access_times.access_time(&attr);
            }
            Ok(Metadata(attr))
        })
    }

    /// Like [`FileSystem::metadata`], but describes a symbolic link itself.
    pub fn symlink_metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        self.no_follow().metadata(path)
    }

    /// Whether a path leads to an object.
    pub fn exists(&self, path: impl AsRef<Path>) -> io::Result<bool> {
        match self.metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Checks permissions like `access(2)`. `wanted` is a sum of 4 for reading, 2 for writing and 1 for executing.
    pub fn access(&self, target: impl Into<Target>, wanted: u16) -> io::Result<()> {
        ensure(wanted & !(READ | WRITE | SEARCH) == 0, libc::EINVAL)?;
        self.query("access", target.into(), move |fs, cell, object| {
            if wanted & WRITE != 0 {
                // This fails if the client or the cell is read-only. No change follows, so the guard is not kept.
                drop(cell.client.admission.writable()?);
                object.flags().check_mutable().map_err(ClientError::from)?;
            }
            // Even root executes only a file that has an execute bit.
            if wanted & SEARCH != 0 && object.kind != FileKind::Directory {
                ensure(object.mode & 0o111 != 0, libc::EACCES)?;
            }
            Ok(cell.check_access_to(fs.ids(), object, wanted)?)
        })
    }

    /// Sets the permission bits, like `chmod(2)`.
    pub fn set_mode(&self, target: impl Into<Target>, mode: u16) -> io::Result<()> {
        set_attr(self, "set_mode", target.into(), SetAttr { mode: Some(mode & 0o7777), ..SetAttr::default() })
    }

    /// Sets the owner, the group or both, like `chown(2)`.
    pub fn set_owner(&self, target: impl Into<Target>, uid: Option<u32>, gid: Option<u32>) -> io::Result<()> {
        // As in `chown(2)`, the id -1 leaves the owner or the group unchanged.
        let [uid, gid] = [uid, gid].map(|id| id.filter(|id| *id != u32::MAX));
        set_attr(self, "set_owner", target.into(), SetAttr { uid, gid, ..SetAttr::default() })
    }

    /// Sets the access time, the modification time or both. Only the owner may.
    pub fn set_times(
        &self,
        target: impl Into<Target>,
        accessed: Option<SystemTime>,
        modified: Option<SystemTime>,
    ) -> io::Result<()> {
        match [accessed, modified].map(|time| time.map(time_ns).map(SetTime::At)) {
            [None, None] => Ok(()),
            [atime, mtime] => {
                set_attr(self, "set_times", target.into(), SetAttr { atime, mtime, ..SetAttr::default() })
            }
        }
    }

    /// Sets both times to the present. Write permission suffices.
    pub fn touch(&self, target: impl Into<Target>) -> io::Result<()> {
        let now = Some(SetTime::Now);
        set_attr(self, "touch", target.into(), SetAttr { atime: now, mtime: now, ..SetAttr::default() })
    }

    /// Shortens or extends a file, like `truncate(2)`.
    pub fn set_len(&self, path: impl AsRef<Path>, length: u64) -> io::Result<()> {
        self.update("set_len", path.into(), move |fs, cell, object| {
            require(object.kind != FileKind::Directory, FsError::IsDirectory)?;
            require(object.kind == FileKind::File, FsError::Invalid)?;
            cell.resize(fs.ids(), object.inode, length, false)
        })
    }

    /// Replaces [`InodeFlags::IMMUTABLE`] and [`InodeFlags::APPEND`], like `chattr(1)`, and ignores other flags. Only
    /// root may.
    pub fn set_flags(&self, target: impl Into<Target>, flags: InodeFlags) -> io::Result<()> {
        self.update("set_flags", target.into(), move |fs, cell, object| {
            require(matches!(object.kind, FileKind::File | FileKind::Directory), FsError::NotSupported)?;
            cell.set_flags(fs.ids(), object.inode, flags.restrictions())
        })
    }

    /// Returns the name of an object's storage class.
    pub fn class(&self, target: impl Into<Target>) -> io::Result<String> {
        self.query("class", target.into(), |_, cell, object| {
            Ok(cell.client.file_requests.class_of(object.inode)?)
        })
    }

    /// Sets the storage class, which new objects inherit from their directory. Only root and the owner may.
    pub fn set_class(&self, target: impl Into<Target>, class: &str) -> io::Result<()> {
        let request = FileRequest::SetClass(class.into());
        self.update("set_class", target.into(), move |fs, cell, object| {
            let _change = cell.client.admission.writable()?;
            cell.client.file_requests.apply_to(object.inode, fs.ids().uid, &request)
        })
    }
}

fn set_attr(fs: &FileSystem, name: &'static str, target: Target, change: SetAttr) -> io::Result<()> {
    fs.update(name, target, move |fs, cell, object| {
        require(change.mode.is_none() || object.kind != FileKind::Symlink, FsError::NotSupported)?;
        cell.set_attr(fs.ids(), object.inode, change, false, false).map(drop)
    })
}
