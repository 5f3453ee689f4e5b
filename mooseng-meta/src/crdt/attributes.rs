//! Last-writer-wins attributes.
//!
//! The values are part of the entry, because a member may need them when it has no inode for them: an edit or a child
//! can arrive after the removal.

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
    /// Last change of content. A concurrent edit keeps its own.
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
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Update {
    pub(crate) register: Register,
    /// The version on which it was made.
    pub(crate) made_on: Dot,
    /// It also applies to the versions of this origin. `None` if the writer saw several of them and chose one.
    pub(crate) origin: Option<Dot>,
}

impl Update {
    pub(crate) fn dot(&self) -> Dot {
        self.register.set_by.dot
    }
}
