//! The conflicts of a shared directory, and their resolution (docs/design/shared-directories.md).
//!
//! Concurrent changes in several regions can give one path several *versions*, each identified by a *dot*. One keeps
//! the path's own name, and the others appear as *conflict files*.

use mooseng_types::{Attr, FileName, InodeId};

use crate::codec::{CodecError, Reader, Writer};
use crate::crdt::Dot;

/// A path that has conflict files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Conflict {
    /// From the cell's root.
    pub path: Vec<u8>,
    /// The directory that contains it.
    pub parent: InodeId,
    /// Whether a directory has the path's own name.
    pub is_directory: bool,
    /// The other versions with their present names, highest rank first.
    pub versions: Vec<(Dot, FileName, Attr)>,
}

/// The versions of a path to keep and to delete, each with the inode that holds it. All others stay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resolution {
    /// The directory.
    pub parent: InodeId,
    /// The path's own name.
    pub name: FileName,
    /// The version to keep. It gets the path's own name, unless a version that stays has that name. `None` if a
    /// directory has the name.
    pub keep: Option<(Dot, InodeId)>,
    /// These are unlinked.
    pub discard: Vec<(Dot, InodeId)>,
}

impl Resolution {
    pub(crate) fn versions(&self) -> impl Iterator<Item = &(Dot, InodeId)> {
        self.keep.iter().chain(&self.discard)
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        let version = |w: &mut Writer, (dot, inode)| {
            w.dot(dot);
            w.inode(inode);
        };
        w.inode(self.parent);
        w.name(&self.name);
        w.u8(self.keep.is_some().into());
        if let Some(kept) = self.keep {
            version(w, kept);
        }
        w.list(&self.discard, version);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let version = |r: &mut Reader<'_>| Ok((r.dot()?, r.inode()?));
        let parent = r.inode()?;
        let name = r.name()?;
        let keep = if r.bool()? { Some(version(r)?) } else { None };
        Ok(Self { parent, name, keep, discard: r.list(version)? })
    }
}
