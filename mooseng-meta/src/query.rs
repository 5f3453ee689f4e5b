//! Read-only queries.

mod allocation;
mod chunk;
mod class;
mod cluster;
mod directory;
mod event;
mod lease;
mod lock;
mod object;
mod replica_index;

pub use directory::{DirEntry, Listing};

pub use crate::lease_conflict::LeaseConflict;

pub use self::allocation::DataMap;
#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::LeaseInTheWay;
