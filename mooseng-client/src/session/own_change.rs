//! A change that this client has made by itself, in a directory that the masters have left to it (RFC 0019).

use mooseng_types::{FileKind, FileName, FsError, InodeId, NAME_MAX, SetAttr, TimeNs};

use crate::fs::NewNode;

/// A name in a directory.
pub type Place = (InodeId, FileName);

/// What a client may do by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum What {
    /// Makes an object, under a number that was reserved.
    Make {
        /// Its name.
        place: Place,
        /// What it is.
        node: NewNode,
        /// The number under which it was opened.
        open: Option<u64>,
    },
    /// Removes a name of an object that has no other one.
    Remove {
        /// The name.
        place: Place,
        /// It is that of an empty directory.
        is_directory: bool,
    },
    /// Moves a name.
    Move {
        /// From here.
        from: Place,
        /// To there.
        to: Place,
        /// What was there.
        replaced: Option<InodeId>,
    },
    /// Changes attributes of a directory or a file.
    Set {
        /// Which, and to what.
        change: SetAttr,
        /// Somebody may do less with it from then on: the masters hear of that at once.
        takes_rights_away: bool,
    },
}

/// A change that this client has made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnChange {
    /// The object.
    pub inode: InodeId,
    /// When programs have seen it.
    pub made: TimeNs,
    /// What was done.
    pub what: What,
}

/// What the masters say of a change that they were told of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnAnswer {
    /// Why they do not make it.
    pub refused: Option<FsError>,
    /// Whoever else looks at what was made has to wait until this client holds nothing back of it.
    pub delegated: bool,
    /// The directories are this client's for longer.
    pub names_delegated: bool,
}

/// A change that the masters have refused: somebody else has changed a directory while this client was cut off.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RefusedChange {
    /// As it was told.
    pub change: OwnChange,
    /// Why.
    pub error: FsError,
    /// It is undone. Otherwise what was made gets another name.
    pub is_lost: bool,
}

impl OwnChange {
    /// Whether something of the object may follow later: a new file's content, or names in a new directory.
    pub(super) fn may_hold_back(&self) -> bool {
        match &self.what {
            What::Make { node, open, .. } => open.is_some() || node.kind == FileKind::Directory,
            What::Remove { .. } | What::Move { .. } | What::Set { .. } => false,
        }
    }

    /// Whether the masters are not to wait for others.
    pub(super) fn is_urgent(&self) -> bool {
        matches!(self.what, What::Set { takes_rights_away: true, .. })
    }

    /// Whether it has changed this object.
    pub(super) fn concerns(&self, object: InodeId) -> bool {
        let replaced = if let What::Move { replaced, .. } = &self.what { *replaced } else { None };
        self.inode == object || replaced == Some(object) || self.directories().contains(&object)
    }

    /// Where others would see it: directories, or the file whose attributes it has changed. One that is named twice is one.
    #[must_use]
    pub fn directories(&self) -> [InodeId; 2] {
        match &self.what {
            What::Make { place, .. } | What::Remove { place, .. } => [place.0; 2],
            What::Move { from, to, .. } => [from.0, to.0],
            What::Set { .. } => [self.inode; 2],
        }
    }

    /// The same, but what was made has a name that nobody else gives: with the object's number at its end. `None` if it has that, or nothing was made.
    pub(super) fn renamed(&self) -> Option<Self> {
        let What::Make { place: (parent, name), node, open } = &self.what else { return None };
        let end = format!(".{:x}", self.inode.raw());
        let mut bytes = name.as_bytes().to_vec();
        if bytes.ends_with(end.as_bytes()) {
            return None;
        }
        bytes.truncate(NAME_MAX - end.len());
        bytes.extend_from_slice(end.as_bytes());
        let place = (*parent, FileName::parse(&bytes).ok()?);
        Some(Self { what: What::Make { place, node: node.clone(), open: *open }, ..self.clone() })
    }
}
