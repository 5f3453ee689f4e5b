//! Reaches the tree through a mount or the library, as some user.

use std::fs::File;
use std::path::PathBuf;

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::state::Id;
use crate::suite::differential::{Bits, FileCall, Kernel, Library, Opened, PathCall, System, become_user};
use crate::suite::script::Script;

/// The tree's directory in the root, which is also its bucket.
pub(super) const TOP: &str = "model";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Via {
    Mount(usize),
    Library,
}

/// The mount that no step uses. It has nothing cached, and with a mirror it is in the mirror's region.
pub(super) const AUDITOR: Via = Via::Mount(2);

pub(super) enum Open<'a> {
    Kernel(File),
    Library(&'a Library<'a>, Opened<'a>),
}

/// An open file.
pub(super) struct Handle<'a> {
    pub(super) open: Open<'a>,
    pub(super) via: Via,
    pub(super) id: Id,
    pub(super) flags: OFlags,
    pub(super) lock: Option<Lock>,
    /// It stays open for as long as its file has a name.
    pub(super) is_resident: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lock {
    Shared,
    Exclusive,
}

impl std::fmt::Display for Handle<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "#{} via {:?}", self.id, self.via)
    }
}

/// Evaluates an expression with a handle's [`System`] and file.
macro_rules! through {
    ($handle:expr, |$system:ident, $file:ident| $call:expr) => {
        match &$handle.open {
            Open::Kernel($file) => {
                let $system = &Kernel;
                $call
            }
            Open::Library($system, $file) => $call,
        }
    };
}

impl Handle<'_> {
    /// Reads a range. On a mount that is one call, because programs take a short read for the end of the file.
    pub(super) fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>, Errno> {
        match &self.open {
            Open::Library(library, file) => library.read(file, offset, length),
            Open::Kernel(file) => {
                let mut bytes = vec![0; length as usize];
                let count = Kernel.pread(file, &mut bytes, offset)?;
                bytes.truncate(count);
                Ok(bytes)
            }
        }
    }

    pub(super) fn write(&self, offset: u64, mut bytes: &[u8]) -> Result<(), Errno> {
        let end = offset + bytes.len() as u64;
        while !bytes.is_empty() {
            bytes = &bytes
                [through!(self, |system, file| system.pwrite(file, bytes, end - bytes.len() as u64))?..];
        }
        Ok(())
    }

    pub(super) fn call(&self, call: FileCall) -> Result<(), Errno> {
        through!(self, |system, file| system.on_file(file, call))
    }

    pub(super) fn size(&self) -> Result<u64, Errno> {
        through!(self, |system, file| system.fstat(file)).map(|(_, size, _)| size)
    }

    /// Syncs the data, with `fdatasync` on a mount.
    pub(super) fn sync_data(&self) -> Result<(), Errno> {
        self.file().map_or_else(|| self.call(FileCall::Fsync), rustix::fs::fdatasync)
    }

    /// Copies a range from a file that was opened the same way.
    pub(super) fn copy_from(&self, source: &Self, from: u64, to: u64, length: u64) -> Result<u64, Errno> {
        match (&source.open, &self.open) {
            (Open::Kernel(source), Open::Kernel(target)) => Kernel.copy(source, from, target, to, length),
            (Open::Library(library, source), Open::Library(_, target)) => {
                library.copy(source, from, target, to, length)
            }
            _ => Err(Errno::XDEV),
        }
    }

    /// Returns the descriptor of a file on a mount.
    pub(super) fn file(&self) -> Option<&File> {
        if let Open::Kernel(file) = &self.open { Some(file) } else { None }
    }

    pub(super) fn close(self) -> Result<(), Errno> {
        match self.open {
            Open::Kernel(file) => Kernel.close(file),
            Open::Library(library, file) => library.close(file),
        }
    }
}

/// The ways to the cluster.
pub(super) struct Access<'a> {
    pub(super) mounts: [PathBuf; 3],
    pub(super) library: Option<(&'a Script, &'a Library<'a>)>,
}

impl<'a> Access<'a> {
    pub(super) fn path(&self, via: Via, path: &str) -> String {
        let root =
            if let Via::Mount(number) = via { self.mounts[number].to_string_lossy() } else { "".into() };
        format!("{root}/{TOP}/{path}")
    }

    fn library(&self) -> Result<&'a Library<'a>, Errno> {
        self.library.map(|(_, library)| library).ok_or(Errno::NOSYS)
    }

    /// Opens the path that the model gives to `id`.
    pub(super) fn open(
        &self,
        via: Via,
        user: u32,
        (path, id): (&str, Id),
        flags: OFlags,
    ) -> Result<Handle<'a>, Errno> {
        let (path, mode) = (self.path(via, path), Bits(0o666));
        let open = if via == Via::Library {
            let library = self.library()?;
            let opened = library.become_user(user).and_then(|()| library.open(&path, flags, mode));
            Open::Library(library, library.become_user(0).and(opened)?)
        } else {
            let opened = become_user(user).and_then(|()| Kernel.open(&path, flags, mode));
            Open::Kernel(become_user(0).and(opened)?)
        };
        Ok(Handle { open, via, id, flags, lock: None, is_resident: false })
    }

    /// Makes a call as root.
    pub(super) fn call(&self, via: Via, path: &str, call: PathCall) -> Result<(), Errno> {
        let path = self.path(via, path);
        if via == Via::Library { self.library()?.on_path(&path, call) } else { Kernel.on_path(&path, call) }
    }

    /// Gives a file a second name, or with `Rename` moves it there.
    pub(super) fn name(
        &self,
        via: Via,
        from: &str,
        to: &str,
        call: fn(&'static str) -> PathCall,
    ) -> Result<(), Errno> {
        // The calls of the differential suite have static names. A run leaks a few kilobytes.
        self.call(via, from, call(self.path(via, to).leak()))
    }

    /// Makes the changes of names in a directory durable.
    pub(super) fn sync_names(&self, via: Via, directory: &str) -> Result<(), Errno> {
        let path = self.path(via, directory);
        match self.library.filter(|_| via == Via::Library) {
            Some((script, _)) => script.on_path(&path, "sync_dir".into()),
            None => rustix::fs::fsync(Kernel.open(&path, OFlags::DIRECTORY, Bits(0))?),
        }
    }
}
