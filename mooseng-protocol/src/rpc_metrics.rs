//! RPC metrics: counts and times requests by kind as they enter and leave a process, independently of the request
//! handlers.
//!
//! Each kind has a row of atomics. A request costs a few additions, with no lock or allocation. Readers see recent
//! values, but not a consistent snapshot. Callers pass the time as a duration since any fixed origin, which must be the
//! same for `enter` and `leave`.

mod byte_counters;
mod export;
mod message;
mod rejections;
mod snapshot;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::pb;
use crate::rpc::KINDS;
use crate::status::CallError;

pub use self::byte_counters::{ByteCounters, ByteCounts};
pub use self::rejections::RejectionCounters;
pub use self::snapshot::{RequestStats, Snapshot};

/// Buckets of the histogram. The last one begins at 2^22 µs, about 4 s.
pub const BUCKETS: usize = 24;
/// One row for all unknown kinds, followed by one per kind.
const ROWS: usize = KINDS.len() + 1;
/// An exclusive upper bound of all kinds.
const KIND_END: usize = kind_end();
/// The row of each kind; 0 for those that are not known.
static ROW_OF: [u8; KIND_END] = row_of();

/// Counts requests by kind.
#[derive(Debug)]
pub struct RpcMetrics {
    rows: [Row; ROWS],
    rejections: RejectionCounters,
    byte_counters: ByteCounters,
}

/// A request in flight. It must be passed to [`RpcMetrics::leave`] exactly once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct InFlight {
    row: u8,
    at: Duration,
}

impl InFlight {
    /// Returns the time in flight.
    #[must_use]
    pub fn age(self, now: Duration) -> Duration {
        now.saturating_sub(self.at)
    }
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It succeeded.
    Done,
    /// It was permanently refused.
    Refused,
    /// It could not be served at that time or by this node.
    Failed,
    /// The connection ended before the reply.
    Lost,
}

impl Outcome {
    /// Classifies a result.
    #[must_use]
    pub fn of<T>(answer: &Result<T, CallError>) -> Self {
        match answer {
            Ok(_) => Self::Done,
            Err(error) => Self::of_error(error),
        }
    }

    /// Classifies an error.
    #[must_use]
    pub fn of_error(error: &CallError) -> Self {
        match error {
            CallError::Refused(_)
            | CallError::Rejected { .. }
            | CallError::Denied { .. }
            | CallError::Forbidden { .. } => Self::Refused,
            CallError::NotLeader { .. } | CallError::Unavailable { .. } | CallError::Chunk { .. } => {
                Self::Failed
            }
            CallError::Transport(_) => Self::Lost,
        }
    }

    /// Classifies an error reply.
    #[must_use]
    pub fn of_reply(error: &pb::ErrorReply) -> Self {
        match error.failure() {
            pb::Failure::Refusal | pb::Failure::Rejected | pb::Failure::Forbidden => Self::Refused,
            pb::Failure::NotLeader | pb::Failure::Unavailable | pb::Failure::Chunk | pb::Failure::Unknown => {
                Self::Failed
            }
        }
    }
}

/// The counters of one kind, aligned so that different kinds share no cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Row {
    requests: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
    lost: AtomicU64,
    total_ns: AtomicU64,
    longest_ns: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

impl Default for RpcMetrics {
    fn default() -> Self {
        Self {
            rows: std::array::from_fn(|_| Row::default()),
            rejections: RejectionCounters::default(),
            byte_counters: ByteCounters::default(),
        }
    }
}

impl RpcMetrics {
    /// Records the arrival of a request.
    pub fn enter(&self, kind: u16, now: Duration) -> InFlight {
        let row = ROW_OF.get(usize::from(kind)).copied().unwrap_or(0);
        self.row(row).requests.fetch_add(1, Relaxed);
        InFlight { row, at: now }
    }

    /// Records that a request was answered or its connection was lost.
    pub fn leave(&self, in_flight: InFlight, outcome: Outcome, now: Duration) {
        let row = self.row(in_flight.row);
        let ns = u64::try_from(in_flight.age(now).as_nanos()).unwrap_or(u64::MAX);
        row.total_ns.fetch_add(ns, Relaxed);
        // A new maximum is rare, and loading first avoids invalidating other threads' cache line.
        if ns > row.longest_ns.load(Relaxed) {
            row.longest_ns.fetch_max(ns, Relaxed);
        }
        if let Some(bucket) = row.buckets.get(bucket_of(ns / 1000)) {
            bucket.fetch_add(1, Relaxed);
        }
        match outcome {
            Outcome::Done => {}
            Outcome::Refused => drop(row.refused.fetch_add(1, Relaxed)),
            Outcome::Failed => drop(row.failed.fetch_add(1, Relaxed)),
            Outcome::Lost => drop(row.lost.fetch_add(1, Relaxed)),
        }
    }

