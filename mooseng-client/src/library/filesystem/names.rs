//! Creates, links, renames and removes objects by their paths. The checks have the order of Linux, so that a call with
//! several faults gets the same error as on a mount.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mooseng_types::permission::{SET_GID, SET_UID};
use mooseng_types::{FileKind, InodeFlags};

use super::error::{ensure, os};
use super::walk::{LastLink, Place, path_bytes, stale_if_gone};
use super::{FileSystem, Target};
use crate::common::types::{NewNode, RenameMode};
use crate::library::posix::check_same_cell;

impl FileSystem {
    /// Creates a directory with mode 777, less the umask.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.create_node(path, FileKind::Directory, 0o777, 0)
    }

    /// Creates a directory and its missing ancestors. They may exist already, or be created concurrently.
    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let fs = self.started();
        let mut missing = Vec::new();
        let create = |path: &Path| match fs.create_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && fs.metadata(path)?.is_dir() => {
                Ok(())
            }
            created => created,
        };
        let path: PathBuf = path.as_ref().components().collect();
        for path in path.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty()) {
            match create(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(path),
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        missing.into_iter().rev().try_for_each(create)
    }

    /// Creates any object but a symbolic link, like `mkdir(2)` and `mknod(2)`. `device` is a device's `st_rdev`.
    pub fn create_node(
        &self,
        path: impl AsRef<Path>,
        kind: FileKind,
        mode: u16,
        device: u32,
    ) -> io::Result<()> {
        ensure(kind != FileKind::Symlink, libc::EINVAL)?;
        let mode = if kind == FileKind::Directory { mode & !(SET_UID | SET_GID) } else { mode };
        make_node(
            self,
            path.as_ref(),
            NewNode { rdev: device, ..self.credentials.node(kind, mode) },
            self.credentials.umask,
        )
    }

    /// Creates the symbolic link `link`, which points to `original`.
    pub fn symlink(&self, original: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        let target = path_bytes(original.as_ref())?.to_vec();
        make_node(
            self,
            link.as_ref(),
            NewNode { target, ..self.credentials.node(FileKind::Symlink, 0o777) },
            0,
        )
    }

    /// Returns the target of a symbolic link.
    pub fn read_link(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.no_follow().query("read_link", path.into(), |_, cell, link| {
            ensure(link.kind == FileKind::Symlink, libc::EINVAL)?;
            cell.client.access_times.record_read(link.inode);
            Ok(OsStr::from_bytes(&cell.client.readlink(link.inode)?).into())
        })
    }

    /// Gives an object another name in its cell, or an [unnamed file](FileSystem::create_unnamed) its first. Does not
    /// follow a symbolic link.
    pub fn hard_link(&self, original: impl Into<Target>, link: impl AsRef<Path>) -> io::Result<()> {
        let original = original.into();
        let link = link.as_ref().to_owned();
        self.no_follow().walk("hard_link", move |walk| {
            let fs = walk.fs;
            let source = original.find(walk)?;
            let place = walk.resolve(&link, LastLink::Keep)?;
            let name @ (parent, _) = place.vacant(FileKind::File)?;
            check_same_cell(source.inode.cell(), parent.cell())?;
            // A source that has vanished since the walk causes a retry, but one that had no name even then is an error.
            let is_deleted = source.nlink == 0 && !source.flags().has(InodeFlags::LINKABLE);
            let linked =
                fs.change([source.inode, parent], |cell| cell.link(fs.ids(), source.inode, name).map(drop));
            linked.map_err(|error| if is_deleted { error.into() } else { stale_if_gone(error) })
        })
    }

    /// Removes a name of anything but a directory.
    pub fn remove_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let path = path.as_ref().to_owned();
        self.walk("remove_file", move |walk| {
            let fs = walk.fs;
            let place = walk.resolve(&path, LastLink::Keep)?;
            let name = place.name_or(libc::EISDIR)?;
            place.existing()?;
            Ok(fs.remove(name, false)?)
        })
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let path = path.as_ref().to_owned();
        self.walk("remove_dir", move |walk| {
            let fs = walk.fs;
            let place = walk.resolve(&path, LastLink::Keep)?;
            let name = place.name_or(libc::EINVAL)?;
            place.existing()?;
            Ok(fs.remove(name, true)?)
        })
    }

    /// Renames an object within its cell, and replaces the one at `to`.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        self.rename_with(from, to, RenameMode::Replace)
    }

    /// Like [`FileSystem::rename`]; `mode` can refuse an existing object or swap the two.
    pub fn rename_with(
        &self,
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
        mode: RenameMode,
    ) -> io::Result<()> {
        let from = from.as_ref().to_owned();
        let to = to.as_ref().to_owned();
        self.walk("rename", move |walk| {
            let fs = walk.fs;
            let from = walk.resolve(&from, LastLink::Keep)?;
            let to = walk.resolve(&to, LastLink::Keep)?;
            check_same_cell(from.directory.inode.cell(), to.directory.inode.cell())?;
            let old @ (old_parent, _) = from.name_or(libc::EBUSY)?;
            let new @ (new_parent, _) =
                to.name_or(if mode == RenameMode::NoReplace { libc::EEXIST } else { libc::EBUSY })?;
            check_rename(&from, &to, mode)?;
            Ok(fs.connection.change(
                fs.credentials.program(),
                old_parent,
                &[old_parent, new_parent],
                &[old, new],
                // `existing` has the objects that the two names refer to.
                |cell, existing| match existing {
                    // As in `rename(2)`, nothing happens if both names refer to the same object.
                    [source, target] if source == target && mode != RenameMode::NoReplace => Ok(()),
                    _ => cell.rename(fs.ids(), old, new, mode, None),
                },
            )?)
        })
    }
}

/// Makes the checks that precede those of permissions.
fn check_rename(from: &Place, to: &Place, mode: RenameMode) -> io::Result<()> {
    let source = from.existing()?;
    match mode {
        RenameMode::NoReplace if to.object.is_some() => return Err(os(libc::EEXIST)),
        // An exchange fails unless both objects exist.
        RenameMode::Exchange => to.existing().map(drop)?,
        _ => ensure(!to.has_trailing_slash || source.kind == FileKind::Directory, libc::ENOTDIR)?,
    }
    ensure(!to.is_below(&source), libc::EINVAL)?;
    let Some(target) = to.object else { return Ok(()) };
    ensure(!from.is_below(&target), if mode == RenameMode::Exchange { libc::EINVAL } else { libc::ENOTEMPTY })
}

fn make_node(fs: &FileSystem, path: &Path, node: NewNode, umask: u16) -> io::Result<()> {
    let path = path.to_owned();
    fs.walk("create_node", move |walk| {
        let fs = walk.fs;
        let place = walk.resolve(&path, LastLink::Keep)?;
        let name @ (parent, _) = place.vacant(node.kind)?;
        Ok(fs.change([parent; 2], |cell| cell.make(fs.ids(), name, node.clone(), umask).map(drop))?)
    })
}
