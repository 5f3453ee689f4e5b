//! The runtime: the sockets, threads and clocks that drive the rest of the crate.

mod audit;
mod backups;
mod cluster_clock;
pub(crate) mod connection;
pub(crate) mod connection_table;
mod copier;
mod counters;
mod credentials;
pub(crate) mod descriptors;
pub(crate) mod dispatch;
pub(crate) mod fetcher;
pub(crate) mod housekeeping;
pub(crate) mod io_pool;
mod link_order;
mod local_admin;
pub(crate) mod master_link;
mod metrics;
pub(crate) mod outbox;
mod peer_probes;
mod pending_reply;
mod pipeline;
pub(crate) mod program;
mod round_trip;
pub(crate) mod server;
mod trace;
mod watchdog;
pub(crate) mod write_chain;
