//! Turns two readings of a daemon's cumulative counters into rates and latency percentiles; pure.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::{self, Rpc as _};
use mooseng_protocol::rpc_metrics::{BUCKETS, Snapshot};
use serde::Serialize;

/// The groups of requests that are shown.
#[derive(Clone, Copy, Debug)]
pub(super) enum Class {
    Metadata,
    Read,
    Write,
    Sync,
}

impl Class {
    pub(super) const ALL: [Self; 4] = [Self::Metadata, Self::Read, Self::Write, Self::Sync];

    /// Leaves out what an idle cluster does too: keep-alives, heartbeats, Raft and monitoring.
    fn of(kind: u16) -> Option<Self> {
        match kind {
            pb::ReadChunkRequest::KIND | pb::ReadChunksRequest::KIND | pb::LendCopyRequest::KIND => {
                Some(Self::Read)
            }
            pb::WriteChunkRequest::KIND
            | pb::WriteExtentsRequest::KIND
            | pb::WritePackedRequest::KIND
            | pb::CopyRangeRequest::KIND => Some(Self::Write),
            pb::SyncChunkRequest::KIND => Some(Self::Sync),
            pb::ResumeSessionRequest::KIND => None,
            _ => (rpc::senders(kind) == [Role::Client]).then_some(Self::Metadata),
        }
    }
}

/// What a daemon has done: in total with `u64`, or per second with `f64`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work<T> {
    pub(super) sent_bytes: T,
    pub(super) received_bytes: T,
    pub(super) repaired_bytes: T,
    /// Completed requests by class and latency bucket.
    histograms: [[T; BUCKETS]; Class::ALL.len()],
}

/// Totals since a daemon started.
pub(super) type Counters = Work<u64>;
/// Rates. Those of several daemons add up, even if they were measured over different periods.
pub(super) type Load = Work<f64>;

/// The rate and the latency of some requests. The percentiles are `None` if no request has completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Requests {
    pub(crate) per_s: Option<f64>,
    pub(crate) p50_us: Option<u64>,
    pub(crate) p99_us: Option<u64>,
}

impl<T> Work<T> {
    fn values(&self) -> impl Iterator<Item = &T> {
        let bytes = [&self.sent_bytes, &self.received_bytes, &self.repaired_bytes];
        bytes.into_iter().chain(self.histograms.iter().flatten())
    }

    fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let bytes = [&mut self.sent_bytes, &mut self.received_bytes, &mut self.repaired_bytes];
        bytes.into_iter().chain(self.histograms.iter_mut().flatten())
    }
}

impl Counters {
    pub(super) fn new(snapshot: &Snapshot, repaired_bytes: u64) -> Self {
        let sent_bytes = snapshot.moved.sent;
        let received_bytes = snapshot.moved.received;
        let mut counters = Self { sent_bytes, received_bytes, repaired_bytes, ..Self::default() };
        for row in &snapshot.requests {
            let Some(class) = Class::of(row.kind) else { continue };
            for (sum, count) in counters.histograms[class as usize].iter_mut().zip(&row.below_us) {
                *sum = sum.saturating_add(*count);
            }
        }
        counters
    }

    /// Returns the rates since an earlier reading, or `None` if a counter fell: the daemon has restarted.
    pub(super) fn since(&self, earlier: &Self, elapsed: Duration) -> Option<Load> {
        if elapsed.is_zero() {
            return None;
        }
        let seconds = elapsed.as_secs_f64();
        let mut load = Load::default();
        for (rate, (now, before)) in load.values_mut().zip(self.values().zip(earlier.values())) {
            *rate = now.checked_sub(*before)? as f64 / seconds;
        }
        Some(load)
    }
}

impl Load {
    pub(super) fn plus(mut self, other: Self) -> Self {
        for (sum, rate) in self.values_mut().zip(other.values()) {
            *sum += rate;
        }
        self
    }