    /// Returns the counters of unauthenticated peers and forbidden requests.
    #[must_use]
    pub fn rejections(&self) -> &RejectionCounters {
        &self.rejections
    }

    /// Returns the chunk data counters.
    #[must_use]
    pub fn byte_counters(&self) -> &ByteCounters {
        &self.byte_counters
    }

    /// Returns the current metrics, omitting kinds that were never received.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let kinds = std::iter::once(0).chain(KINDS.iter().copied());
        let rows = kinds.zip(&self.rows).map(|(kind, row)| row.read(kind));
        Snapshot {
            requests: rows.filter(|row| row.requests > 0).collect(),
            denied: self.rejections.denials(),
            strangers: self.rejections.unauthenticated_peers(),
            forbidden: self.rejections.requests(),
            moved: self.byte_counters.read(),
        }
    }

    fn row(&self, row: u8) -> &Row {
        // Never out of range: rows come from `ROW_OF` only.
        self.rows.get(usize::from(row)).unwrap_or(&self.rows[0])
    }
}

impl Row {
    fn read(&self, kind: u16) -> RequestStats {
        let load = |number: &AtomicU64| number.load(Relaxed);
        // Completions are read before arrivals, so they never exceed the arrivals.
        let below_us: Vec<u64> = self.buckets.iter().map(load).collect();
        RequestStats {
            kind,
            refused: load(&self.refused),
            failed: load(&self.failed),
            lost: load(&self.lost),
            total_us: load(&self.total_ns) / 1000,
            max_us: load(&self.longest_ns) / 1000,
            requests: load(&self.requests),
            below_us,
        }
    }
}

/// Returns the bucket of a latency. Bucket `i` holds values below 2^i µs that no earlier bucket holds; the last holds
/// all the rest.
fn bucket_of(us: u64) -> usize {
    ((u64::BITS - us.leading_zeros()) as usize).min(BUCKETS - 1)
}

const fn kind_end() -> usize {
    let mut end = 0;
    let mut i = 0;
    while i < KINDS.len() {
        if KINDS[i] as usize >= end {
            end = KINDS[i] as usize + 1;
        }
        i += 1;
    }
    end
}

