//! The token bucket that holds a client to its share of a rate limit (docs/design/rate-limits.md). Pure.
//!
//! A call proceeds as soon as the bucket is not in debt, and its cost delays the next one. A call may thus cost more
//! than the bucket holds, and its cost need not be known in advance. Unlike `mooseng_env::token_bucket`, it keeps the debt in
//! tokens and not as a time, so that a raised limit frees a call that waits.

use std::time::Duration;

/// An idle client saves this much of its rate, which makes up for late wake-ups and short pauses.
const BURST: Duration = Duration::from_millis(100);
/// Work that cannot wait, such as the kernel's write-back, delays later calls by at most this long.
const DEBT_MAX: Duration = Duration::from_secs(30);
/// The next call waits at most this many times as long as it takes at the rate. Work that cannot wait may keep the bucket in
/// debt for ever.
const SLOWDOWN_MAX: f64 = 10.0;
/// A client that uses this part of its rate would probably use more.
const USED_UP: f64 = 0.9;

#[derive(Debug)]
pub(crate) struct Bucket {
    /// Tokens per second; positive and finite.
    rate: f64,
    /// Negative for a debt.
    balance: f64,
    updated: Duration,
    /// The tokens for which the next call waits at most.
    longest_wait: f64,
    /// Tokens that were charged before the work that they pay for.
    prepaid: f64,
    /// What has happened since the last call of `take_demand`.
    period: Period,
}

#[derive(Debug, Default)]
struct Period {
    length: Duration,
    in_debt: Duration,
    charged: f64,
}

impl Bucket {
    pub(crate) fn new(rate: f64, now: Duration) -> Self {
        Self {
            rate,
            balance: 0.0,
            updated: now,
            longest_wait: f64::INFINITY,
            prepaid: 0.0,
            period: Period::default(),
        }
    }

    pub(crate) fn rate(&self) -> f64 {
        self.rate
    }

    /// Changes the rate, also for the debt that remains.
    pub(crate) fn set_rate(&mut self, rate: f64, now: Duration) {
        self.refill(now);
        self.rate = rate;
    }

    /// Bounds the wait of the call that has become the next to proceed. A call with a `size` of 0 waits for the present
    /// debt, but not for any that is added later.
    pub(crate) fn begin_wait(&mut self, size: f64, now: Duration) {
        self.refill(now);
        self.longest_wait = if size > 0.0 { SLOWDOWN_MAX * size } else { -self.balance };
    }

    /// Returns how long the next call must wait.
    pub(crate) fn delay(&mut self, now: Duration) -> Duration {
        self.refill(now);
        self.time_for(self.longest_wait.min(-self.balance))
    }

    pub(crate) fn charge(&mut self, cost: f64, now: Duration) {
        let covered = cost.min(self.prepaid);
        self.prepaid -= covered;
        self.take(cost - covered, now);
    }

    /// Charges now for work that [`Bucket::charge`] will report later, such as a queued change.
    pub(crate) fn prepay(&mut self, cost: f64, now: Duration) {
        self.prepaid += cost;
        self.take(cost, now);
    }

    /// Returns the part of a charge that a call has not used.
    pub(crate) fn refund(&mut self, unused: f64, now: Duration) {
        self.period.charged -= unused;
        self.balance += unused;
        self.refill(now);
    }

    /// Returns the rate used since the last call, or infinity if the limit has mostly been in the way.
    pub(crate) fn take_demand(&mut self, now: Duration) -> f64 {
        self.refill(now);
        let period = std::mem::take(&mut self.period);
        let used = period.charged.max(0.0) / period.length.max(BURST).as_secs_f64();
        // Neither test suffices alone. At a low rate, a whole period may be spent in debt without a new charge. At a
        // high rate, debts are repaid long before a caller wakes up, so only the use shows the limit.
        if 2 * period.in_debt > period.length || used >= USED_UP * self.rate { f64::INFINITY } else { used }
    }

