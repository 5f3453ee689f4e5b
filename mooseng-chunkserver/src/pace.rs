//! Throttles fetches from other servers to the configured limit, and further while they slow down clients. Uses no
//! threads or clocks.
//!
//! While clients are active, copies are fetched one at a time. The rate adapts like network congestion control: it
//! halves when client latency is far above the baseline, grows slowly when it is not, and quickly returns to the
//! maximum without clients. The baseline is measured when fetching cannot be the cause: before it starts, and at the
//! minimum rate.

use std::time::Duration;

use crate::client_times::Times;
use crate::token_bucket::TokenBucket;

/// Interval between samples of client latency.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The minimum rate in bytes per second. At this rate the leader's batch for one server (256 MiB) arrives within the
/// minute after which the leader reassigns it.
const SLOWEST: u64 = 8 << 20;
/// A latency increase below this is ignored.
const SLACK: Duration = Duration::from_millis(2);

/// The administrator's limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Allowed {
    /// Bytes per second; 0 for unlimited.
    pub(crate) bytes_per_s: u64,
    /// Whether to slow down while client latency is above the baseline.
    pub(crate) gives_way: bool,
}

/// The fetch throttle.
#[derive(Debug)]
pub(crate) struct Pace {
    allowed: Allowed,
    /// The current rate in bytes per second; `u64::MAX` for unlimited.
    rate: u64,
    bucket: TokenBucket,
    /// The time of the last latency sample, its counters, and the bytes fetched since.
    looked: Duration,
    times: Times,
    fetched: u64,
    /// Whether clients were active in the last sample.
    shared: bool,
    /// The baseline read and write latency.
    usual: [Option<Duration>; 2],
}

impl Pace {
    pub(crate) fn new(allowed: Allowed) -> Self {
        let mut pace = Self {
            allowed,
            rate: u64::MAX,
            bucket: TokenBucket::new(0),
            looked: Duration::ZERO,
            times: Times::default(),
            fetched: 0,
            shared: false,
            usual: [None; 2],
        };
        pace.go_at(u64::MAX);
        pace
    }

    /// Sets the limits; does nothing if they are unchanged.
    pub(crate) fn allow(&mut self, allowed: Allowed) {
        if self.allowed != allowed {
            self.allowed = allowed;
            self.go_at(if allowed.gives_way { self.rate } else { u64::MAX });
        }
    }

    /// Accounts for fetched bytes and the current client latency. Returns how long to sleep before fetching more.
    pub(crate) fn spend(&mut self, now: Duration, bytes: u64, times: Times) -> Duration {
        let since = now.saturating_sub(self.looked);
        if self.allowed.gives_way && since >= LOOK_EVERY {
            self.look(since, times);
            (self.looked, self.times, self.fetched) = (now, times, 0);
        }
        self.fetched = self.fetched.saturating_add(bytes);
        self.bucket.spend(now, bytes)
    }

    /// Whether to fetch one copy at a time, because clients are active and queued disk writes would delay them.
    pub(crate) fn has_to_share(&self, times: Times) -> bool {
        self.allowed.gives_way && (self.shared || times.since(self.times) != [None, None])
    }

