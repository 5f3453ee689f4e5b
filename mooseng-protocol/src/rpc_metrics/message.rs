//! Wire form of metrics snapshots. Metrics from another process are truncated to this release's limits, and never cause
//! the accompanying request to be refused.

use crate::pb::{self, DoorStatus as MetricsMessage};
use crate::rpc::KINDS;

use super::{BUCKETS, ByteCounts, RequestStats, Snapshot};

/// Maximum number of kinds accepted from another process; a later release may know more.
const KINDS_MAX: usize = 2 * KINDS.len();

impl From<&Snapshot> for MetricsMessage {
    fn from(snapshot: &Snapshot) -> Self {
        let Snapshot { requests, strangers, forbidden, moved, denied: _ } = snapshot;
        Self {
            requests: requests.iter().map(pb::RequestCounts::from).collect(),
            strangers: *strangers,
            forbidden: *forbidden,
            received_bytes: moved.received,
            sent_bytes: moved.sent,
            shortcut_bytes: moved.shortcut,
        }
    }
}

impl From<MetricsMessage> for Snapshot {
    fn from(status: MetricsMessage) -> Self {
        let MetricsMessage { requests, strangers, forbidden, received_bytes, sent_bytes, shortcut_bytes } =
            status;
        let requests = requests.into_iter().take(KINDS_MAX).map(RequestStats::from).collect();
        let moved = ByteCounts { received: received_bytes, sent: sent_bytes, shortcut: shortcut_bytes };
        Self { requests, strangers, forbidden, moved, ..Self::default() }
    }
}

impl From<&RequestStats> for pb::RequestCounts {
    fn from(requests: &RequestStats) -> Self {
        let RequestStats { kind, requests, refused, failed, lost, total_us, max_us, below_us } = requests;
        // Empty buckets at the end are not sent. The receiver adds them again.
        let used = below_us.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        Self {
            kind: u32::from(*kind),
            requests: *requests,
            refused: *refused,
            failed: *failed,
            lost: *lost,
            total_us: *total_us,
            max_us: *max_us,
            below_us: below_us.iter().take(used).copied().collect(),
        }
    }
}

impl From<pb::RequestCounts> for RequestStats {
    fn from(counts: pb::RequestCounts) -> Self {
        let pb::RequestCounts { kind, requests, refused, failed, lost, total_us, max_us, mut below_us } =
            counts;
        below_us.resize(BUCKETS, 0);
        // The sender may have caused a much larger allocation.
        below_us.shrink_to_fit();
        Self {
            kind: u16::try_from(kind).unwrap_or(0),
            requests,
            refused,
            failed,
            lost,
            total_us,
            max_us,
            below_us,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prost::Message as _;

    use super::*;
    use crate::principal::Role;
    use crate::rpc_metrics::{Outcome, RpcMetrics};
    use crate::status::CallError;

    #[test]
    fn snapshot_round_trips_with_golden_bytes() {
        let metrics = RpcMetrics::default();
        let in_flight = metrics.enter(0x0107, Duration::ZERO);
        metrics.leave(in_flight, Outcome::Failed, Duration::from_micros(5));
        metrics.rejections().unauthenticated(&"peer", &"why");
        let client = CallError::Forbidden { role: Role::Client, kind: 0x0504 };
        metrics.rejections().forbidden("mount", &client);
        metrics.byte_counters().received(3);
        metrics.byte_counters().sent(4);
        metrics.byte_counters().zero_copy(2);
        let snapshot = metrics.snapshot();
        let bytes = MetricsMessage::from(&snapshot).encode_to_vec();
        let expected = [
            0x0a, 17, 0x08, 0x87, 2, 0x10, 1, 0x20, 1, 0x30, 5, 0x38, 5, 0x42, 4, 0, 0, 0, 1, 0x10, 1, 0x18,
            1, 0x20, 3, 0x28, 4, 0x30, 2,
        ];
        assert_eq!(bytes, expected);
        assert_eq!(Snapshot::from(MetricsMessage::decode(&bytes[..]).unwrap()), snapshot);
    }

    #[test]
    fn oversized_remote_snapshot_is_truncated() {
        let counts = pb::RequestCounts {
            kind: u32::MAX,
            requests: u64::MAX,
            refused: u64::MAX,
            failed: u64::MAX,
            below_us: vec![u64::MAX; 1000],
            ..Default::default()
        };
        let reported =
            Snapshot::from(MetricsMessage { requests: vec![counts; 10_000], ..Default::default() });
        assert_eq!(reported.requests.len(), KINDS_MAX);
        let row = &reported.requests[0];
        assert_eq!((row.kind, row.below_us.len()), (0, BUCKETS));
        assert_eq!((row.errors(), row.in_flight(), row.percentile_us(255)), (u64::MAX, 0, 0));
    }
}
