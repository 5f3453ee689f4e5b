//! The cluster's longest round-trip time, from which this server's network timers derive.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_types::RTT_MAX;

/// The longest round-trip time between two regions, as last announced by a master; zero in a single site.
#[derive(Debug, Default)]
pub(crate) struct RoundTrip {
    ms: AtomicU32,
}

impl RoundTrip {
    /// Takes the value from a master's reply.
    pub(crate) fn learn(&self, regions: Option<&pb::RegionMap>) {
        self.ms.store(regions.map_or(0, |regions| regions.rtt_max_ms), Ordering::Relaxed);
    }

    /// Returns the value.
    pub(crate) fn get(&self) -> Duration {
        Duration::from_millis(self.ms.load(Ordering::Relaxed).into()).min(RTT_MAX)
    }
}
