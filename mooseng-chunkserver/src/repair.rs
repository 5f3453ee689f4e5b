//! Repair: fetches and rebuilds copies and shards on the leader's command, under a throttle. Uses no sockets, threads
//! or clocks.

pub(crate) mod client_latency;
pub(crate) mod delivery;
mod delta;
pub(crate) mod fetch;
pub(crate) mod patch;
pub(crate) mod queue;
pub(crate) mod throttle;
