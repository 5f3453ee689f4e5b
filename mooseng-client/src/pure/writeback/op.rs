//! Delegated operations: changes that this client makes locally in a delegated directory (docs/design/leases.md).

use mooseng_types::{FileKind, FileName, FsError, InodeId, NAME_MAX, SetAttr, TimeNs};

use crate::common::types::NewNode;

/// A name in a directory.
pub type EntryName = (InodeId, FileName);

/// The kind of a delegated operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpKind {
    /// Creates an object with a reserved inode number.
    Make {
        /// Its name.
        place: EntryName,
        /// The object to create.
        node: NewNode,
        /// The number under which it was opened.
        open: Option<u64>,
    },
    /// Removes the only name of an object.
    Remove {
        /// The name.
        place: EntryName,
        /// Whether the object is an empty directory.
        is_directory: bool,
    },
    /// Renames an entry.
    Move {
        /// The source.
        from: EntryName,
        /// The target.
        to: EntryName,
        /// The replaced object.
        replaced: Option<InodeId>,
    },
    /// Changes attributes of a directory or a file.
    Set {
        /// The attributes to set.
        change: SetAttr,
        /// Whether the change revokes access rights; it is then sent at once.
        takes_rights_away: bool,
    },
}

/// A delegated operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DelegatedOp {
    /// The object.
    pub inode: InodeId,
    /// The timestamp that programs saw.
    pub made: TimeNs,
    /// The operation.
    pub what: OpKind,
}

/// The masters' result for a delegated operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpResult {
    /// Why the operation was refused.
    pub refused: Option<FsError>,
    /// Whether the created object is delegated, so that other clients wait for its write-back.
    pub delegated: bool,
    /// Whether the delegation of the directories is extended.
    pub names_delegated: bool,
}

/// An operation that the masters refused because another client changed a directory while this client was cut off.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RejectedOp {
    /// The operation as sent.
    pub change: DelegatedOp,
    /// The reason.
    pub error: FsError,
    /// Whether it is dropped. Otherwise the object gets another name, usually in `lost+found`.
    pub is_lost: bool,
}

impl DelegatedOp {
    /// Whether more may follow for the object: a new file's content, or names in a new directory.
    pub(crate) fn may_buffer_content(&self) -> bool {
        match &self.what {
            OpKind::Make { node, open, .. } => open.is_some() || node.kind == FileKind::Directory,
            OpKind::Remove { .. } | OpKind::Move { .. } | OpKind::Set { .. } => false,
        }
    }

    /// Whether the operation must be sent without waiting for a batch.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(self.what, OpKind::Set { takes_rights_away: true, .. })
    }

    /// Whether the operation must follow the contents of the files that were closed before it. Otherwise a crash could
    /// keep the rename of a new file over an old one, or the removal of the old one, and lose the new content.
    pub(crate) fn follows_contents(&self) -> bool {
        matches!(self.what, OpKind::Move { .. } | OpKind::Remove { is_directory: false, .. })
    }

    /// Returns an upper bound on its size in a log entry.
    pub(crate) fn logged_bytes(&self) -> usize {
        /// Covers all fields but the names and the link target.
        const FIXED_BYTES: usize = 128;
        let length = |place: &EntryName| place.1.as_bytes().len();
        FIXED_BYTES
            + match &self.what {
                OpKind::Make { place, node, .. } => length(place) + node.target.len(),
                OpKind::Remove { place, .. } => length(place),
                OpKind::Move { from, to, .. } => length(from) + length(to),
                OpKind::Set { .. } => 0,
            }
    }

    /// Whether the operation changes this object.
    pub(crate) fn concerns(&self, object: InodeId) -> bool {
        self.objects().contains(&object)
    }

    /// Returns the objects that the operation changes, some of them twice.
    pub(crate) fn objects(&self) -> [InodeId; 4] {
        let replaced = if let OpKind::Move { replaced, .. } = &self.what { *replaced } else { None };
        let [one, other] = self.directories();
        [self.inode, replaced.unwrap_or(self.inode), one, other]
    }

    /// Returns where other clients would see it: its directories, or the file whose attributes it changes. A single
    /// inode appears twice.
    #[must_use]
    pub fn directories(&self) -> [InodeId; 2] {
        match &self.what {
            OpKind::Make { place, .. } | OpKind::Remove { place, .. } => [place.0; 2],
            OpKind::Move { from, to, .. } => [from.0, to.0],
            OpKind::Set { .. } => [self.inode; 2],
        }
    }

    /// The name that the object gets.
    pub(crate) fn target(&self) -> Option<&EntryName> {
        match &self.what {
            OpKind::Make { place, .. } | OpKind::Move { to: place, .. } => Some(place),
            OpKind::Remove { .. } | OpKind::Set { .. } => None,
        }
    }

    /// The name that the object loses.
    pub(crate) fn source_mut(&mut self) -> Option<&mut EntryName> {
        match &mut self.what {
            OpKind::Remove { place, .. } | OpKind::Move { from: place, .. } => Some(place),
            OpKind::Make { .. } | OpKind::Set { .. } => None,
        }
    }

    /// Returns the same operation with the object placed in `directory`, under a name made unique by appending its
    /// inode number.
    pub(crate) fn diverted(&self, directory: InodeId) -> Option<Self> {
        let end = format!(".{:x}", self.inode.raw());
        let mut bytes = self.target()?.1.as_bytes().to_vec();
        bytes.truncate(NAME_MAX - end.len());
        bytes.extend_from_slice(end.as_bytes());
        let place = (directory, FileName::parse(&bytes).ok()?);
        let kind = match self.what.clone() {
            OpKind::Make { node, open, .. } => OpKind::Make { place, node, open },
            OpKind::Move { from, .. } => OpKind::Move { from, to: place, replaced: None },
            OpKind::Remove { .. } | OpKind::Set { .. } => return None,
        };
        Some(Self { what: kind, ..self.clone() })
    }
}
