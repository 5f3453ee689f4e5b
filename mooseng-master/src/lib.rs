//! The master: replicates the namespace with Raft and tracks the location of every chunk.
//!
//! The modules, from the lowest layer up. Imports run one way, which `cargo xtask tidy` checks:
//! - [`raft`]: the replicated log.
//! - [`store`] and [`cache_enhanced`]: the namespace's rows on disk and in memory.
//! - [`snapshot`]: transfers all rows from one master to another.
//! - [`group`]: one Raft group: consensus, state, membership, digests and pending proposals. It knows nothing of
//!   connections or requests.
//! - [`registry`] and [`sessions`]: the leader's current view of chunkservers and clients; `callers`: the format levels
//!   of connected nodes.
//! - `repair`: assesses chunks and plans their repair.
//! - `worker`: the leader's background tasks.
//! - [`multiregion`]: the placement of copies.
//! - [`desk`]: the request service: decode, one call, encode.
//! - [`core`]: the groups and the service, without sockets, files or threads.
//! - [`wire`]: converts peer messages to and from the schema.
//! - [`recover`]: force-recovers the group from one master after the permanent loss of a majority.
//! - [`server`]: the runtime: one thread that owns the core and all sockets.
//! - [`daemon`]: the process.

pub mod cache_config;
pub mod cache_enhanced;
mod callers;
pub mod config;
mod conn;
pub mod core;
pub mod daemon;
pub mod desk;
pub mod group;
pub mod multiregion;
mod open;
pub mod raft;
pub mod recover;
pub mod registry;
mod repair;
pub mod server;
pub mod sessions;
pub mod snapshot;
pub mod store;
pub mod wire;
mod worker;

pub use daemon::run;
