//! Last-writer-wins attributes.
//!
//! An `Entry` is the replicated state of one path of a shared directory, and holds one `Version` for each concurrent
//! edit of the file there. A `Dot` identifies a change, and so the version that the change made.
//!
//! The attributes are stored in the entry and not only in the inode. A member that has removed the inode still needs
//! them if another member's edit, or a new child, arrives afterwards.

use bytes::Bytes;
use mooseng_types::TimeNs;

use super::{Change, Dot};

/// Maximum size of [`Attributes::extended`]. An entry must fit one record, with all its versions.
pub const EXTENDED_BYTES_MAX: usize = 8 << 10;

/// The replicated attributes of an object. They change together.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Attributes {
    /// Permission bits.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Last change of content. An update that was made on another version leaves this version's time as it is.
    pub mtime: TimeNs,
    /// All other attributes, such as extended attributes and ACLs, in the caller's encoding. Usually empty.
    pub extended: Bytes,
}

/// Attributes and the change that set them.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Register {
    pub(crate) set_by: Change,
    pub(crate) value: Attributes,
}

/// A change of the attributes of a version that is not a directory.
///
/// If one region runs `chmod` on a file while another edits it, the edited version must get the new mode too. Both
/// versions have the same origin, which is the change that put the file at this path, so the update names that.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Update {
    pub(crate) register: Register,
    /// The version on which it was made.
    pub(crate) made_on: Dot,
    /// The origin of the other versions to which it applies. `None` if the writer saw conflicting versions with one
    /// origin and changed only one of them.
    pub(crate) origin: Option<Dot>,
}

impl Update {
    pub(crate) fn dot(&self) -> Dot {
        self.register.set_by.dot
    }
}
