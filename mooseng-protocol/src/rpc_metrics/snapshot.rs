//! Snapshots of the RPC metrics, for display and for sending to other processes.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::rpc;

use super::{BUCKETS, ByteCounts};

/// The RPC metrics since the process started.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Snapshot {
    /// By kind; only kinds that were received.
    pub requests: Vec<RequestStats>,
    /// Connections that ended without authenticating.
    pub strangers: u64,
    /// Requests from a role that must not send them.
    pub forbidden: u64,
    /// Connections that the security policy or a limit denied, by reason. It is not sent to other processes.
    pub denied: BTreeMap<&'static str, u64>,
    /// Chunk data received and sent.
    pub moved: ByteCounts,
}

impl Snapshot {
    /// The requests of one kind.
    #[must_use]
    pub fn of(&self, kind: u16) -> Option<&RequestStats> {
        self.requests.iter().find(|row| row.kind == kind)
    }

    /// Returns the mean latency of one kind's requests completed since an earlier snapshot, or since a restart in
    /// between. Returns `None` if there are none.
    #[must_use]
    pub fn mean_since(&self, earlier: Option<&Self>, kind: u16) -> Option<Duration> {
        let now = self.of(kind)?;
        // A count that has fallen shows a restart, so the earlier snapshot is then ignored.
        let before = earlier
            .and_then(|earlier| earlier.of(kind))
            .filter(|before| before.completed() <= now.completed());
        let (completed, total_us) = before.map_or((0, 0), |before| (before.completed(), before.total_us));
        let micros = now.total_us.saturating_sub(total_us).checked_div(now.completed() - completed)?;
        Some(Duration::from_micros(micros))
    }
}

/// The requests of one kind.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RequestStats {
    /// The kind; 0 for all unknown kinds.
    pub kind: u16,
    /// Requests received, including those in flight.
    pub requests: u64,
    /// Requests permanently refused.
    pub refused: u64,
    /// Requests that could not be served at that time or by this node.
    pub failed: u64,
    /// Requests whose connection ended before the reply.
    pub lost: u64,
    /// Total time from arrival to reply.
    pub total_us: u64,
    /// Maximum latency.
    pub max_us: u64,
    /// Bucket i counts latencies below 2^i µs that are in no earlier bucket; the last counts all the rest.
    pub below_us: Vec<u64>,
}

impl RequestStats {
    /// The name of the kind.
    #[must_use]
    pub fn name(&self) -> &'static str {
        rpc::name(self.kind)
    }

    /// Returns the number of unsuccessful requests.
    #[must_use]
    pub fn errors(&self) -> u64 {
        self.refused.saturating_add(self.failed).saturating_add(self.lost)
    }

    /// Returns the number of requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.requests.saturating_sub(self.completed())
    }

    /// Returns a latency percentile as the upper bound of its bucket: never too low, and within a factor of two up to 4
    /// s. Returns 0 if no request has completed.
    #[must_use]
    pub fn percentile_us(&self, percent: u8) -> u64 {
        let completed = u128::from(self.completed());
        let rank = (completed * u128::from(percent.min(100))).div_ceil(100).max(1);
        let mut seen = 0;
        for (bucket, count) in self.below_us.iter().enumerate() {
            seen += u128::from(*count);
            if seen >= rank {
                let end = if bucket + 1 < BUCKETS { 1 << bucket } else { u64::MAX };
                return self.max_us.min(end);
            }
        }
        0
    }

    fn completed(&self) -> u64 {
        self.below_us.iter().copied().fold(0, u64::saturating_add)
    }
}
