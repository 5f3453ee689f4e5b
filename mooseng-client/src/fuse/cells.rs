//! Shows several cells as one tree (docs/design/cells.md).

pub(crate) mod junctions;
pub(crate) mod lost_root;
pub(crate) mod pinned;
pub(crate) mod roles;
pub(crate) mod root;
