//! Counters of the runtime that the RPC metrics do not cover.

use std::sync::atomic::AtomicU64;

use mooseng_protocol::pb;
use mooseng_types::metrics::Counter;

/// The counters of a chunkserver since it started.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) accepted: Counter,
    pub(crate) copied_bytes: Counter,
    pub(crate) fetched_bytes: Counter,
    pub(crate) fetches_done: Counter,
    pub(crate) fetches_failed: Counter,
    /// The monotonic time of the leader's last heartbeat reply, in microseconds; 0 before the first.
    pub(crate) leader_replied_us: AtomicU64,
}

impl Counters {
    /// Returns the fetch counters for an administrator.
    pub(crate) fn repair(&self) -> pb::RepairCounts {
        pb::RepairCounts {
            fetched_bytes: self.fetched_bytes.get(),
            fetches_done: self.fetches_done.get(),
            fetches_failed: self.fetches_failed.get(),
        }
    }
}
