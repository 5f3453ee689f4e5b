//! Object attributes as `stat(2)` reports them, and changes to them.

mod attributes;

pub use self::attributes::{AsAttributes, Attributes};
use crate::{InodeId, TimeNs};

/// What kind of object an inode is; the values are those of `S_IFMT` shifted right by 12.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum FileKind {
    /// A named pipe.
    Fifo = 1,
    /// A character device.
    CharDevice = 2,
    /// A directory.
    Directory = 4,
    /// A block device.
    BlockDevice = 6,
    /// A regular file.
    File = 8,
    /// A symbolic link.
    Symlink = 10,
    /// A Unix socket.
    Socket = 12,
}

impl FileKind {
    /// The kind with this number; `None` if there is none.
    #[must_use]
    pub const fn from_raw(raw: u8) -> Option<Self> {
        Some(match raw {
            1 => Self::Fifo,
            2 => Self::CharDevice,
            4 => Self::Directory,
            6 => Self::BlockDevice,
            8 => Self::File,
            10 => Self::Symlink,
            12 => Self::Socket,
            _ => return None,
        })
    }

    /// Returns the kind's `d_type` value.
    #[must_use]
    pub const fn raw(self) -> u8 {
        self as u8
    }

    /// The kind of an `st_mode`; `None` if its type bits name none.
    #[must_use]
    pub const fn of_mode(mode: u32) -> Option<Self> {
        Self::from_raw(((mode >> 12) & 0xf) as u8)
    }
}

/// The attributes of an object, in a type that cannot grow. Prefer [`Attributes`], which converts from and to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attr {
    /// The object.
    pub inode: InodeId,
    /// Distinguishes two objects that would share an inode number; constant for one object.
    ///
    /// For a client that asks for them, the upper bits hold the
    /// [extra attributes](crate::attr_extra), which [`Attr::without_extra`] removes.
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
    pub bare: bool,
}

/// An object to be created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewObject {
    /// The object's type.
    pub kind: FileKind,
    /// Permission bits, with the umask already applied.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Group, unless the directory passes on its own.
    pub gid: u32,
    /// Device number; counts for a device only.
    pub rdev: u32,
    /// Bytes of a symbolic link's target; 0 for anything else.
    pub target_bytes: u64,
}

impl NewObject {
    /// Returns [`NewObject::attributes`] as an [`Attr`].
    #[must_use]
    pub fn attr(&self, inode: InodeId, (dir_mode, dir_gid): (u16, u32), now: TimeNs) -> Attr {
        self.attributes(inode, dir_mode, dir_gid, now).into()
    }
}

impl Attr {
    /// The generation of every object, since inode numbers are never reused.
    pub const GENERATION: u64 = Attributes::GENERATION;

    /// Returns a directory's attributes after adding an entry of this kind.
    #[must_use]
    pub fn with_entry(self, kind: FileKind, now: TimeNs) -> Attr {
        Attributes::from(self).with_entry(kind, now).into()
    }

    /// Returns a directory's attributes after removing an entry of this kind.
    #[must_use]
    pub fn without_entry(self, kind: FileKind, now: TimeNs) -> Attr {
        Attributes::from(self).without_entry(kind, now).into()
    }
}

/// A new value for a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetTime {
    /// The time at which the change is made (`UTIME_NOW`).
    Now,
    /// This time.
    At(TimeNs),
}

/// A change of attributes; `None` fields stay unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SetAttr {
    /// Permission bits, `mode & 0o7777`.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length of a file in bytes, as `truncate(2)` sets it.
    pub size: Option<u64>,
    /// Last read.
    pub atime: Option<SetTime>,
    /// Last change of content.
    pub mtime: Option<SetTime>,
}

impl SetAttr {
    /// Whether the change reduces any non-root user's access.
    #[must_use]
    pub fn reduces_access(&self, attr: &impl AsAttributes) -> bool {
        let attr = attr.attributes();
        let clears_permission = self.mode.is_some_and(|mode| attr.mode & !mode & 0o777 != 0);
        let replaces_non_root_owner = self.uid.is_some_and(|uid| uid != attr.uid && attr.uid != 0);
        let replaces_group_with_access =
            self.gid.is_some_and(|gid| gid != attr.gid && attr.mode & 0o070 != 0);
        clears_permission || replaces_non_root_owner || replaces_group_with_access
    }

    /// Returns the attributes after applying the change at `now`. Ignores the size.
    #[must_use]
    pub fn applied_to(&self, attr: Attr, now: TimeNs) -> Attr {
        Attributes::from(attr).with_change(self, now).into()
    }
}
