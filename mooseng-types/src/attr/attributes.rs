//! `Attributes`: the extensible attributes of an object, and how changes affect them.

use std::ops::Deref;

use super::{FileKind, NewObject, SetAttr, SetTime};
use crate::flags::InodeFlags;
use crate::{ClassId, InodeId, TimeNs};

const SET_GID: u16 = 0o2000;
const MODE_BITS: u16 = 0o7777;
const SYMLINK_MODE: u16 = 0o777;

/// The attributes of an object. Later releases may add fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Attributes {
    /// The object.
    pub inode: InodeId,
    /// Distinguishes two objects that would share an inode number; constant for one object.
    pub generation: u64,
    /// The object's type.
    pub kind: FileKind,
    /// Permission bits, with set-uid, set-gid and sticky: `mode & 0o7777`.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The link count; for a directory, 2 plus the number of subdirectories.
    pub nlink: u32,
    /// Device number of a device, as in `st_rdev`.
    pub rdev: u32,
    /// The length in bytes of a file or of a link's target; for a directory, its number of entries.
    pub size: u64,
    /// Last read.
    pub atime: TimeNs,
    /// Last change of content.
    pub mtime: TimeNs,
    /// Last change of content or attributes.
    pub ctime: TimeNs,
    /// Creation time.
    pub btime: TimeNs,
    /// For a file: counts changes of content and length by any client, independently of its timestamps.
    pub content_version: u64,
    /// Whether the object has no extended attributes, apart from ACLs; `false` if unknown.
    pub no_xattrs: bool,
    /// The inode's flags.
    pub flags: InodeFlags,
    /// The allocated bytes, a multiple of 512; `None` if the object counts as fully allocated.
    pub allocated: Option<u64>,
    /// The storage class, which new objects in a directory inherit; `None` if unknown. Masters send it from
    /// [`FormatVersion::PACKED`](crate::FormatVersion::PACKED) on, except for sparse files.
    pub class: Option<ClassId>,
}

impl Attributes {
    /// The generation of every object, since inode numbers are never reused.
    pub const GENERATION: u64 = 1;
    /// The unit of [`Attributes::blocks`], in bytes.
    pub const BLOCK_BYTES: u64 = 512;
    /// The highest count of allocated blocks, about twice that of the largest file.
    pub const BLOCKS_MAX: u64 = (1 << 48) - (1 << 16) - 2;

    /// Returns the attributes of an object of the default class whose mode, owner, counts and times are all zero.
    #[must_use]
    pub const fn new(inode: InodeId, kind: FileKind) -> Self {
        let epoch = TimeNs::from_raw(0);
        Self {
            inode,
            generation: Self::GENERATION,
            kind,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 0,
            rdev: 0,
            size: 0,
            atime: epoch,
            mtime: epoch,
            ctime: epoch,
            btime: epoch,
            content_version: 0,
            no_xattrs: false,
            flags: InodeFlags::NONE,
            allocated: None,
            class: Some(ClassId::from_raw(0)),
        }
    }

    /// Returns an edited copy. Other crates cannot use the struct update syntax with this type.
    ///
    /// ```
    /// use mooseng_types::{Attributes, FileKind, InodeId};
    ///
    /// let file = Attributes::new(InodeId::from_raw(7), FileKind::File).with(|it| it.size = 513);
    /// assert_eq!(file.blocks(), 2);
    /// ```
    #[must_use]
    pub fn with(mut self, edit: impl FnOnce(&mut Self)) -> Self {
        edit(&mut self);
        self
    }

    /// Returns the inode's flags.
    #[must_use]
    pub const fn flags(&self) -> InodeFlags {
        self.flags
    }

    /// Returns the attributes with these flags instead of their own.
    #[must_use]
    pub const fn with_flags(self, flags: InodeFlags) -> Self {
        Self { flags, ..self }
    }

    /// Returns the allocated bytes, or `None` if the object counts as fully allocated.
    #[must_use]
    pub const fn allocated(&self) -> Option<u64> {
        self.allocated
    }

