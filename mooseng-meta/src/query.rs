//! Read-only queries.

mod chunk;
mod class;
mod cluster;
mod directory;
mod replica_index;
mod lease;
mod object;

pub use directory::{DirEntry, Listing};

pub use crate::lease_conflict::LeaseInTheWay;
