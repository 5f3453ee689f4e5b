//! Throttles fetches from other servers to the configured limit, and further while they slow down clients. Uses no
//! threads or clocks.
//!
//! While clients are active, copies are fetched one at a time. The rate adapts like network congestion control: it
//! halves when client latency is far above the baseline, grows slowly when it is not, and quickly returns to the
//! maximum without clients. The baseline is measured when fetching cannot be the cause: before it starts, and at the
//! minimum rate.

use mooseng_env::token_bucket::TokenBucket;
use std::time::Duration;

use crate::repair::client_latency::LatencySample;

/// Interval between samples of client latency.
const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// The minimum rate in bytes per second. At this rate the leader's batch for one server (256 MiB) arrives within the
/// minute after which the leader reassigns it.
const RATE_MIN: u64 = 8 << 20;
/// A latency increase below this is ignored.
const SLACK: Duration = Duration::from_millis(2);

/// The administrator's limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ThrottleLimits {
    /// Bytes per second; 0 for unlimited.
    pub(crate) bytes_per_s: u64,
    /// Whether to slow down while client latency is above the baseline.
    pub(crate) adaptive: bool,
}

/// The fetch throttle.
#[derive(Debug)]
pub(crate) struct Throttle {
    limits: ThrottleLimits,
    /// The current rate in bytes per second; `u64::MAX` for unlimited.
    rate: u64,
    bucket: TokenBucket,
    /// The time of the last latency sample, its counters, and the bytes fetched since.
    sampled_at: Duration,
    sample: LatencySample,
    fetched: u64,
    /// Whether clients were active in the last sample.
    clients_active: bool,
    /// The baseline read and write latency.
    baseline: [Option<Duration>; 2],
}

impl Throttle {
    pub(crate) fn new(limits: ThrottleLimits) -> Self {
        let mut throttle = Self {
            limits,
            rate: u64::MAX,
            bucket: TokenBucket::new(0),
            sampled_at: Duration::ZERO,
            sample: LatencySample::default(),
            fetched: 0,
            clients_active: false,
            baseline: [None; 2],
        };
        throttle.set_rate(u64::MAX);
        throttle
    }

    /// Sets the limits; does nothing if they are unchanged.
    pub(crate) fn set_limits(&mut self, limits: ThrottleLimits) {
        if self.limits != limits {
            self.limits = limits;
            self.set_rate(if limits.adaptive { self.rate } else { u64::MAX });
        }
    }

    /// Accounts for fetched bytes and the current client latency. Returns how long to sleep before fetching more.
    pub(crate) fn spend(&mut self, now: Duration, bytes: u64, sample: LatencySample) -> Duration {
        let since = now.saturating_sub(self.sampled_at);
        if self.limits.adaptive && since >= SAMPLE_EVERY {
            self.adjust_rate(since, sample);
            (self.sampled_at, self.sample, self.fetched) = (now, sample, 0);
        }
        self.fetched = self.fetched.saturating_add(bytes);
        self.bucket.spend(now, bytes)
    }

    /// Whether to fetch one copy at a time, because clients are active and queued disk writes would delay them.
    pub(crate) fn must_serialize(&self, sample: LatencySample) -> bool {
        self.limits.adaptive && (self.clients_active || sample.since(self.sample) != [None, None])
    }