    fn take(&mut self, cost: f64, now: Duration) {
        self.refill(now);
        self.period.charged += cost;
        // The debt is capped at `DEBT_MAX`, or at this call's cost if that is more: large calls would otherwise evade a
        // small limit. A debt that is already above the cap stays.
        let lowest = self.balance.min(-cost.max(self.rate * DEBT_MAX.as_secs_f64()));
        self.balance = (self.balance - cost).max(lowest);
    }

    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.updated);
        self.updated += elapsed;
        self.period.length += elapsed;
        self.period.in_debt += elapsed.min(self.time_for(-self.balance));
        let earned = self.rate * elapsed.as_secs_f64();
        self.longest_wait -= earned;
        self.balance = (self.balance + earned).min(self.rate * BURST.as_secs_f64());
    }

    fn time_for(&self, tokens: f64) -> Duration {
        if tokens <= 0.0 {
            return Duration::ZERO;
        }
        Duration::try_from_secs_f64(tokens / self.rate).unwrap_or(Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MIB: f64 = 1_048_576.0;

    #[test]
    fn greedy_caller_gets_the_rate_whatever_its_calls_cost() {
        // From a modem to 100 Gbit/s. Each sleep lasts a millisecond too long.
        for (rate, cost) in [(1000.0, MIB), (250e3, 4096.0), (12.5e9, MIB), (3.0, 1.0)] {
            let mut bucket = Bucket::new(rate, Duration::ZERO);
            let mut now = Duration::ZERO;
            for _ in 0..10_000 {
                bucket.begin_wait(cost, now);
                let delay = bucket.delay(now);
                if !delay.is_zero() {
                    now += delay + Duration::from_millis(1);
                }
                bucket.charge(cost, now);
            }
            let achieved = 10_000.0 * cost / now.as_secs_f64();
            assert!((0.99..1.01).contains(&(achieved / rate)), "{achieved} for {rate}");
            assert!(bucket.take_demand(now).is_infinite());
        }
    }

    #[test]
    fn idle_time_saves_only_a_burst() {
        let mut bucket = Bucket::new(1000.0, Duration::ZERO);
        bucket.charge(1100.0, 3600 * SECOND);
        assert_eq!(bucket.delay(3600 * SECOND), SECOND);
    }

    #[test]
    fn higher_rate_shortens_the_wait_at_once() {
        let mut bucket = Bucket::new(1.0, Duration::ZERO);
        bucket.charge(MIB, Duration::ZERO);
        assert!(bucket.delay(Duration::ZERO) > 1_000_000 * SECOND);
        bucket.set_rate(8.0 * MIB, Duration::ZERO);
        assert_eq!(bucket.delay(Duration::ZERO), SECOND / 8);
    }

    #[test]
    fn work_that_cannot_wait_leaves_a_bounded_debt() {
        let mut bucket = Bucket::new(MIB, Duration::ZERO);
        for _ in 0..10_000 {
            bucket.charge(MIB, Duration::ZERO);
        }
        assert_eq!(bucket.delay(Duration::ZERO), DEBT_MAX);
    }

    #[test]
    fn work_that_cannot_wait_starves_no_call() {
        // A call with a size gets a tenth of the rate, and one without waits for the longest debt.
        for (size, expected_s) in [(20.0, 10), (0.0, 30)] {
            let mut bucket = Bucket::new(20.0, Duration::ZERO);
            for _ in 0..1000 {
                bucket.charge(1.0, Duration::ZERO);
            }
            bucket.begin_wait(size, Duration::ZERO);
            let waited_s = (0..100).find(|second| {
                bucket.charge(40.0, *second * SECOND);
                bucket.delay(*second * SECOND).is_zero()
            });
            assert_eq!(waited_s, Some(expected_s));
        }
    }

    #[test]
    fn prepaid_and_refunded_tokens_count_once() {
        let mut bucket = Bucket::new(1.0, Duration::ZERO);
        bucket.prepay(3.0, Duration::ZERO);
        bucket.charge(5.0, Duration::ZERO);
        bucket.refund(1.0, Duration::ZERO);
        assert_eq!(bucket.delay(Duration::ZERO), 4 * SECOND);
        assert_eq!(bucket.take_demand(8 * SECOND).to_string(), "0.5");
    }
}
