//! Estimates when repair will end, from how fast its backlog has shrunk. That accounts for chunks that need several steps,
//! and for those that fall short of their goal meanwhile.

use std::collections::VecDeque;
use std::time::Duration;

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Long enough to span several rounds of transfers on busy disks, and short enough to follow a change of load.
const HISTORY: Duration = Duration::from_secs(300);
/// A shorter decline may be only the first burst of reports.
const DECLINE_MIN: Duration = Duration::from_secs(3);

/// The recent sizes of the backlog, each with its time.
#[derive(Debug, Default)]
pub(crate) struct Forecast {
    samples: VecDeque<(Duration, u64)>,
}

impl Forecast {
    /// Records the number of chunks that wait for a copy or a shard.
    pub(crate) fn record(&mut self, now: Duration, backlog: u64) {
        if backlog == 0 {
            return self.samples.clear();
        }
        if self.samples.back().is_some_and(|(last, _)| now < *last + SAMPLE_EVERY) {
            return;
        }
        self.samples.retain(|(at, _)| now < *at + HISTORY);
        self.samples.push_back((now, backlog));
    }

    /// Returns the time until the backlog is gone, or `None` if there is none or it does not shrink.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let &(now, backlog) = self.samples.back()?;
        // Before its peak, the leader was still finding the chunks of a lost server.
        // `max_by_key` returns the last maximum, so `rev` selects the earliest of equal peaks.
        let &(peak_at, peak) = self.samples.iter().rev().max_by_key(|(_, backlog)| *backlog)?;
        let elapsed = now - peak_at;
        if peak == backlog || elapsed < DECLINE_MIN {
            return None;
        }
        Some(elapsed.mul_f64(backlog as f64 / (peak - backlog) as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds_left(backlogs: impl IntoIterator<Item = u64>) -> Option<u64> {
        let mut forecast = Forecast::default();
        for (second, backlog) in (0..).zip(backlogs) {
            forecast.record(Duration::from_secs(second), backlog);
        }
        assert!(forecast.samples.len() <= 300);
        forecast.time_left().map(|left| left.as_secs_f64().round() as u64)
    }

    #[test]
    fn estimate_follows_the_decline_since_the_peak() {
        assert_eq!(seconds_left([100, 500, 1000, 990, 980, 970, 960]), Some(96));
        let fast_then_slow = (0..1000)
            .map(|second| 900_000 - 100 * second)
            .chain((0..400).map(|second| 800_000 - 10 * second));
        assert_eq!(seconds_left(fast_then_slow), Some(79_601));
    }

    #[test]
    fn no_estimate_without_progress() {
        for backlogs in
            [&[][..], &[9, 1], &[9; 20], &[9, 8, 7, 6, 5, 20], &[9, 8, 7, 6, 5, 0], &[90, 50, 10, 5, 0, 4]]
        {
            assert_eq!(seconds_left(backlogs.iter().copied()), None, "{backlogs:?}");
        }
    }
}
