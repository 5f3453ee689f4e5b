//! The attributes of an object, with the accessors of [`std::fs::Metadata`].

use std::ops::Deref;
use std::time::SystemTime;

use mooseng_types::{Attributes, FileKind};

use crate::library::posix::time::system_time;

/// The attributes of an object. Owner, mode, flags and all other fields are reached through `Deref`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata(pub(super) Attributes);

#[expect(clippy::len_without_is_empty, reason = "as in std::fs::Metadata")]
impl Metadata {
    /// Returns the length in bytes; for a directory, the number of its entries.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.size
    }

    /// Whether the object is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.kind == FileKind::File
    }

    /// Whether the object is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Whether the object is a symbolic link.
    #[must_use]
    pub fn is_symlink(&self) -> bool {
        self.kind == FileKind::Symlink
    }

    /// Returns when the content last changed.
    #[must_use]
    pub fn modified(&self) -> SystemTime {
        system_time(self.mtime)
    }

    /// Returns the access time, which reads update only with the setting `relatime`.
    #[must_use]
    pub fn accessed(&self) -> SystemTime {
        system_time(self.atime)
    }

    /// Returns when the object was created.
    #[must_use]
    pub fn created(&self) -> SystemTime {
        system_time(self.btime)
    }
}

impl Deref for Metadata {
    type Target = Attributes;

    fn deref(&self) -> &Attributes {
        &self.0
    }
}
