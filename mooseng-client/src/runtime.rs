//! The client runtime: connections to masters and chunkservers, threads, budgets, and the locks around the pure state
//! machines. It does not know the file system above it.

mod ack;
pub(crate) mod budget;
pub(crate) mod cell_link;
pub(crate) mod chunkserver;
pub(crate) mod credentials;
pub(crate) mod data_cache;
pub(crate) mod deferred_commits;
pub(crate) mod dirty_files;
pub(crate) mod export;
pub(crate) mod failure;
pub(crate) mod flusher;
pub(crate) mod hazards;
pub(crate) mod heap;
pub(crate) mod held_slot;
pub(crate) mod incidents;
pub(crate) mod job_offers;
mod kernel_log;
mod lockout;
pub(crate) mod master;
pub mod messages;
pub(crate) mod meta_cache;
pub(crate) mod metrics;
pub(crate) mod op_queue;
pub(crate) mod parallel;
pub(crate) mod queues;
pub(crate) mod recall;
pub(crate) mod recording;
pub(crate) mod remembered;
pub(crate) mod reservations;
pub(crate) mod revocations;
mod scoped;
pub(crate) mod stale_pages;
pub(crate) mod thread_pool;
pub(crate) mod throttle;
pub(crate) mod timers;
pub(crate) mod trace;
pub(crate) mod transfers;
pub(crate) mod wire;
pub(crate) mod workers;
pub(crate) mod write_gate;
pub(crate) mod write_recalls;

pub(crate) use self::ack::{Ack, AckChannel};
