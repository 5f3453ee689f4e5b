//! The MooseNG chunkserver: chunk store, write chain, zero-copy reads.
//!
//! The modules form layers, and each imports only from those before it:
//!
//! - `store`: the copies and shards on local disks, their quarantine and crash recovery.
//! - `identity` and `disk_set`: ownership and administrative state of the disks.
//! - `scrub` and `repair` ([`Fetch`]): background verification and re-replication.
//! - `scheduler`: the order of each disk's jobs.
//! - `service`: data and admin requests ([`Request`], [`Completion`]).
//! - `control`: heartbeats and reports ([`HeartbeatState`]), and the leader's commands.
//! - `engine`: [`ChunkEngine`] combines these layers for the simulator.
//! - `runtime`: [`ChunkServer`] and [`run`] add sockets, threads and clocks.

mod compat;
mod config;
mod control;
mod copy_events;
mod disk_set;
mod engine;
mod erasure;
mod erasure_storage;
mod error;
mod identity;
#[doc(hidden)]
pub mod local;
mod mmap;
mod per_disk;
mod placement;
mod repair;
mod runtime;
#[doc(hidden)]
pub mod scheduler;
mod scrub;
mod service;
mod store;
mod time;
mod zero_copy;

#[doc(hidden)]
#[expect(deprecated, reason = "the released names")]
pub use compat::{Say, Talk, Teller};
pub use config::Config;
pub use control::heartbeat::{HeartbeatState, MasterMessage, Reporter};
pub use engine::{BytesRead, ChunkEngine};
pub use error::StartError;
pub use repair::delivery::{Deliveries, Delivery};
pub use repair::fetch::{Fetch, FetchError};
pub use runtime::program::{command, run};
pub use runtime::server::ChunkServer;
pub use service::completion::{Completion, blame, fault};
pub use service::request::{Request, Tokens};
pub use store::PackedData;
pub use store::StoreError;
/// Public only for this decoder's fuzz target.
#[doc(hidden)]
pub use store::sidecar;
pub use time::Now;
