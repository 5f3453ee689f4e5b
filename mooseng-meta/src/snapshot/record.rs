//! The records that carry a cell's state to a subscriber. They name nothing that is local to a cell.

use bytes::Bytes;
use mooseng_types::{
    ByteRanges, CellId, ChunkId, ChunkIndex, ClassId, FileKind, FileName, InodeFlags, InodeId, TimeNs,
};

use crate::chunk::ChunkRow;
use crate::crdt::{Dot, Entry, PathKey, VersionVector};
use crate::inode::InodeRow;
pub use crate::object_id::ObjectId;

/// Maximum size of an encoded record.
pub const RECORD_BYTES_MAX: usize = 112 << 10;
/// Maximum byte budget of a page. A page exceeds its budget by less than one record, so it fits an entry of 256 KiB.
pub const EXPORT_BYTES_MAX: usize = 128 << 10;

/// Identifies the bytes of an extent in the whole cluster. Extents with equal tags hold equal bytes, up to the shorter
/// valid length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ContentTag {
    /// The chunk to which the bytes were written, in any cell.
    pub chunk: ChunkId,
    /// Distinguishes the contents that this chunk has had.
    pub change: u64,
}

/// The committed data at one chunk index of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Extent {
    /// The index in the file.
    pub index: ChunkIndex,
    /// Identifies the bytes.
    pub tag: ContentTag,
    /// Bytes from this offset on read as zero.
    pub valid_length: u32,
    /// The blocks that are known to hold no data.
    pub holes: ByteRanges,
}

impl Extent {
    /// Returns the extent that a committed chunk or patch stands for.
    #[must_use]
    pub fn of(tag: ContentTag, row: &ChunkRow) -> Self {
        Self { index: row.index, tag, valid_length: row.valid_length, holes: row.holes.clone() }
    }
}

/// An object without its extended attributes and extents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectRecord {
    /// The object.
    pub object: ObjectId,
    /// Its type.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The link count; 0 in the trash.
    pub nlink: u32,
    /// Device number.
    pub rdev: u32,
    /// The length in bytes; for a directory, its number of entries.
    pub size: u64,
    /// Last read.
    pub atime: TimeNs,
    /// Last change of content.
    pub mtime: TimeNs,
    /// Last change of content or attributes.
    pub ctime: TimeNs,
    /// Creation time.
    pub btime: TimeNs,
    /// The directory of its only name, if that is recorded.
    pub parent: Option<ObjectId>,
    /// Counts the changes of a file's content and length.
    pub content: u64,
    /// Total bytes of its extended attribute names, each with a NUL.
    pub xattr_names: u32,
    /// Its storage class.
    pub class: ClassId,
    /// Its flags, including those that announce ACLs.
    pub flags: InodeFlags,
    /// The allocated bytes of a file; `None` if it counts as fully allocated.
    pub allocated: Option<u64>,
    /// A file's inline data.
    pub inline: Option<Bytes>,
    /// A symbolic link's target.
    pub target: Option<Bytes>,
    /// The value of its access ACL's row.
    pub access_acl: Option<Bytes>,
    /// The value of its default ACL's row.
    pub default_acl: Option<Bytes>,
}

impl ObjectRecord {
    /// Returns a record without inline data, target and ACLs.
    pub(crate) fn of(object: ObjectId, row: &InodeRow) -> Self {
        Self {
            object,
            kind: row.kind,
            mode: row.mode,
            uid: row.uid,
            gid: row.gid,
            nlink: row.nlink,
            rdev: row.rdev,
            size: row.size,
            atime: row.atime,
            mtime: row.mtime,
            ctime: row.ctime,
            btime: row.btime,
            parent: (row.parent.raw() != 0).then(|| ObjectId::of(row.parent)),
            content: row.content,
            xattr_names: row.xattr_names,
            class: row.class,
            flags: row.flags,
            allocated: row.allocated,
            inline: None,
            target: None,
            access_acl: None,
            default_acl: None,
        }
    }