    /// Summarises the requests of these classes together.
    pub(super) fn requests(&self, classes: &[Class]) -> Requests {
        let histogram: [f64; BUCKETS] = std::array::from_fn(|bucket| {
            classes.iter().map(|class| self.histograms[*class as usize][bucket]).sum()
        });
        let per_s: f64 = histogram.iter().sum();
        Requests {
            per_s: Some((per_s * 10.0).round() / 10.0),
            p50_us: latency_at(&histogram, 0.5 * per_s),
            p99_us: latency_at(&histogram, 0.99 * per_s),
        }
    }
}

/// Returns the latency in microseconds of the request with this rank, interpolated within its bucket. Bucket `n` ends
/// at 2^n, where the next one begins. The last bucket has no upper bound, so it yields its lower one.
fn latency_at(histogram: &[f64; BUCKETS], mut rank: f64) -> Option<u64> {
    for (bucket, count) in histogram.iter().enumerate().filter(|(_, count)| **count > 0.0) {
        if rank <= *count {
            let lower = (1_u64 << bucket) / 2;
            let upper = 1_u64 << bucket.min(BUCKETS - 2);
            return Some(lower + ((upper - lower) as f64 * rank / count).round() as u64);
        }
        rank -= count;
    }
    None
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::rpc_metrics::{Outcome, RpcMetrics};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Serves requests of one kind and latency, and returns the counters afterwards.
    fn serve(metrics: &RpcMetrics, kind: u16, count: u32, latency_us: u64) -> Counters {
        for _ in 0..count {
            let request = metrics.enter(kind, Duration::ZERO);
            metrics.leave(request, Outcome::Done, Duration::from_micros(latency_us));
        }
        Counters::new(&metrics.snapshot(), 0)
    }

    #[test]
    fn percentiles_cover_only_the_period_between_readings() {
        let metrics = RpcMetrics::default();
        let before = serve(&metrics, pb::LookupRequest::KIND, 1000, 900_000);
        serve(&metrics, pb::LookupRequest::KIND, 196, 100);
        metrics.byte_counters().sent(6000);
        let load = serve(&metrics, pb::CreateRequest::KIND, 4, 5000).since(&before, 2 * SECOND).unwrap();
        let expected = Requests { per_s: Some(100.0), p50_us: Some(97), p99_us: Some(6144) };
        assert_eq!((load.requests(&[Class::Metadata]), load.sent_bytes), (expected, 3000.0));
        assert_eq!(load.requests(&[Class::Read]), Requests { per_s: Some(0.0), p50_us: None, p99_us: None });
    }

    #[test]
    fn sum_weighs_daemons_by_their_rates() {
        let load = |count, latency_us, seconds: u32| {
            let counters = serve(&RpcMetrics::default(), pb::WriteChunkRequest::KIND, count, latency_us);
            counters.since(&Counters::default(), seconds * SECOND).unwrap()
        };
        let sum = load(30, 100, 1).plus(load(100, 60_000_000, 10)).requests(&Class::ALL);
        assert_eq!(sum, Requests { per_s: Some(40.0), p50_us: Some(107), p99_us: Some(1 << 22) });
    }

    #[test]
    fn background_requests_are_no_load() {
        let metrics = RpcMetrics::default();
        serve(&metrics, pb::ResumeSessionRequest::KIND, 1, 10);
        serve(&metrics, pb::HeartbeatRequest::KIND, 1, 10);
        let counters = serve(&metrics, pb::ClusterStatusRequest::KIND, 1, 10);
        assert!(counters.values().all(|count| *count == 0));
    }

    #[test]
    fn restart_or_empty_period_gives_no_rate() {
        let before = serve(&RpcMetrics::default(), pb::ReadChunkRequest::KIND, 1, 100);
        let restarted = serve(&RpcMetrics::default(), pb::ReadChunkRequest::KIND, 50, 9000);
        assert!(restarted.since(&before, SECOND).is_none());
        assert!(before.since(&before, Duration::ZERO).is_none());
    }
}
