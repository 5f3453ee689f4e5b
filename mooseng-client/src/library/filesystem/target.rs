//! The object of a call, which a path or an open file names.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_types::{Attributes, InodeId};

use super::error::ensure;
use super::handle::Handle;
use super::walk::{Walk, stale_if_gone};
use super::{File, FileSystem};
use crate::Result;
use crate::library::posix::{CellFs, Name};

/// A path or a `&File`. Both convert to it, so `fs.set_mode("/a", 0o600)` and `fs.set_mode(&file, 0o600)` both work.
#[derive(Debug)]
pub struct Target(Named);

#[derive(Debug)]
enum Named {
    Path(PathBuf),
    Open(Arc<Handle>),
}

impl<P: AsRef<Path>> From<P> for Target {
    fn from(path: P) -> Self {
        Self(Named::Path(path.as_ref().to_owned()))
    }
}

impl From<&File> for Target {
    fn from(file: &File) -> Self {
        Self(Named::Open(Arc::clone(file.handle())))
    }
}

impl Target {
    /// Finds the object, and calls `act` with its attributes.
    pub(super) fn with<T>(
        &self,
        walk: Walk<'_>,
        act: impl FnOnce(&Attributes) -> io::Result<T>,
    ) -> io::Result<T> {
        match &self.0 {
            Named::Path(_) => act(&self.find(walk)?).map_err(stale_if_gone),
            Named::Open(_) => act(&self.find(walk)?),
        }
    }

    pub(super) fn find(&self, walk: Walk<'_>) -> io::Result<Attributes> {
        match &self.0 {
            Named::Path(path) => walk.resolve(path, walk.fs.last_link())?.existing(),
            Named::Open(handle) => {
                ensure(Arc::ptr_eq(&handle.connection, &walk.fs.connection), libc::EXDEV)?;
                Ok(handle.attributes()?)
            }
        }
    }
}

impl FileSystem {
    /// Runs a call on an existing object.
    pub(super) fn query<T: Send + 'static>(
        &self,
        name: &'static str,
        target: Target,
        call: impl Fn(&Self, &CellFs, &Attributes) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.walk(name, move |walk| {
            target.with(walk, |object| call(walk.fs, &*walk.fs.connection.cell(object.inode)?, object))
        })
    }

    /// Runs a call that changes an existing object.
    pub(super) fn update(
        &self,
        name: &'static str,
        target: Target,
        call: impl Fn(&Self, &CellFs, &Attributes) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.query(name, target, move |fs, _, object| {
            Ok(fs.change([object.inode; 2], |cell| call(fs, cell, object))?)
        })
    }

    /// Runs a change of these objects, in the cell of the first. A change of one object names it twice.
    pub(super) fn change<T>(
        &self,
        objects: [InodeId; 2],
        change: impl FnOnce(&Arc<CellFs>) -> Result<T>,
    ) -> Result<T> {
        self.connection.change(self.credentials.program(), objects[0], &objects, &[], |cell, _| change(cell))
    }

    /// Removes a name, which is a directory's if `is_directory`.
    pub(super) fn remove(&self, name: Name<'_>, is_directory: bool) -> Result<()> {
        self.connection.change(self.credentials.program(), name.0, &[name.0], &[name], |cell, _| {
            if is_directory { cell.rmdir(self.ids(), name) } else { cell.unlink(self.ids(), name) }
        })
    }
}
