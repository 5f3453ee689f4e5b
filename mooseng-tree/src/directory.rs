//! An open directory. Its entries are reached through its descriptor, so no user can redirect root with a symbolic link.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::escape;
use mooseng_env::{Entropy as _, SystemEntropy};
use mooseng_types::{InodeId, snapshot};
use rustix::fs::{Mode, OFlags};

use crate::observer::Observer;

/// A directory, and a name in it.
pub(crate) type Entry<'a> = (&'a Directory, &'a OsStr);

#[derive(Debug)]
pub(crate) struct Directory {
    descriptor: OwnedFd,
    /// Its path, for messages.
    pub(crate) shown: PathBuf,
}

impl Directory {
    /// Opens a directory. The added `.` makes it follow a symbolic link at the end of this path, which `enter` does
    /// not.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        Self::at(&path.join("."), path.to_owned())
    }

    fn at(path: &Path, shown: PathBuf) -> Result<Self> {
        let opened = rustix::fs::open(
            path,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        );
        Ok(Self { descriptor: opened.map_err(io::Error::from).with_context(|| escape::path(&shown))?, shown })
    }

    pub(crate) fn enter(&self, name: &OsStr) -> Result<Self> {
        Self::at(&self.entry(name), self.shown.join(name).components().collect())
    }

    /// Like [`Self::enter`], and returns `None` if the name is missing or has another type.
    pub(crate) fn enter_if_directory(&self, name: &OsStr) -> Result<Option<Self>> {
        match self.stat_if_present(name)? {
            Some(stat) if stat.is_dir() => self.enter(name).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns a path of an entry; `.` is the directory itself.
    pub(crate) fn entry(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new("/proc/self/fd").join(self.descriptor.as_raw_fd().to_string()).join(name)
    }

    /// Makes the mount send its pending changes, so that the masters know all its objects.
    pub(crate) fn flush_mount(&self) -> io::Result<()> {
        rustix::fs::statfs(self.entry("."))?;
        Ok(())
    }

    /// Names an entry in a message.
    pub(crate) fn show(&self, name: &OsStr) -> String {
        escape::path(&if name == "." { self.shown.clone() } else { self.shown.join(name) })
    }

    pub(crate) fn stat(&self, name: &OsStr) -> Result<Metadata> {
        self.entry(name).symlink_metadata().with_context(|| self.show(name))
    }

    pub(crate) fn stat_if_present(&self, name: &OsStr) -> Result<Option<Metadata>> {
        match self.entry(name).symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            stat => stat.map(Some).with_context(|| self.show(name)),
        }
    }

    /// Returns the entries, without those that vanish meanwhile. An entry of a snapshot cannot vanish by itself, so a
    /// missing one is an error.
    pub(crate) fn list(&self) -> Result<BTreeMap<OsString, Metadata>> {
        let describe = |entry: fs::DirEntry| match entry.metadata() {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    && !is_in_snapshot(std::os::unix::fs::DirEntryExt::ino(&entry)) =>
            {
                Ok(None)
            }
            stat => Ok(Some((entry.file_name(), stat?))),
        };
        let listed = fs::read_dir(self.entry("."))
            .and_then(|entries| entries.filter_map(|entry| entry.and_then(describe).transpose()).collect());
        listed.with_context(|| escape::path(&self.shown))
    }
}

pub(crate) fn is_in_snapshot(inode: u64) -> bool {
    snapshot::is_in_range(InodeId::from_raw(inode))
}

/// Opens the directory that holds a path's last name, and returns both.
pub(crate) fn split(path: &Path) -> Result<(Directory, &OsStr)> {
    let name =
        path.file_name().with_context(|| format!("{} does not end with a name", escape::path(path)))?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    Ok((Directory::open(parent.unwrap_or(Path::new(".")))?, name))
}

/// Removes a file or an empty directory.
pub(crate) fn remove_entry(path: &Path, stat: &Metadata) -> io::Result<()> {
    if stat.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) }
}

pub(crate) fn temporary_name() -> OsString {
    format!(".mooseng-{:016x}", SystemEntropy.next_u64()).into()
}

/// A private directory in which copies are built. It is removed when dropped.
pub(crate) struct Stage<'a> {
    pub(crate) directory: Directory,
    pub(crate) parent: &'a Directory,
    pub(crate) observer: &'a dyn Observer,
    name: OsString,
}

impl<'a> Stage<'a> {
    pub(crate) fn new(parent: &'a Directory, observer: &'a dyn Observer) -> Result<Self> {
        let name = temporary_name();
        fs::DirBuilder::new()
            .mode(0o700)
            .create(parent.entry(&name))
            .with_context(|| escape::path(&parent.shown))?;
        let directory = parent.enter(&name)?;
        // Another program could have replaced the directory before it was opened, so its owner is checked. On a
        // squashed mount this process's objects get another owner than its uid, and a second directory shows which.
        fs::create_dir(directory.entry("probe"))
            .inspect_err(|_| drop(fs::remove_dir(parent.entry(&name))))
            .with_context(|| escape::path(&parent.shown))?;
        let own = directory.stat(".".as_ref())?;
        let probe = directory.stat("probe".as_ref())?;
        fs::remove_dir(directory.entry("probe"))?;
        ensure!(
            own.uid() == probe.uid() && own.mode() & 0o077 == 0 && directory.list()?.is_empty(),
            "{} was replaced by another program",
            parent.show(&name)
        );
        // Copies must get the ACLs of their originals, so the stage must pass on no default ACL. The call fails if it
        // has none, which is harmless.
        rustix::fs::lremovexattr(directory.entry("."), "system.posix_acl_default").ok();
        Ok(Self { directory, parent, observer, name })
    }
}

/// Removes the entries of a directory, also below read-only ones.
fn clear(directory: &Directory) -> Result<()> {
    for (name, stat) in directory.list()? {
        if stat.is_dir() {
            rustix::fs::chmod(directory.entry(&name), Mode::RWXU)?;
            clear(&directory.enter(&name)?)?;
            fs::remove_dir(directory.entry(&name))?;
        } else {
            fs::remove_file(directory.entry(&name))?;
        }
    }
    Ok(())
}

impl Drop for Stage<'_> {
    fn drop(&mut self) {
        if let Err(error) =
            clear(&self.directory).and_then(|()| Ok(fs::remove_dir(self.parent.entry(&self.name))?))
        {
            self.observer.notice(&format!(
                "remove the temporary directory {}: {error:#}",
                self.parent.show(&self.name)
            ));
        }
    }
}