    /// Returns the attributes with this many allocated bytes, rounded up to a multiple of 512.
    #[must_use]
    pub fn with_allocated(self, bytes: Option<u64>) -> Self {
        let blocks = bytes.map(|bytes| bytes.div_ceil(Self::BLOCK_BYTES).min(Self::BLOCKS_MAX));
        Self { allocated: blocks.map(|blocks| blocks * Self::BLOCK_BYTES), ..self }
    }

    /// Returns the storage class, if it is known.
    #[must_use]
    pub const fn class(&self) -> Option<ClassId> {
        self.class
    }

    /// Returns the attributes with this storage class.
    #[must_use]
    pub const fn with_class(self, class: ClassId) -> Self {
        Self { class: Some(class), ..self }
    }

    /// Returns `st_blocks`: the allocated space in units of 512 bytes.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.allocated.unwrap_or(self.size).div_ceil(Self::BLOCK_BYTES)
    }

    /// Returns the attributes without flags and allocated space, and with the default class.
    #[must_use]
    pub const fn without_extra(self) -> Self {
        Self { flags: InodeFlags::NONE, allocated: None, ..self.with_class(ClassId::from_raw(0)) }
    }

    /// Returns a directory's attributes after adding an entry of this kind.
    #[must_use]
    pub fn with_entry(self, kind: FileKind, now: TimeNs) -> Self {
        let nlink = self.nlink + u32::from(kind == FileKind::Directory);
        Self { size: self.size + 1, nlink, mtime: now, ctime: now, ..self }
    }

    /// Returns a directory's attributes after removing an entry of this kind.
    #[must_use]
    pub fn without_entry(self, kind: FileKind, now: TimeNs) -> Self {
        let nlink = self.nlink.saturating_sub(u32::from(kind == FileKind::Directory));
        Self { size: self.size.saturating_sub(1), nlink, mtime: now, ctime: now, ..self }
    }

    /// Returns the attributes after applying a change at `now`. Ignores the change's size.
    #[must_use]
    pub fn with_change(self, change: &SetAttr, now: TimeNs) -> Self {
        let time = |set: Option<SetTime>, old| match set {
            None => old,
            Some(SetTime::Now) => now,
            Some(SetTime::At(at)) => at,
        };
        Self {
            mode: change.mode.map_or(self.mode, |mode| mode & MODE_BITS),
            uid: change.uid.unwrap_or(self.uid),
            gid: change.gid.unwrap_or(self.gid),
            atime: time(change.atime, self.atime),
            mtime: time(change.mtime, self.mtime),
            ctime: now,
            ..self
        }
    }
}

impl NewObject {
    /// Returns the attributes of the object created at `now` in a directory with this mode and group. A set-gid
    /// directory passes on its group, and to subdirectories also the bit (`inode(7)`).
    #[must_use]
    pub fn attributes(&self, inode: InodeId, dir_mode: u16, dir_gid: u32, now: TimeNs) -> Attributes {
        let inherits = dir_mode & SET_GID != 0;
        let is_dir = self.kind == FileKind::Directory;
        let is_device = matches!(self.kind, FileKind::CharDevice | FileKind::BlockDevice);
        let mode = match self.kind {
            FileKind::Symlink => SYMLINK_MODE,
            FileKind::Directory if inherits => self.mode & MODE_BITS | SET_GID,
            _ => self.mode & MODE_BITS,
        };
        Attributes {
            mode,
            uid: self.uid,
            gid: if inherits { dir_gid } else { self.gid },
            nlink: if is_dir { 2 } else { 1 },
            rdev: if is_device { self.rdev } else { 0 },
            size: self.target_bytes,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            no_xattrs: true,
            ..Attributes::new(inode, self.kind)
        }
    }
}

/// What the permission rules accept: [`Attributes`], [`Attr`](super::Attr), or a pointer to either.
pub trait AsAttributes {
    /// Returns the attributes.
    fn attributes(&self) -> Attributes;
}

impl AsAttributes for Attributes {
    fn attributes(&self) -> Attributes {
        *self
    }
}

impl<T: Deref<Target: AsAttributes>> AsAttributes for T {
    fn attributes(&self) -> Attributes {
        T::Target::attributes(self)
    }
}
