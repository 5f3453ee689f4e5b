//! The recent changes to names and permissions, with their authors (docs/design/history.md).
//!
//! Every master derives them from the entries that it applies, and keeps them in memory. They are no part of the
//! replicated state.

mod author;
mod pending;
mod ring;

use mooseng_types::{ExportId, FileKind, InodeId, TimeNs};

pub(crate) use self::author::USERS_MAX;
pub use self::author::{Author, Users};
pub(crate) use self::pending::PendingHistory;
pub(crate) use self::ring::Ring;

/// A place in a cell's history. It is the same on all masters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position {
    /// The cell's epoch. A forced recovery or a restore begins a new history.
    pub epoch: u64,
    /// The log entry.
    pub index: u64,
    /// How many of that entry's changes precede it.
    pub ordinal: u32,
}

/// What decides who may use an object, apart from its ACLs and flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Permissions {
    /// The permission bits.
    pub mode: u16,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
}

/// What happened to an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// It was created.
    Create,
    /// It got a further name.
    Link,
    /// It came back from the trash.
    Restore,
    /// It lost a name.
    Remove,
    /// It lost a name to another object.
    Replace,
    /// One of its names changed.
    Rename,
    /// Its mode or owner changed from the first value to the second.
    SetPermissions(Permissions, Permissions),
    /// One of its ACLs was set or removed.
    SetAcl,
    /// Its flags changed.
    SetFlags,
}

/// A directory entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    pub(crate) directory: InodeId,
    pub(crate) name: Box<[u8]>,
}

/// A change of one object.
#[derive(Debug)]
pub(crate) struct ObjectChange {
    pub(crate) object: InodeId,
    pub(crate) kind: FileKind,
    pub(crate) action: Action,
    /// The name that the object lost.
    pub(crate) from: Option<Place>,
    /// The name that it got.
    pub(crate) to: Option<Place>,
    /// For a change of permissions, a directory that had a name of the object.
    pub(crate) directory: Option<InodeId>,
}

/// A change with its circumstances.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) change: ObjectChange,
    pub(crate) index: u64,
    pub(crate) ordinal: u32,
    pub(crate) stamp: TimeNs,
    pub(crate) author: Author,
    /// The export of the author's session.
    pub(crate) export: Option<ExportId>,
}
