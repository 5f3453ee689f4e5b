//! Lists, syncs and removes directories.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mooseng_types::permission::{READ, SEARCH};
use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeId};

use super::error::ensure;
use super::walk::LastLink;
use super::{FileSystem, Metadata};
use crate::common::types::DirEntry;
use crate::library::posix::Scope;
use crate::{ClientError, Result};

/// Entries per request.
const PAGE: u32 = 1024;

/// An entry of a directory.
#[derive(Debug, Clone)]
pub struct Entry {
    fs: FileSystem,
    path: PathBuf,
    kind: FileKind,
}

impl Entry {
    /// Returns the path that was listed, joined with the entry's name.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the entry's name.
    #[must_use]
    pub fn file_name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Returns the object's type, without a request.
    #[must_use]
    pub fn kind(&self) -> FileKind {
        self.kind
    }

    /// Returns the attributes, without following a symbolic link. A series of these calls is fetched in pages.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.fs.symlink_metadata(&self.path)
    }
}

/// The position in a listing.
#[derive(Debug)]
struct Listing {
    directory: InodeId,
    page: std::vec::IntoIter<DirEntry<Attributes>>,
    /// The cookie that the next page follows. `None` after the last page, and after an error.
    next: Option<u64>,
}

impl Listing {
    fn new(directory: InodeId) -> Self {
        Self { directory, page: Vec::new().into_iter(), next: Some(0) }
    }

    fn next(&mut self, fs: &FileSystem) -> io::Result<Option<DirEntry<Attributes>>> {
        if self.page.len() == 0
            && let Some(cookie) = self.next.take()
        {
            let directory = self.directory;
            let page = fs.run("read_dir", move |fs| {
                let client = &fs.connection.cell(directory)?.client;
                let fetched = client.dirs.page_cached(directory, cookie, PAGE, false)?;
                let (page, _) = client.dirs.insert_page(directory, fetched);
                Ok(page)
            })?;
            self.next = page.next_cookie();
            self.page = page.entries.into_iter();
        }
        Ok(self.page.next())
    }
}

/// The entries of a directory without `.` and `..`, in no particular order. The iterator ends after an error.
#[derive(Debug)]
pub struct ReadDir {
    fs: FileSystem,
    path: PathBuf,
    listing: Listing,
}

impl Iterator for ReadDir {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.listing.next(&self.fs).transpose()?;
        Some(entry.map(|entry| Entry {
            fs: self.fs.clone(),
            path: self.path.join(OsStr::from_bytes(&entry.name)),
            kind: entry.kind,
        }))
    }
}

impl FileSystem {
    /// Lists a directory, a page at a time. An entry that exists throughout appears once.
    pub fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir> {
        let listing = self.query("read_dir", path.as_ref().into(), |fs, cell, directory| {
            ensure(directory.kind == FileKind::Directory, libc::ENOTDIR)?;
            cell.check_access_to(fs.ids(), directory, READ)?;
            cell.client.access_times.record_read(directory.inode);
            Ok(Listing::new(directory.inode))
        })?;
        Ok(ReadDir { fs: self.clone(), path: path.as_ref().to_owned(), listing })
    }

    /// Makes the changes of names durable, like `fsync(2)` on a directory.
    pub fn sync_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let (directory, synced) = self.query("sync_dir", path.into(), |fs, cell, directory| {
            ensure(directory.kind == FileKind::Directory, libc::ENOTDIR)?;
            let _running = fs.connection.changes.begin_sync(directory.inode)?;
            let synced = cell.client.sync_directory(directory.inode);
            Ok((
                directory.inode,
                synced.inspect_err(|error| {
                    fs.connection.unreported.keep(Scope::Directory(directory.inode), error.clone())
                }),
            ))
        })?;
        self.connection.deliver(Scope::Directory(directory), synced)
    }

    /// Removes a directory and everything in it. Follows no symbolic link, and fails at a junction with `EBUSY`.
    pub fn remove_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let path = path.as_ref().to_owned();
        self.walk("remove_dir_all", move |walk| {
            let place = walk.resolve(&path, LastLink::Keep)?;
            let (parent, name) = place.name_or(libc::EINVAL)?;
            let top = place.existing()?;
            ensure(matches!(top.kind, FileKind::Directory | FileKind::Symlink), libc::ENOTDIR)?;
            ensure(top.inode.cell() == parent.cell(), libc::EBUSY)?;
            remove_tree(walk.fs, parent, name.clone(), top.inode, top.kind)
        })
    }
}

/// Ignores that another client has removed the object first.
fn unless_gone(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is(FsError::NotFound) { Ok(()) } else { Err(error) })
}

/// Works by inode numbers, so that a directory which is replaced by a link meanwhile leads nowhere else.
fn remove_tree(
    fs: &FileSystem,
    parent: InodeId,
    name: FileName,
    top: InodeId,
    kind: FileKind,
) -> io::Result<()> {
    // `next` is the entry to remove or to descend into, and `open` is the stack of directories that are being emptied.
    let mut next = Some((parent, name, top, kind));
    let mut open = Vec::new();
    loop {
        match next.take() {
            Some((parent, name, directory, FileKind::Directory)) => {
                let cell = fs.connection.cell(directory)?;
                cell.check_access(fs.ids(), parent, SEARCH)?;
                unless_gone(cell.check_access(fs.ids(), directory, READ))?;
                open.push((parent, name, Listing::new(directory)));
            }
            Some((parent, name, ..)) => unless_gone(fs.remove((parent, &name), false))?,
            None => {}
        }
        let Some((parent, name, listing)) = open.last_mut() else { return Ok(()) };
        match listing.next(fs) {
            Ok(Some(entry)) => {
                let name = FileName::parse(&entry.name).map_err(ClientError::from)?;
                next = Some((listing.directory, name, entry.inode, entry.kind));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // The listing has ended, or another client has removed the directory.
            _ => {
                unless_gone(fs.remove((*parent, name), true))?;
                open.pop();
            }
        }
    }
}