    /// Returns the object's inode row in a cell.
    pub(crate) fn row(&self, cell: CellId) -> InodeRow {
        InodeRow {
            kind: self.kind,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            nlink: self.nlink,
            rdev: self.rdev,
            size: self.size,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            btime: self.btime,
            parent: self.parent.map_or(InodeId::from_raw(0), |parent| parent.in_cell(cell)),
            content: self.content,
            xattr_names: self.xattr_names,
            class: self.class,
            flags: self.flags,
            allocated: self.allocated,
        }
    }
}

/// A path of a shared directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryRecord {
    /// The path.
    pub key: PathKey,
    /// Its state in the source.
    pub entry: Entry,
    /// The source's object for each version that is not a directory, in the entry's order.
    pub objects: Vec<(Dot, ObjectId)>,
}

/// An object's place in the trash.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct TrashRecord {
    /// The object.
    pub object: ObjectId,
    /// The directory of its last name.
    pub parent: ObjectId,
    /// That name.
    pub name: FileName,
    /// When it was deleted.
    pub deleted: TimeNs,
    /// When it expires, by the same clock.
    pub end: TimeNs,
    /// The retention that was left at the cut, so that no clocks of different regions are compared.
    pub left_s: u32,
}

/// One piece of a round.
///
/// A round lists objects by ascending id, then names in the key order of directory entries. An object is one `Gone`, or
/// one `Object` followed by all its `Xattrs` and then all its `Extents`: what they omit, the object does not have.
///
/// A member of a shared directory sends one `Known`, then `Entry` records, and then the objects of their versions with
/// their `Extents`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// An object that has a name, or is in the trash.
    Object(Box<ObjectRecord>),
    /// Some extended attributes of the preceding object.
    Xattrs {
        /// The object.
        object: ObjectId,
        /// Names and values, by ascending name.
        xattrs: Vec<(Bytes, Bytes)>,
    },
    /// Some extents of the preceding file.
    Extents {
        /// The file.
        object: ObjectId,
        /// The extents, by ascending index.
        extents: Vec<Extent>,
    },
    /// A directory entry.
    Name {
        /// The directory. It may be gone if there is no target.
        parent: ObjectId,
        /// The name.
        name: FileName,
        /// What it refers to; `None` if the name does not exist, which a full round never says.
        target: Option<(ObjectId, FileKind)>,
    },
    /// An object that is deleted or has no name. The subscriber may never have had it. Not part of a full round.
    Gone {
        /// The object.
        object: ObjectId,
    },
    /// The known vector of a shared directory's member at its cut.
    Known(VersionVector),
    /// A path of a shared directory.
    Entry(Box<EntryRecord>),
    /// Precedes an `Object` that is in the trash. From format version 20, and only for mirrors.
    Trashed(Box<TrashRecord>),
}

impl Record {
    /// Returns the object that the record describes; for a name, its directory; for a shared map, the root.
    #[must_use]
    pub fn object(&self) -> ObjectId {
        match self {
            Self::Object(record) => record.object,
            Self::Trashed(record) => record.object,
            Self::Xattrs { object, .. } | Self::Extents { object, .. } | Self::Gone { object } => *object,
            Self::Name { parent, .. } => *parent,
            Self::Known(_) | Self::Entry(_) => ObjectId::ROOT,
        }
    }
}

/// A position in a round. Later positions compare greater, and the default is the start.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ExportCursor(pub(crate) Vec<u8>);

impl ExportCursor {
    /// Maximum size of a cursor in bytes.
    pub const BYTES_MAX: usize = 320;

    /// Wraps the bytes of [`ExportCursor::as_bytes`]; `None` if they are too long.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes.len() <= Self::BYTES_MAX).then(|| Self(bytes.to_vec()))
    }

    /// Returns the cursor's bytes, which are empty at the start.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Consecutive records of a round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExportPage {
    /// The records. There may be none even if the round continues.
    pub records: Vec<Record>,
    /// Where the round continues; `None` at its end.
    pub next: Option<ExportCursor>,
}