    fn look(&mut self, since: Duration, times: Times) {
        let took = times.since(self.times);
        self.shared = took != [None, None];
        let is_to_blame = self.fetched > 0 && self.rate > SLOWEST;
        let mut is_slow = false;
        for (usual, took) in self.usual.iter_mut().zip(took) {
            let Some(took) = took else { continue };
            let known = *usual.get_or_insert(took);
            is_slow |= is_to_blame && took > known * 2 + SLACK;
            if !is_to_blame || took < known {
                *usual = Some(took);
            }
        }
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX).max(1);
        let measured = self.fetched.saturating_mul(1000) / millis;
        self.go_at(match took {
            // Halving a limit that was not reached would have no effect.
            _ if is_slow => (self.rate.min(measured) / 2).max(SLOWEST),
            [None, None] => self.rate.saturating_mul(2),
            _ => self.rate.saturating_add(self.rate / 16),
        });
    }

    fn go_at(&mut self, rate: u64) {
        let most = if self.allowed.bytes_per_s == 0 { u64::MAX } else { self.allowed.bytes_per_s };
        self.rate = rate.min(most);
        self.bucket.set(if self.rate == u64::MAX { 0 } else { self.rate });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;
    /// The time to fetch one piece without throttling.
    const PIECE: Duration = Duration::from_millis(2);

    /// Simulates fetches in pieces of 1 MiB alongside clients that send 200 reads per second.
    struct Run {
        pace: Pace,
        now: Duration,
        times: Times,
    }

    impl Run {
        fn new(limit: u64, gives_way: bool) -> Self {
            let pace = Pace::new(Allowed { bytes_per_s: limit, gives_way });
            let mut run = Self { pace, now: Duration::ZERO, times: Times::default() };
            run.clients(Duration::from_secs(10), Some(1000));
            run
        }

        /// Advances time with client reads of the given latency in microseconds, or none.
        fn clients(&mut self, time: Duration, took_us: Option<u64>) {
            self.now += time;
            if let Some(took_us) = took_us {
                let requests = u64::try_from(time.as_millis()).unwrap().div_ceil(5);
                self.times.reads.0 += requests;
                self.times.reads.1 += requests * took_us;
            }
        }

        /// Fetches for `time`, with read latency a function of MiB per second. Returns that rate and the mean read
        /// latency in microseconds.
        fn fetch(&mut self, time: Duration, took_us: impl Fn(u64) -> Option<u64>) -> (u64, u64) {
            let (begun, before, mut pieces) = (self.now, self.times.reads, 0);
            while self.now < begun + time {
                let rest = self.pace.spend(self.now, MIB, self.times);
                pieces += 1;
                let speed = self.pace.rate.min(500 * MIB) / MIB;
                self.clients(rest + PIECE, took_us(speed));
            }
            let (requests, total_us) = (self.times.reads.0 - before.0, self.times.reads.1 - before.1);
            (pieces / (self.now - begun).as_secs(), total_us.checked_div(requests).unwrap_or(0))
        }
    }

    #[test]
    fn throttle_slows_only_when_clients_suffer() {
        let harmed = |speed| Some(if speed > 40 { 30_000 } else { 1000 });
        let minute = Duration::from_secs(60);
        type Took = fn(u64) -> Option<u64>;
        let cases: [(&str, u64, bool, Took, std::ops::RangeInclusive<u64>); 7] = [
            ("no clients", 0, true, |_| None, 490..=500),
            ("clients that do not mind", 0, true, |_| Some(1000), 490..=500),
            ("a limit", 64, true, |_| Some(1000), 62..=65),
            ("a limit and no clients", 64, false, |_| None, 62..=65),
            ("clients that mind", 0, true, harmed, 20..=45),
            ("clients that mind, and nobody asks", 0, false, harmed, 490..=500),
            ("clients that are slow by themselves", 0, true, |_| Some(50_000), 200..=500),
        ];
        for (what, limit, gives_way, took_us, expected) in cases {
            let (speed, mean_us) = Run::new(limit * MIB, gives_way).fetch(minute, took_us);
            assert!(expected.contains(&speed), "{what}: {speed} MiB/s, a read takes {mean_us} us");
        }
        let (_, mean_us) = Run::new(0, true).fetch(minute, harmed);
        assert!(mean_us < 6000, "{mean_us} us, without it 30000");
    }

    #[test]
    fn fetches_are_serial_while_clients_are_active() {
        let mut run = Run::new(0, true);
        assert!(run.pace.has_to_share(run.times), "there were some before");
        run.fetch(Duration::from_secs(2), |_| None);
        assert!(!run.pace.has_to_share(run.times));
        run.clients(Duration::from_millis(100), Some(1000));
        assert!(run.pace.has_to_share(run.times));
        run.pace.allow(Allowed::default());
        assert!(!run.pace.has_to_share(run.times), "nobody asks for it");
    }

    proptest! {
        #[test]
        fn throttle_never_stalls_respects_limit_and_recovers(
            limit in prop_oneof![Just(0), 8..400u64], took in prop::collection::vec((1..2000u64, prop::option::of(1..1_000_000u64)), 1..40),
        ) {
            let mut run = Run::new(limit * MIB, true);
            let most = if limit == 0 { 500 } else { limit };
            for (millis, took_us) in took {
                let (begun, mut pieces) = (run.now, 0);
                while run.now < begun + Duration::from_millis(millis) {
                    let rest = run.pace.spend(run.now, MIB, run.times);
                    prop_assert!(rest <= Duration::from_millis(126), "a piece waits for {rest:?}");
                    run.clients(rest + PIECE, took_us);
                    pieces += 1;
                }
                // The bucket allows a burst of one second.
                let seconds = (run.now - begun).as_secs_f64() + 1.0;
                prop_assert!(pieces as f64 <= most as f64 * seconds + 1.0, "{pieces} in {seconds} s");
            }
            run.fetch(Duration::from_secs(5), |_| None);
            let (speed, _) = run.fetch(Duration::from_secs(5), |_| None);
            prop_assert!(speed + 1 + most / 20 >= most, "{speed} of {most} MiB/s");
        }
    }
}