const fn row_of() -> [u8; KIND_END] {
    const { assert!(ROWS <= 256 && KIND_END <= 1 << 12, "kinds are few and dense: the table is small") };
    let mut rows = [0; KIND_END];
    let mut i = 0;
    while i < KINDS.len() {
        rows[KINDS[i] as usize] = (i + 1) as u8;
        i += 1;
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mooseng_types::FsError;
    use proptest::prelude::*;

    use super::*;
    use crate::principal::Role;

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn known_kinds_have_own_rows_and_unknown_share_one() {
        let metrics = RpcMetrics::default();
        for kind in KINDS.iter().chain(&[0, 3, 0x01f0, 0x7fff, u16::MAX]) {
            metrics.leave(metrics.enter(*kind, us(10)), Outcome::Done, us(12));
        }
        let counts: Vec<_> = metrics.snapshot().requests.iter().map(|row| (row.kind, row.requests)).collect();
        let expected: Vec<_> = std::iter::once((0, 5)).chain(KINDS.iter().map(|kind| (*kind, 1))).collect();
        assert_eq!(counts, expected);
    }

    #[test]
    fn mean_covers_requests_completed_since() {
        let metrics = RpcMetrics::default();
        let pass = |took: u64| metrics.leave(metrics.enter(0x0404, us(0)), Outcome::Done, us(took));
        assert_eq!(metrics.snapshot().mean_since(None, 0x0404), None);
        pass(100);
        let earlier = metrics.snapshot();
        assert_eq!(earlier.mean_since(None, 0x0404), Some(us(100)));
        assert_eq!(earlier.mean_since(Some(&earlier), 0x0404), None);
        pass(10);
        pass(30);
        assert_eq!(metrics.snapshot().mean_since(Some(&earlier), 0x0404), Some(us(20)));
        assert_eq!(
            earlier.mean_since(Some(&metrics.snapshot()), 0x0404),
            Some(us(100)),
            "the process has restarted"
        );
    }

    #[test]
    fn in_flight_is_counted_and_clock_regression_is_zero() {
        let metrics = RpcMetrics::default();
        let first = metrics.enter(0x0107, us(100));
        let _second = metrics.enter(0x0107, us(100));
        metrics.leave(first, Outcome::Lost, us(40));
        let row = &metrics.snapshot().requests[0];
        assert_eq!((row.requests, row.in_flight(), row.errors()), (2, 1, 1));
        assert_eq!((row.total_us, row.max_us), (0, 0));
        metrics.rejections().unauthenticated(&"peer", &"why");
        assert_eq!((metrics.snapshot().strangers, metrics.snapshot().forbidden), (1, 0));
    }

    #[test]
    fn error_outcome_is_the_same_across_the_wire() {
        let errors = [
            (CallError::Refused(FsError::NotFound), Outcome::Refused),
            (CallError::Rejected { message: String::new() }, Outcome::Refused),
            (CallError::Forbidden { role: Role::Client, kind: 0x0504 }, Outcome::Refused),
            (CallError::NotLeader { leader: None }, Outcome::Failed),
            (CallError::Unavailable { message: String::new() }, Outcome::Failed),
        ];
        for (error, outcome) in errors {
            assert_eq!(Outcome::of_reply(&error.to_reply()), outcome, "{error}");
            assert_eq!(Outcome::of::<()>(&Err(error)), outcome);
        }
        assert_eq!(Outcome::of(&Ok(())), Outcome::Done);
    }

    #[test]
    fn concurrent_counts_are_exact() {
        const THREADS: u64 = 4;
        const EACH: u64 = 20_000;
        let metrics = RpcMetrics::default();
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let metrics = &metrics;
                scope.spawn(move || {
                    for i in 0..EACH {
                        let in_flight = metrics.enter([0x0107, 0x0404][(i % 2) as usize], us(i));
                        let outcome = if i % 4 < 2 { Outcome::Done } else { Outcome::Failed };
                        metrics.leave(in_flight, outcome, us(i + thread + 1));
                    }
                });
            }
        });
        for row in metrics.snapshot().requests {
            assert_eq!((row.requests, row.in_flight()), (THREADS * EACH / 2, 0));
            assert_eq!((row.failed, row.refused + row.lost), (THREADS * EACH / 4, 0));
            assert_eq!((row.total_us, row.max_us), ((1 + 2 + 3 + 4) * EACH / 2, THREADS));
        }
    }

    /// Measures the metrics overhead per request. Run it with
    /// `cargo test --release -p mooseng-protocol rpc_metrics -- --ignored --nocapture`.
    #[test]
    #[ignore = "a measurement"]
    fn request_costs_less_than_100_ns() {
        const PASSES: u32 = 20_000_000;
        let metrics = RpcMetrics::default();
        let started = std::time::Instant::now();
        for i in 0..PASSES {
            let in_flight = metrics.enter(std::hint::black_box(0x0107), us(u64::from(i)));
            metrics.leave(in_flight, Outcome::Done, std::hint::black_box(us(u64::from(i) + 300)));
        }
        let each = started.elapsed() / PASSES;
        let started = std::time::Instant::now();
        for _ in 0..PASSES {
            let in_flight = metrics.enter(std::hint::black_box(0x0107), started.elapsed());
            metrics.leave(in_flight, Outcome::Done, started.elapsed());
        }
        let timed = started.elapsed() / PASSES;
        println!("enter and leave: {each:?}; with two clock reads: {timed:?}");
        assert!(each < Duration::from_nanos(100), "{each:?}");
    }

    #[derive(Debug, Default)]
    struct Model {
        times: Vec<u64>,
        errors: [u64; 4],
    }

    proptest! {
        #[test]
        fn counts_and_percentiles_match_model(
            passed in prop::collection::vec((0usize..4, 0usize..4, 0u64..u64::MAX / 1000, 0u32..64), 1..200),
        ) {
            let metrics = RpcMetrics::default();
            let mut models = BTreeMap::<u16, Model>::new();
            let outcomes = [Outcome::Done, Outcome::Refused, Outcome::Failed, Outcome::Lost];
            for (kind, outcome, time, shift) in passed {
                let kind = [0, 0x0104, 0x0107, 0x0506][kind];
                let time = time >> shift >> 14;
                metrics.leave(metrics.enter(kind, us(7)), outcomes[outcome], us(7 + time));
                let model = models.entry(kind).or_default();
                model.times.push(time);
                model.errors[outcome] += 1;
            }
            let seen = metrics.snapshot();
            prop_assert_eq!(seen.requests.len(), models.len());
            for (row, (kind, mut model)) in seen.requests.iter().zip(models) {
                model.times.sort_unstable();
                prop_assert_eq!(row.kind, kind);
                prop_assert_eq!(&[row.refused, row.failed, row.lost][..], &model.errors[1..]);
                prop_assert_eq!(row.errors(), model.errors[1..].iter().sum::<u64>());
                prop_assert_eq!(row.requests, model.times.len() as u64);
                prop_assert_eq!(row.total_us, model.times.iter().sum::<u64>());
                prop_assert_eq!(Some(&row.max_us), model.times.last());
                for percent in [0u8, 1, 50, 90, 99, 100] {
                    let rank = (model.times.len() * usize::from(percent)).div_ceil(100).max(1);
                    let exact = model.times[rank - 1];
                    let reported = row.percentile_us(percent);
                    // The estimate is never too low, and within a factor of two where buckets are narrow.
                    prop_assert!(reported >= exact && reported <= row.max_us, "{percent}: {exact}, {reported}");
                    prop_assert!(exact >= 1 << (BUCKETS - 2) || reported <= (2 * exact).max(1));
                }
            }
        }
    }
}
