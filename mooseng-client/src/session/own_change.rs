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
    /// It is undone. Otherwise the object gets another name, usually in `lost+found`.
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

    /// The same change, but the object goes into `directory` under a name that no other client gives: with its inode number at the end.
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
