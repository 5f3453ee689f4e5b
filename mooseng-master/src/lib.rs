//! The master: replicates the namespace with Raft and tracks the location of every chunk.
//!
//! The modules, from the lowest layer up. Imports run one way, which `cargo xtask tidy` checks:
//! - `invariants`: support for the checks of debug builds.
//! - [`raft`]: the replicated log.
//! - [`store`] and [`cache_enhanced`]: the namespace's rows on disk and in memory.
//! - [`snapshot`]: transfers all rows from one master to another.
//! - `backup` and `backup_plan`: archives of all rows, and their schedule.
//! - [`group`]: one Raft group: consensus, state, membership, the divergence check and pending proposals. It knows
//!   nothing of connections or requests.
//! - [`wire`]: converts peer messages to and from the schema.
//! - [`multiregion`]: the placement of copies.
//! - `chunk_table` and `deferred_drops`: compact tables by chunk, and their gradual freeing.
//! - `failure_table`: failed transfers between chunkservers, by source and target.
//! - [`registry`]: the leader's current view of chunkservers, client sessions and their format versions.
//! - `lease`: the rights of sessions to cache inodes and to buffer their changes.
//! - `lock`: the requests that wait for file locks.
//! - `repair`: assesses chunks and plans their repair.
//! - `write_lease`: requests that wait for a chunk write lease, and its recall.
//! - `worker`: the leader's background tasks.
//! - [`service`]: the request service: decode, one call, encode.
//! - [`core`]: the groups and the service, without sockets, files or threads.
//! - [`config`] and `data_dir`: the configuration file and the data directory.
//! - [`server`]: the runtime: one thread that owns the core and all sockets.
//! - [`daemon`]: the process.
//! - [`recover`]: force-recovers the group from one master after the permanent loss of a majority.

#[doc(hidden)]
pub mod backup;
mod backup_plan;
pub mod cache_config;
pub mod cache_enhanced;
mod chunk_table;
mod compat;
pub mod config;
mod conn;
pub mod core;
pub mod daemon;
mod data_dir;
mod deferred_drops;
mod failure_table;
pub mod group;
mod invariants;
mod lease;
mod lock;
pub mod multiregion;
pub mod raft;
mod recent;
pub mod recover;
pub mod registry;
mod repair;
pub mod server;
pub mod service;
pub mod snapshot;
pub mod store;
pub mod wire;
mod worker;
mod write_lease;

#[doc(hidden)]
pub use compat::{desk, sessions};
pub use daemon::{command, run};
