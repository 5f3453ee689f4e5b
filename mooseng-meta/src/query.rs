//! Read-only queries.

mod allocation;
mod chunk;
mod class;
mod cluster;
mod confinement;
mod conflict;
mod directory;
mod event;
mod export;
#[doc(hidden)]
pub mod history;
mod holder_classes;
mod holders;
mod inherit;
mod lease;
mod lock;
mod mirror;
mod object;
mod pin;
mod quota;
mod refetch;
mod replica_index;
mod role;
mod security;
mod shared;
mod sharing;
mod snapshot;
mod stage;
mod timeline;
mod tree_job;
mod tree_snapshot;
mod usage;

pub use directory::{DirEntry, Listing};

pub use crate::lease_conflict::LeaseConflict;

pub use self::allocation::DataMap;
#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::LeaseInTheWay;
pub use crate::tables::{
    AccessPolicy, Accounts, Cells, ChunkTable, Cuts, EventLog, Goals, Imports, Namespace, PathTable,
    SessionTable, SharedChunks, Timelines, Trees,
};
