//! The objects that commands act on, and how they are found on a mount. A mount shows the masters' inode numbers.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mooseng_client::filesystem::{FileKind, Metadata};
use rustix::fs::StatVfsMountFlags;

use crate::admin::paths;
pub(crate) use crate::admin::paths::choose;
use crate::output;

/// `FUSE_SUPER_MAGIC` of `statfs(2)`.
const FUSE: u64 = 0x6573_5546;

/// A file, directory or other object.
#[derive(Debug)]
pub(crate) struct Object {
    /// A local path if the object [is on a mount](Self::is_on_mount), or else one from the file system root.
    pub(crate) path: PathBuf,
    pub(crate) stat: Stat,
}

/// An object's attributes, with the accessors of [`fs::Metadata`].
#[derive(Debug)]
pub(crate) enum Stat {
    /// From a mount.
    Mount(fs::Metadata),
    /// From the client library.
    Library(Metadata),
    /// A directory's inode number, which is all that the masters report to an administrator.
    Directory(u64),
}

impl Stat {
    pub(crate) fn ino(&self) -> u64 {
        match self {
            Self::Mount(stat) => stat.ino(),
            Self::Library(stat) => stat.inode.raw(),
            Self::Directory(inode) => *inode,
        }
    }

    pub(crate) fn is_dir(&self) -> bool {
        match self {
            Self::Mount(stat) => stat.is_dir(),
            Self::Library(stat) => stat.kind == FileKind::Directory,
            Self::Directory(_) => true,
        }
    }

    pub(crate) fn is_file(&self) -> bool {
        match self {
            Self::Mount(stat) => stat.is_file(),
            Self::Library(stat) => stat.kind == FileKind::File,
            Self::Directory(_) => false,
        }
    }

    /// Returns a file's length.
    pub(crate) fn length(&self) -> u64 {
        match self {
            Self::Mount(stat) => stat.len(),
            Self::Library(stat) => stat.size,
            Self::Directory(_) => 0,
        }
    }

    /// Returns the number of a file's names.
    pub(crate) fn nlink(&self) -> u64 {
        match self {
            Self::Mount(stat) => stat.nlink(),
            Self::Library(stat) => stat.nlink.into(),
            Self::Directory(_) => 1,
        }
    }

    /// Returns all attributes of an object on a mount.
    pub(crate) fn local(&self) -> Option<&fs::Metadata> {
        if let Self::Mount(stat) = self { Some(stat) } else { None }
    }

    /// Returns the device of the mount.
    pub(crate) fn device(&self) -> Option<u64> {
        self.local().map(fs::Metadata::dev)
    }
}

impl Object {
    /// Finds the object at a typed path on a mount, without following a final symbolic link. The masters know it
    /// afterwards, because `statfs` makes the mount send its pending changes first.
    pub(crate) fn at(typed: &Path) -> anyhow::Result<Self> {
        Self::exactly_at(&choose(typed, |path| path.symlink_metadata().is_ok())?)
    }

    /// Like [`Self::at`], and returns `None` for a path from the file system root.
    pub(crate) fn on_mount(typed: &Path) -> anyhow::Result<Option<Self>> {
        paths::rooted(typed).is_none().then(|| Self::at(typed)).transpose()
    }

    /// The same as [`Self::at`] for a path that is not escaped.
    pub(crate) fn exactly_at(path: &Path) -> anyhow::Result<Self> {
        let stat = fs::symlink_metadata(path).with_context(|| output::path(path))?;
        // A symbolic link may point elsewhere, so check its directory.
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let place = if stat.is_symlink() { parent } else { path };
        let system = rustix::fs::statfs(place).with_context(|| output::path(path))?;
        ensure!(u64::try_from(system.f_type).is_ok_and(|kind| kind == FUSE), paths::outside(path));
        if system.f_flags as u64 & StatVfsMountFlags::RDONLY.bits() != 0 {
            paths::refuse_backup_mount(path, place)?;
        }
        Ok(Self { path: path.to_owned(), stat: Stat::Mount(stat) })
    }

    pub(crate) fn is_on_mount(&self) -> bool {
        self.stat.local().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_file_system_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let refused = Object::at(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("is not on a mounted MooseNG"), "{refused}");
    }
}
