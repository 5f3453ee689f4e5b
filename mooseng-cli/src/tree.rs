//! Compares, copies and restores trees through a mount, where the caller's permissions, export and quotas apply.

pub(crate) mod attributes;
pub(crate) mod changes;
pub(crate) mod copy;
pub(crate) mod directory;
pub(crate) mod mark;
pub(crate) mod renames;
pub(crate) mod restore;
