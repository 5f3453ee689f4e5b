//! Tracks client request latency in monotonic counters. The difference between two samples gives the latency over that
//! interval.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc as _;

/// Minimum number of requests for a meaningful average.
const REQUESTS_MIN: u64 = 4;

/// Counters of completed client requests.
#[derive(Debug, Default)]
pub(crate) struct ClientLatency {
    reads: Sum,
    writes: Sum,
}

#[derive(Debug, Default)]
struct Sum {
    requests: AtomicU64,
    total_us: AtomicU64,
}

/// A sample of the counters: requests and microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LatencySample {
    pub(crate) reads: (u64, u64),
    pub(crate) writes: (u64, u64),
}

impl ClientLatency {
    /// Records the latency of a request. Writes from other chunkservers count, because they are forwarded for clients;
    /// their reads do not.
    pub(crate) fn record(&self, kind: u16, sender: Role, latency: Duration) {
        match kind {
            pb::WriteChunkRequest::KIND | pb::WriteExtentsRequest::KIND | pb::WritePackedRequest::KIND => {
                self.writes.add(latency)
            }
            pb::ReadChunkRequest::KIND if sender == Role::Client => self.reads.add(latency),
            _ => {}
        }
    }

    /// Samples the counters.
    pub(crate) fn sample(&self) -> LatencySample {
        LatencySample { reads: self.reads.get(), writes: self.writes.get() }
    }
}

impl Sum {
    fn add(&self, latency: Duration) {
        self.requests.fetch_add(1, Relaxed);
        self.total_us.fetch_add(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    fn get(&self) -> (u64, u64) {
        (self.requests.load(Relaxed), self.total_us.load(Relaxed))
    }
}

impl LatencySample {
    /// Returns the mean read and write latency since `earlier`; `None` where there were too few requests.
    pub(crate) fn since(self, earlier: Self) -> [Option<Duration>; 2] {
        let mean = |(requests, total_us): (u64, u64), (requests_then, total_us_then): (u64, u64)| {
            let requests = requests.saturating_sub(requests_then);
            let micros = total_us.saturating_sub(total_us_then).checked_div(requests)?;
            (requests >= REQUESTS_MIN).then_some(Duration::from_micros(micros))
        };
        [mean(self.reads, earlier.reads), mean(self.writes, earlier.writes)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_counts_only_client_requests_above_minimum() {
        let (counters, latency) = (ClientLatency::default(), Duration::from_millis);
        let record = |kind, role, ms| counters.record(kind, role, latency(ms));
        for ms in [1, 2, 3, 2] {
            record(pb::ReadChunkRequest::KIND, Role::Client, ms);
            record(pb::ReadChunkRequest::KIND, Role::Chunkserver, 900);
            record(pb::SyncChunkRequest::KIND, Role::Client, 900);
        }
        let before = counters.sample();
        assert_eq!(before.since(LatencySample::default()), [Some(latency(2)), None]);
        for ms in [4, 6, 4, 6] {
            record(pb::WriteChunkRequest::KIND, Role::Chunkserver, ms);
        }
        record(pb::ReadChunkRequest::KIND, Role::Client, 900);
        assert_eq!(counters.sample().since(before), [None, Some(latency(5))]);
    }
}
