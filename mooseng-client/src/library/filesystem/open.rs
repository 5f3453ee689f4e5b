//! Opens and creates files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use mooseng_env::procfs;
use mooseng_types::permission::WRITE;
use mooseng_types::{Attributes, FileKind};

use super::error::{ensure, os};
use super::handle::Handle;
use super::walk::{LastLink, Place, Walk, stale_if_gone};
use super::{File, FileSystem};
use crate::library::posix::OpenMode;

/// How to open a file, as in [`std::fs::OpenOptions`].
#[derive(Debug, Clone, Default)]
pub struct OpenOptions {
    reads: bool,
    writes: bool,
    /// The other flags of `open(2)`.
    flags: i32,
    mode: Option<u16>,
}

impl OpenOptions {
    /// Returns options in which nothing is set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows reads.
    pub fn read(&mut self, read: bool) -> &mut Self {
        self.reads = read;
        self
    }

    /// Allows writes.
    pub fn write(&mut self, write: bool) -> &mut Self {
        self.writes = write;
        self
    }

    /// Allows writes, and puts each at the end of the file. A write of up to 1 MiB is atomic across clients.
    pub fn append(&mut self, append: bool) -> &mut Self {
        self.flag(libc::O_APPEND, append)
    }

    /// Empties an existing file. Needs writing.
    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.flag(libc::O_TRUNC, truncate)
    }

    /// Creates the file if it is missing.
    pub fn create(&mut self, create: bool) -> &mut Self {
        self.flag(libc::O_CREAT, create)
    }

    /// Creates the file, and fails if the name exists. Of several clients that race, exactly one succeeds.
    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.flag(libc::O_EXCL, create_new)
    }

    /// Sets the permission bits of a new file, before the umask. The default is 666.
    pub fn mode(&mut self, mode: u16) -> &mut Self {
        self.mode = Some(mode);
        self
    }

    fn flag(&mut self, flag: i32, is_set: bool) -> &mut Self {
        self.flags = if is_set { self.flags | flag } else { self.flags & !flag };
        self
    }

    fn open_mode(&self) -> io::Result<OpenMode> {
        let access = match (self.reads, self.writes || self.flags & libc::O_APPEND != 0) {
            (true, true) => libc::O_RDWR,
            (false, true) => libc::O_WRONLY,
            (true, false) if self.flags & libc::O_TRUNC == 0 => libc::O_RDONLY,
            (_, false) => return Err(os(libc::EINVAL)),
        };
        Ok(OpenMode(access | self.flags))
    }
}

impl FileSystem {
    /// Opens a regular file for reading.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_with(path, OpenOptions::new().read(true))
    }

    /// Creates or empties a file, and opens it for writing.
    pub fn create(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_with(path, OpenOptions::new().write(true).create(true).truncate(true))
    }

    /// Opens a regular file. The file keeps the credentials and the limits of this view.
    pub fn open_with(&self, path: impl AsRef<Path>, options: &OpenOptions) -> io::Result<File> {
        let path = path.as_ref().to_owned();
        let how = options.open_mode()?;
        let node = self.credentials.node(FileKind::File, options.mode.unwrap_or(0o666));
        let handle = self.walk("open", move |walk| {
            let fs = walk.fs;
            let is_exclusive = how.has(libc::O_EXCL);
            let place = walk.resolve(&path, if is_exclusive { LastLink::Keep } else { fs.last_link() })?;
            let creates = is_exclusive || how.has(libc::O_CREAT);
            if creates {
                ensure(!place.has_trailing_slash, libc::EISDIR)?;
            }
            let needs_new_file = is_exclusive || (creates && place.object.is_none());
            if !needs_new_file {
                return open_existing(walk, &place, &place.existing()?, how).map_err(stale_if_gone);
            }
            let name @ (parent, _) = place.vacant(FileKind::File)?;
            Ok(fs.change([parent; 2], |cell| {
                let (_, file) = cell.create(fs.ids(), name, node.clone(), fs.credentials.umask, how)?;
                Ok(Handle::new(fs, cell, file, how))
            })?)
        })?;
        Ok(File::new(self, handle))
    }

    /// Creates a file without a name, as if in `directory`, and opens it for reading and writing (`O_TMPFILE`). It
    /// disappears when it is closed or the program dies, unless [`FileSystem::hard_link`] has named it.
    pub fn create_unnamed(&self, directory: impl AsRef<Path>, mode: u16) -> io::Result<File> {
        self.create_unnamed_as(directory.as_ref(), mode, 0)
    }

    /// Like `create_unnamed`. `rdev` is 0, or `quota::PREPAID` for a file that no quota refuses.
    pub(super) fn create_unnamed_as(&self, directory: &Path, mode: u16, rdev: u32) -> io::Result<File> {
        let handle = self.query("create_unnamed", directory.into(), move |fs, _, directory| {
            ensure(directory.kind == FileKind::Directory, libc::ENOTDIR)?;
            let node = crate::common::types::NewNode { rdev, ..fs.credentials.node(FileKind::File, mode) };
            let how = OpenMode(libc::O_RDWR);
            Ok(fs.connection.change(fs.credentials.program(), directory.inode, &[], &[], |cell, _| {
                let (_, file) =
                    cell.create_unnamed(fs.ids(), directory.inode, node, fs.credentials.umask, how)?;
                Ok(Handle::new(fs, cell, file, how))
            })?)
        })?;
        Ok(File::new(self, handle))
    }
}

fn open_existing(
    walk: Walk<'_>,
    place: &Place,
    object: &Attributes,
    how: OpenMode,
) -> io::Result<Arc<Handle>> {
    let fs = walk.fs;
    let inode = object.inode;
    let creates = how.has(libc::O_CREAT);
    let ids = fs.ids();
    let cell = fs.connection.cell(inode)?;
    ensure(object.kind != FileKind::Symlink, libc::ELOOP)?;
    if creates || how.writes() {
        ensure(object.kind != FileKind::Directory, libc::EISDIR)?;
    }
    if creates {
        ensure(!is_protected(place, object, ids.uid), libc::EACCES)?;
    }
    if object.kind != FileKind::File {
        cell.check_access_to(ids, object, how.wanted())?;
        return Err(os(if object.kind == FileKind::Directory { libc::EISDIR } else { libc::ENXIO }));
    }
    let admitted = if how.writes() { Some(cell.client.admission.writable()?) } else { None };
    // `open_named` fails with `ESTALE` for a file without links, which causes a retry. The retry accepts such a file.
    let open =
        || if walk.is_retry { cell.client.open(inode) } else { cell.client.open_named(inode, !how.writes()) };
    let handle = Handle::new(fs, &cell, cell.open(ids, inode, how, open)?, how);
    drop(admitted);
    if how.has(libc::O_TRUNC) {
        fs.change([inode; 2], |cell| cell.resize(fs.ids(), inode, 0, true))?;
    }
    Ok(handle)
}

/// Whether a create must not open this object, by this host's `fs.protected_regular`.
fn is_protected(place: &Place, object: &Attributes, caller: Option<u32>) -> bool {
    // Level 1 protects objects in sticky directories that anyone may write, and level 2 also in those that the group
    // may write. `WRITE` is the bit for others, and `WRITE << 3` that for the group.
    let level = || if object.kind == FileKind::File { procfs::protection("regular") } else { 1 };
    place.may_be_planted(object, caller, WRITE) && level() >= 1
        || place.may_be_planted(object, caller, WRITE << 3) && level() >= 2
}
