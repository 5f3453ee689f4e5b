//! Inode and directory entry rows.

use mooseng_types::{Attributes, ClassId, FileKind, FormatVersion, FsError, InodeFlags, InodeId, TimeNs};

/// An inode. See [`Attributes`] for the meaning of the fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct InodeRow {
    pub(crate) kind: FileKind,
    pub(crate) mode: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// 0 for an orphan.
    pub(crate) nlink: u32,
    pub(crate) rdev: u32,
    pub(crate) size: u64,
    pub(crate) atime: TimeNs,
    pub(crate) mtime: TimeNs,
    pub(crate) ctime: TimeNs,
    pub(crate) btime: TimeNs,
    /// The parent of a directory (the root is its own parent). For other types with one link, the directory of that
    /// link, or inode 0 if it is not recorded.
    pub(crate) parent: InodeId,
    /// Counts the changes of a file's content and length.
    pub(crate) content: u64,
    /// Total bytes of its extended attribute names, each with a NUL.
    pub(crate) xattr_names: u32,
    /// The storage class of its content, or of new objects in a directory. 0 below [`FormatVersion::IDENTITY`].
    ///
    /// [`FormatVersion::IDENTITY`]: mooseng_types::FormatVersion::IDENTITY
    pub(crate) class: ClassId,
    pub(crate) flags: InodeFlags,
    /// The allocated bytes of a file; `None` if it counts as fully allocated.
    pub(crate) allocated: Option<u64>,
}

impl InodeRow {
    /// Returns the row of a new object.
    pub(crate) fn new(attr: &Attributes, parent: InodeId, class: ClassId) -> Self {
        let is_dir = attr.kind == FileKind::Directory;
        Self {
            kind: attr.kind,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            rdev: attr.rdev,
            size: attr.size,
            atime: attr.atime,
            mtime: attr.mtime,
            ctime: attr.ctime,
            btime: attr.btime,
            parent: if is_dir { parent } else { InodeId::from_raw(0) },
            content: 0,
            xattr_names: 0,
            class,
            flags: attr.flags(),
            allocated: attr.allocated(),
        }
    }

    pub(crate) fn attr(&self, inode: InodeId) -> Attributes {
        let mut attr = Attributes::new(inode, self.kind);
        attr.mode = self.mode;
        attr.uid = self.uid;
        attr.gid = self.gid;
        attr.nlink = self.nlink;
        attr.rdev = self.rdev;
        attr.size = self.size;
        attr.atime = self.atime;
        attr.mtime = self.mtime;
        attr.ctime = self.ctime;
        attr.btime = self.btime;
        attr.content_version = self.content;
        attr.no_xattrs = self.xattr_names == 0;
        attr.with_flags(self.flags).with_class(self.class).with_allocated(self.allocated)
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    pub(crate) fn is_file(&self) -> bool {
        self.kind == FileKind::File
    }

    /// Whether it is an unnamed file that no quota refuses, because it takes over the content of files that are about
    /// to be deleted. A regular file has no device number, so `rdev` holds this mark.
    pub(crate) fn is_prepaid(&self) -> bool {
        self.flags.has(InodeFlags::LINKABLE) && self.rdev == mooseng_types::quota::PREPAID
    }

    /// Checks that the object may lose its name: `EPERM` if it is restricted, `EBUSY` if it leads to a cell.
    pub(crate) fn check_movable(&self) -> Result<(), FsError> {
        self.flags.check_unrestricted()?;
        if self.flags.has(InodeFlags::PINNED) { Err(FsError::InUse) } else { Ok(()) }
    }

    /// Like `check_movable`, for its last name. An empty directory with snapshots gives `EBUSY`. One with entries
    /// passes, so that the caller reports `ENOTEMPTY`.
    pub(crate) fn check_removable(&self) -> Result<(), FsError> {
        if self.flags.has(InodeFlags::SNAPSHOT) && self.size == 0 {
            Err(FsError::InUse)
        } else {
            self.check_movable()
        }
    }

    /// Records that the object has got a name in this directory. `nlink` already counts it.
    pub(crate) fn place_in(&mut self, directory: InodeId, format_version: FormatVersion) {
        let is_recorded = self.is_dir() || (self.nlink == 1 && format_version >= FormatVersion::POSIX);
        self.parent = if is_recorded { directory } else { InodeId::from_raw(0) };
    }

    /// Records a change to a directory's entries.
    pub(crate) fn touch(&mut self, stamp: TimeNs) {
        self.mtime = stamp;
        self.ctime = stamp;
    }

    /// Records a change to a file's content or length, independently of its timestamps.
    pub(crate) fn count_change(&mut self) {
        self.content += 1;
    }
}

/// The target of a directory entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Dentry {
    pub(crate) inode: InodeId,
    pub(crate) kind: FileKind,
}
