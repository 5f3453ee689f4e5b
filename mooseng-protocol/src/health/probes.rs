//! A series of latency probes of one disk, link or log: when the next is due, and how long they typically take. Pure.

use std::time::Duration;

/// The pause between probes while their results agree.
const PAUSE: Duration = Duration::from_secs(3);
/// The pause after a surprising result, so that a change is confirmed soon.
const PAUSE_AFTER_CHANGE: Duration = Duration::from_millis(250);
/// After a probe that transfers data, the pause grows by this multiple of the probe's time, at most by `REST_MAX`.
const REST_FACTOR: u32 = 10;
const REST_MAX: Duration = Duration::from_secs(17);
/// A smaller difference between two results is noise.
const NOISE: Duration = Duration::from_millis(10);
/// The typical time is the median of this many results.
const RESULTS: usize = 7;

/// The latest probes of one subject. It counts as fast until most of them say otherwise.
#[derive(Clone, Debug, Default)]
pub struct ProbeSeries {
    /// The times of the latest probes, newest first. They start as zeros.
    results: [Duration; RESULTS],
    due: Duration,
}

impl ProbeSeries {
    /// Whether the next probe should begin.
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// Records a probe that has ended at `now`.
    pub fn record(&mut self, now: Duration, took: Duration) {
        self.results.rotate_right(1);
        self.results[0] = took;
        let typical = self.typical();
        // The result is surprising if it differs from the typical time by more than a factor of two, and by more than
        // noise.
        let is_change = took.abs_diff(typical) > took.min(typical).max(NOISE);
        self.due = now + if is_change { PAUSE_AFTER_CHANGE } else { PAUSE };
    }

    /// Like [`Self::record`], for a probe that takes bandwidth. The usual pause would leave a slow link little for data.
    #[doc(hidden)]
    pub fn record_transfer(&mut self, now: Duration, took: Duration) {
        self.record(now, took);
        // The lower of the two times counts, so that one slow result does not delay the probe that would confirm it.
        self.due += (took.min(self.typical()) * REST_FACTOR).min(REST_MAX);
    }

    /// Returns the typical time in milliseconds. It is at least 1, because 0 means unknown in messages.
    #[must_use]
    pub fn typical_ms(&self) -> u32 {
        u32::try_from(self.typical().as_millis()).unwrap_or(u32::MAX).max(1)
    }

    fn typical(&self) -> Duration {
        let mut sorted = self.results;
        sorted.sort_unstable();
        sorted[RESULTS / 2]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_link_is_probed_rarely_and_its_recovery_is_confirmed_soon() {
        let mut series = ProbeSeries::default();
        let mut pause_s = |ms| {
            series.record_transfer(Duration::ZERO, Duration::from_millis(ms));
            series.due.as_secs()
        };
        assert_eq!([2000; 5].map(&mut pause_s), [0, 0, 0, 20, 20]);
        assert_eq!([2; 4].map(&mut pause_s), [0, 0, 0, 3]);
    }

    #[test]
    fn change_is_probed_quickly_and_counts_once_confirmed() {
        let mut series = ProbeSeries::default();
        let mut probe = |ms| {
            series.record(Duration::ZERO, Duration::from_millis(ms));
            (series.typical_ms(), series.is_due(PAUSE_AFTER_CHANGE))
        };
        assert_eq!([500; 4].map(&mut probe), [(1, true), (1, true), (1, true), (500, false)]);
        assert_eq!([2; 4].map(&mut probe), [(500, true), (500, true), (500, true), (2, false)]);
    }
}
