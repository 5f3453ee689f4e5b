//! Delegated operations: changes that this client makes locally in a delegated directory (docs/design/leases.md).

use mooseng_types::{FileKind, FileName, FsError, InodeId, NAME_MAX, SetAttr, TimeNs};

use crate::fs::NewNode;

/// A name in a directory.
pub type Place = (InodeId, FileName);

/// The kind of a delegated operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum What {
    /// Creates an object with a reserved inode number.
    Make {
        /// Its name.
        place: Place,
        /// The object to create.
        node: NewNode,
        /// The number under which it was opened.
        open: Option<u64>,
    },
    /// Removes the only name of an object.
    Remove {
        /// The name.
        place: Place,
        /// Whether the object is an empty directory.
        is_directory: bool,
    },
    /// Renames an entry.
    Move {
        /// The source.
        from: Place,
        /// The target.
        to: Place,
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
pub struct OwnChange {
    /// The object.
    pub inode: InodeId,
    /// The timestamp that programs saw.
    pub made: TimeNs,
    /// The operation.
    pub what: What,
}

/// The masters' result for a delegated operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnAnswer {
    /// Why the operation was refused.
    pub refused: Option<FsError>,
    /// Whether the created object is delegated, so that other clients wait for its write-back.
    pub delegated: bool,
    /// Whether the delegation of the directories is extended.
    pub names_delegated: bool,
}

/// An operation that the masters refused because another client changed a directory while this client was cut off.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RefusedChange {
    /// The operation as sent.
    pub change: OwnChange,
    /// The reason.
    pub error: FsError,
    /// Whether it is dropped. Otherwise the object gets another name, usually in `lost+found`.
    pub is_lost: bool,
}

impl OwnChange {
    /// Whether more may follow for the object: a new file's content, or names in a new directory.
    pub(super) fn may_hold_back(&self) -> bool {
        match &self.what {
            What::Make { node, open, .. } => open.is_some() || node.kind == FileKind::Directory,
            What::Remove { .. } | What::Move { .. } | What::Set { .. } => false,
        }
    }

    /// Whether the operation must be sent without waiting for a batch.
    pub(super) fn is_urgent(&self) -> bool {
        matches!(self.what, What::Set { takes_rights_away: true, .. })
    }

    /// Whether the operation changes this object.
    pub(super) fn concerns(&self, object: InodeId) -> bool {
        let replaced = if let What::Move { replaced, .. } = &self.what { *replaced } else { None };
        self.inode == object || replaced == Some(object) || self.directories().contains(&object)
    }

    /// Returns where other clients would see it: its directories, or the file whose attributes it changes. A single
    /// inode appears twice.
    #[must_use]
    pub fn directories(&self) -> [InodeId; 2] {
        match &self.what {
            What::Make { place, .. } | What::Remove { place, .. } => [place.0; 2],
            What::Move { from, to, .. } => [from.0, to.0],
            What::Set { .. } => [self.inode; 2],
        }
    }

    /// The name that the object gets.
    pub(super) fn target(&self) -> Option<&Place> {
        match &self.what {
            What::Make { place, .. } | What::Move { to: place, .. } => Some(place),
            What::Remove { .. } | What::Set { .. } => None,
        }
    }

    /// The name that the object loses.
    pub(super) fn source_mut(&mut self) -> Option<&mut Place> {
        match &mut self.what {
            What::Remove { place, .. } | What::Move { from: place, .. } => Some(place),
            What::Make { .. } | What::Set { .. } => None,
        }
    }

    /// Returns the same operation with the object placed in `directory`, under a name made unique by appending its
    /// inode number.
    pub(super) fn diverted(&self, directory: InodeId) -> Option<Self> {
        let end = format!(".{:x}", self.inode.raw());
        let mut bytes = self.target()?.1.as_bytes().to_vec();
        bytes.truncate(NAME_MAX - end.len());
        bytes.extend_from_slice(end.as_bytes());
        let place = (directory, FileName::parse(&bytes).ok()?);
        let what = match self.what.clone() {
            What::Make { node, open, .. } => What::Make { place, node, open },
            What::Move { from, .. } => What::Move { from, to: place, replaced: None },
            What::Remove { .. } | What::Set { .. } => return None,
        };
        Some(Self { what, ..self.clone() })
    }
}
