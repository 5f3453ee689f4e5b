//! Deprecated names of the public API. Each forwards to its replacement.

#![expect(deprecated, reason = "defines the deprecated names")]

use crate::{
    Attr, ChunkId, ClassState, Code, FormatVersion, FormatVersions, Goal, ReplicaId, SetAttr, StorageClass,
};

#[deprecated(note = "use `FormatVersion`")]
#[doc(hidden)]
pub type Level = crate::FormatVersion;

#[deprecated(note = "use `FormatVersions`")]
#[doc(hidden)]
pub type Levels = crate::FormatVersions;

#[deprecated(note = "use `ReplicaId`")]
#[doc(hidden)]
pub type Part = crate::ReplicaId;

#[doc(hidden)]
pub use crate::size::ParseSizeError as NoSize;

#[doc(hidden)]
pub use crate::time::ParseDurationError as NoTime;

impl FormatVersion {
    #[deprecated(note = "use `ADMINISTRATION`")]
    #[doc(hidden)]
    pub const UPKEEP: Self = Self::ADMINISTRATION;

    #[deprecated(note = "use `DELEGATED_OPS`")]
    #[doc(hidden)]
    pub const OWN_CHANGES: Self = Self::DELEGATED_OPS;

    #[deprecated(note = "use `DELEGATED_ATTRS`")]
    #[doc(hidden)]
    pub const OWN_ATTRIBUTES: Self = Self::DELEGATED_ATTRS;

    #[deprecated(note = "use `DELEGATED_DIRS`")]
    #[doc(hidden)]
    pub const OWN_DIRECTORIES: Self = Self::DELEGATED_DIRS;
}

impl FormatVersions {
    #[deprecated(note = "use `from_wire`")]
    #[doc(hidden)]
    #[must_use]
    pub const fn said(lowest: u32, highest: u32) -> Option<Self> {
        Self::from_wire(lowest, highest)
    }
}

impl ReplicaId {
    #[deprecated(note = "use `full_copy`")]
    #[doc(hidden)]
    #[must_use]
    pub const fn whole(chunk: ChunkId) -> Self {
        Self::full_copy(chunk)
    }

    #[deprecated(note = "use `is_full_copy`")]
    #[doc(hidden)]
    #[must_use]
    pub const fn is_whole(self) -> bool {
        self.is_full_copy()
    }
}

impl Code {
    #[deprecated(note = "use `shards`")]
    #[doc(hidden)]
    #[must_use]
    pub const fn parts(self) -> u8 {
        self.shards()
    }

    #[deprecated(note = "use `shard_length`")]
    #[doc(hidden)]
    #[must_use]
    pub fn part_length(self, index: u8, length: u64) -> u64 {
        self.shard_length(index, length)
    }
}

impl Goal {
    #[deprecated(note = "use `shard_group`")]
    #[doc(hidden)]
    #[must_use]
    pub fn alike(&self, index: u8) -> (Self, Vec<u8>) {
        self.shard_group(index)
    }
}

impl StorageClass {
    #[deprecated(note = "use `explicit_goal`")]
    #[doc(hidden)]
    #[must_use]
    pub const fn own_goal(&self, state: ClassState) -> Option<&Goal> {
        self.explicit_goal(state)
    }
}

impl SetAttr {
    #[deprecated(note = "use `reduces_access`")]
    #[doc(hidden)]
    #[must_use]
    pub fn takes_rights_away(&self, attr: &Attr) -> bool {
        self.reduces_access(attr)
    }
}

#[doc(hidden)]
pub mod level {
    pub use super::{Level, Levels};
    pub use crate::format_version::SUPPORTED;
}

#[doc(hidden)]
pub mod part {
    pub use super::Part;
}

#[cfg(test)]
mod tests {
    #[test]
    fn deprecated_names_still_work() {
        assert!(crate::level::SUPPORTED.has(crate::Level::OWN_CHANGES));
        assert!(crate::part::Part::whole(crate::ChunkId::from_raw(1)).is_whole());
        assert_eq!(crate::size::parse("x"), Err(crate::size::NoSize));
    }
}
