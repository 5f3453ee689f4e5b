//! The replicated data type of a shared directory: a map from [`PathKey`] to [`Entry`]. Pure.
//!
//! Each entry is an observed-remove set of versions, so entries merge independently and in any order. The tree is a
//! function of the map ([`Entry::visible`]).
//!
//! Each member also keeps a *known vector*: its map reflects every change that this vector covers. The vector rises with
//! each local change, and by the source's known vector once a round is merged completely. It replaces the tombstones
//! that have been collected ([`Entry::merge_round`], [`Entry::is_collectable`]).

mod attributes;
mod dot;
mod entry;
mod merge;
mod path;
#[cfg(test)]
mod tests;
mod tree;

pub use attributes::{Attributes, EXTENDED_BYTES_MAX};
pub(crate) use attributes::{Register, Update};
pub use dot::{Actor, Change, Dot, VersionVector};
pub use entry::{Entry, Version};
pub use path::{PathHash, PathKey, conflict_name, is_conflict_name, parse_conflict_name};
pub use tree::{Visible, VisibleVersion};