    fn adjust_rate(&mut self, since: Duration, sample: LatencySample) {
        let latency = sample.since(self.sample);
        self.clients_active = latency != [None, None];
        let may_be_cause = self.fetched > 0 && self.rate > RATE_MIN;
        let mut is_slow = false;
        for (baseline, latency) in self.baseline.iter_mut().zip(latency) {
            let Some(latency) = latency else { continue };
            let known = *baseline.get_or_insert(latency);
            is_slow |= may_be_cause && latency > known * 2 + SLACK;
            if !may_be_cause || latency < known {
                *baseline = Some(latency);
            }
        }
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX).max(1);
        let measured = self.fetched.saturating_mul(1000) / millis;
        self.set_rate(match latency {
            // Halving a limit that was not reached would have no effect.
            _ if is_slow => (self.rate.min(measured) / 2).max(RATE_MIN),
            [None, None] => self.rate.saturating_mul(2),
            _ => self.rate.saturating_add(self.rate / 16),
        });
    }

    fn set_rate(&mut self, rate: u64) {
        let max = if self.limits.bytes_per_s == 0 { u64::MAX } else { self.limits.bytes_per_s };
        self.rate = rate.min(max);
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
        throttle: Throttle,
        now: Duration,
        sample: LatencySample,
    }

    impl Run {
        fn new(limit: u64, adaptive: bool) -> Self {
            let throttle = Throttle::new(ThrottleLimits { bytes_per_s: limit, adaptive });
            let mut run = Self { throttle, now: Duration::ZERO, sample: LatencySample::default() };
            run.clients(Duration::from_secs(10), Some(1000));
            run
        }

        /// Advances time with client reads of the given latency in microseconds, or none.
        fn clients(&mut self, time: Duration, latency_us: Option<u64>) {
            self.now += time;
            if let Some(latency_us) = latency_us {
                let requests = u64::try_from(time.as_millis()).unwrap().div_ceil(5);
                self.sample.reads.0 += requests;
                self.sample.reads.1 += requests * latency_us;
            }
        }

        /// Fetches for `time`, with read latency a function of MiB per second. Returns that rate and the mean read
        /// latency in microseconds.
        fn fetch(&mut self, time: Duration, latency_us: impl Fn(u64) -> Option<u64>) -> (u64, u64) {
            let (begun, before, mut pieces) = (self.now, self.sample.reads, 0);
            while self.now < begun + time {
                let delay = self.throttle.spend(self.now, MIB, self.sample);
                pieces += 1;
                let speed = self.throttle.rate.min(500 * MIB) / MIB;
                self.clients(delay + PIECE, latency_us(speed));
            }
            let (requests, total_us) = (self.sample.reads.0 - before.0, self.sample.reads.1 - before.1);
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
            ("unaffected clients", 0, true, |_| Some(1000), 490..=500),
            ("a limit", 64, true, |_| Some(1000), 62..=65),
            ("a limit and no clients", 64, false, |_| None, 62..=65),
            ("affected clients", 0, true, harmed, 20..=45),
            ("affected clients, throttle disabled", 0, false, harmed, 490..=500),
            ("clients that are slow by themselves", 0, true, |_| Some(50_000), 200..=500),
        ];
        for (name, limit, adaptive, latency_us, expected) in cases {
            let (speed, mean_us) = Run::new(limit * MIB, adaptive).fetch(minute, latency_us);
            assert!(expected.contains(&speed), "{name}: {speed} MiB/s, a read takes {mean_us} us");
        }
        let (_, mean_us) = Run::new(0, true).fetch(minute, harmed);
        assert!(mean_us < 6000, "{mean_us} us, without it 30000");
    }

    #[test]
    fn fetches_are_serial_while_clients_are_active() {
        let mut run = Run::new(0, true);
        assert!(run.throttle.must_serialize(run.sample), "clients were active earlier");
        run.fetch(Duration::from_secs(2), |_| None);
        assert!(!run.throttle.must_serialize(run.sample));
        run.clients(Duration::from_millis(100), Some(1000));
        assert!(run.throttle.must_serialize(run.sample));
        run.throttle.set_limits(ThrottleLimits::default());
        assert!(!run.throttle.must_serialize(run.sample), "the throttle is disabled");
    }

    proptest! {
        #[test]
        fn throttle_never_stalls_respects_limit_and_recovers(
            limit in prop_oneof![Just(0), 8..400u64], latency in prop::collection::vec((1..2000u64, prop::option::of(1..1_000_000u64)), 1..40),
        ) {
            let mut run = Run::new(limit * MIB, true);
            let max = if limit == 0 { 500 } else { limit };
            for (millis, latency_us) in latency {
                let (begun, mut pieces) = (run.now, 0);
                while run.now < begun + Duration::from_millis(millis) {
                    let delay = run.throttle.spend(run.now, MIB, run.sample);
                    prop_assert!(delay <= Duration::from_millis(126), "a piece waits for {delay:?}");
                    run.clients(delay + PIECE, latency_us);
                    pieces += 1;
                }
                // The bucket allows a burst of one second.
                let seconds = (run.now - begun).as_secs_f64() + 1.0;
                prop_assert!(pieces as f64 <= max as f64 * seconds + 1.0, "{pieces} in {seconds} s");
            }
            run.fetch(Duration::from_secs(5), |_| None);
            let (speed, _) = run.fetch(Duration::from_secs(5), |_| None);
            prop_assert!(speed + 1 + max / 20 >= max, "{speed} of {max} MiB/s");
        }
    }
}
