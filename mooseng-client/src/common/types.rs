//! Argument and result types of the file system operations.

use bytes::Bytes;
use mooseng_types::{Attr, FileKind, FileName, InodeId};

/// The credentials for creating an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Caller {
    /// The owner of the new object.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
}

/// An object to be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewNode {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits, `mode & 0o7777`.
    pub mode: u16,
    /// Device number of a device.
    pub rdev: u32,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
    /// Its owner.
    pub caller: Caller,
}

impl NewNode {
    /// Applies a umask. Also returns the bits that it has removed.
    pub(crate) fn masked(&self, umask: u16) -> (Self, u16) {
        let umasked = self.mode & umask & 0o777;
        (Self { mode: self.mode & !umasked, ..self.clone() }, umasked)
    }
}

/// How a rename treats an existing target name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RenameMode {
    /// Replaces it, as `rename(2)`.
    #[default]
    Replace,
    /// Refuses (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swaps the two (`RENAME_EXCHANGE`).
    Exchange,
}

/// Whether an extended attribute may or must exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum XattrMode {
    /// It may exist or not.
    #[default]
    Any,
    /// It must not (`XATTR_CREATE`).
    Create,
    /// It must (`XATTR_REPLACE`).
    Replace,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry<A = Attr> {
    /// The inode that the entry refers to.
    pub inode: InodeId,
    /// Its name.
    pub name: Bytes,
    /// The file type.
    pub kind: FileKind,
    /// The cookie for continuing after this entry; greater than 2.
    pub cookie: u64,
    /// Its attributes, if they were asked for.
    pub attr: Option<A>,
    /// Whether the attributes are under a read lease.
    pub leased: bool,
}

/// Some entries of a directory, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirPage<A = Attr> {
    /// The entries, without `.` and `..`.
    pub entries: Vec<DirEntry<A>>,
    /// Whether this is the last page.
    pub end: bool,
    /// The inode of `..`.
    pub parent: InodeId,
    /// Whether the directory's entries are under a read lease.
    pub leased: bool,
}

impl<A> DirPage<A> {
    /// Converts the attributes of all entries.
    pub(crate) fn map<B>(self, convert: impl Fn(A) -> B) -> DirPage<B> {
        let entry = |DirEntry { inode, name, kind, cookie, attr, leased }: DirEntry<A>| DirEntry {
            inode,
            name,
            kind,
            cookie,
            attr: attr.map(&convert),
            leased,
        };
        let Self { entries, end, parent, leased } = self;
        DirPage { entries: entries.into_iter().map(entry).collect(), end, parent, leased }
    }
}

/// Totals of the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FsStats {
    /// Capacity for file data in bytes, taking copies into account.
    pub total_bytes: u64,
    /// Free capacity in bytes.
    pub free_bytes: u64,
    /// Sum of the sizes of all files in bytes.
    pub used_bytes: u64,
    /// The number of inodes.
    pub inodes: u64,
}

/// Whether a name may exist although its directory does not list it.
pub(crate) fn is_unlisted(name: &FileName) -> bool {
    name.as_bytes() == mooseng_types::snapshot::DIRECTORY.as_bytes()
}

impl<A> DirPage<A> {
    /// Returns the cookie with which the next page is requested, unless this page is the last.
    pub(crate) fn next_cookie(&self) -> Option<u64> {
        if self.end { None } else { self.entries.last().map(|last| last.cookie) }
    }
}
