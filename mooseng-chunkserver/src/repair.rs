//! Repair: fetches and rebuilds copies and shards on the leader's command. Uses no sockets, threads or clocks.

pub(crate) mod delivery;
mod delta;
pub(crate) mod fetch;
pub(crate) mod link;
pub(crate) mod patch;
pub(crate) mod queue;
