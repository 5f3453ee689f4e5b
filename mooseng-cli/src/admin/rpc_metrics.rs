//! RPC metrics of a master or chunkserver, as shown by status.

use std::collections::BTreeMap;

use mooseng_protocol::pb::DoorStatus as MetricsMessage;
use mooseng_protocol::rpc_metrics::{RequestStats, Snapshot};
use serde::Serialize;

/// RPC metrics since the process started.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RpcMetrics {
    /// Connections that ended without authenticating.
    #[serde(rename = "strangers")]
    pub(crate) unauthenticated_peers: u64,
    /// Requests from a role that must not send them.
    pub(crate) forbidden: u64,
    /// Chunk data received with requests.
    received_bytes: u64,
    /// Chunk data sent with replies.
    sent_bytes: u64,
    /// The share of it sent zero-copy.
    #[serde(rename = "shortcut_bytes")]
    zero_copy_bytes: u64,
    /// Metrics by request name.
    pub(crate) requests: BTreeMap<String, RequestMetrics>,
    /// All of the above, with the histograms.
    #[serde(skip)]
    pub(crate) snapshot: Snapshot,
}

/// The metrics of one request kind.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RequestMetrics {
    /// Requests received.
    requests: u64,
    /// The sum of the next three.
    errors: u64,
    /// Refused permanently.
    refused: u64,
    /// Failed temporarily, or on that node only.
    failed: u64,
    /// The connection ended before the reply.
    lost: u64,
    total_us: u64,
    max_us: u64,
    p50_us: u64,
    p99_us: u64,
}

impl From<MetricsMessage> for RpcMetrics {
    fn from(status: MetricsMessage) -> Self {
        let snapshot = Snapshot::from(status);
        let requests = snapshot.requests.iter().map(|row| (name(row), RequestMetrics::from(row))).collect();
        Self {
            unauthenticated_peers: snapshot.strangers,
            forbidden: snapshot.forbidden,
            received_bytes: snapshot.moved.received,
            sent_bytes: snapshot.moved.sent,
            zero_copy_bytes: snapshot.moved.shortcut,
            requests,
            snapshot,
        }
    }
}

impl From<&RequestStats> for RequestMetrics {
    fn from(row: &RequestStats) -> Self {
        Self {
            requests: row.requests,
            errors: row.errors(),
            refused: row.refused,
            failed: row.failed,
            lost: row.lost,
            total_us: row.total_us,
            max_us: row.max_us,
            p50_us: row.percentile_us(50),
            p99_us: row.percentile_us(99),
        }
    }
}

/// Names a request kind. Kinds from a later release include their number so that they stay distinct.
fn name(row: &RequestStats) -> String {
    match row.name() {
        "unknown" if row.kind != 0 => format!("unknown {:#06x}", row.kind),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::pb;

    use super::*;

    #[test]
    fn json_keeps_released_keys() {
        let counts = |kind| pb::RequestCounts { kind, requests: 1, ..Default::default() };
        let create = pb::RequestCounts {
            kind: 0x0107,
            requests: 11,
            refused: 1,
            failed: 2,
            lost: 3,
            total_us: 900,
            max_us: 500,
            below_us: vec![0, 0, 9, 0, 0, 0, 0, 0, 0, 1],
        };
        let requests = vec![counts(0), create, counts(0x0ffe), counts(0x0fff)];
        let bytes =
            MetricsMessage { received_bytes: 9, sent_bytes: 10, shortcut_bytes: 11, ..Default::default() };
        let metrics = RpcMetrics::from(MetricsMessage { requests, strangers: 7, forbidden: 8, ..bytes });
        let json = serde_json::to_value(&metrics).unwrap();
        let names: Vec<&String> = json["requests"].as_object().unwrap().keys().collect();
        assert_eq!(names, ["CreateRequest", "unknown", "unknown 0x0ffe", "unknown 0x0fff"]);
        let expected = serde_json::json!({
            "requests": 11, "errors": 6, "refused": 1, "failed": 2, "lost": 3,
            "total_us": 900, "max_us": 500, "p50_us": 4, "p99_us": 500,
        });
        assert_eq!(json["requests"]["CreateRequest"], expected);
        let sums = ["strangers", "forbidden", "received_bytes", "sent_bytes", "shortcut_bytes"];
        assert_eq!(sums.map(|sum| &json[sum]), [7, 8, 9, 10, 11]);
    }
}
