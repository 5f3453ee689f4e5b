//! Measures how long a master has lacked committed entries. A count of entries would say nothing without the load.

use std::collections::VecDeque;
use std::time::Duration;

/// The shortest interval between two samples.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// The number of samples kept. A longer lag is reported as the age of the oldest.
const SAMPLES_MAX: usize = 600;

/// The leader's commit index over time.
#[derive(Debug, Default)]
pub(crate) struct CommitHistory(VecDeque<(Duration, u64)>);

impl CommitHistory {
    /// Records the commit index, if it has risen and a sample is due.
    pub(crate) fn sample(&mut self, now: Duration, commit: u64) {
        if self.0.back().is_none_or(|(at, index)| commit > *index && now >= *at + SAMPLE_EVERY) {
            self.0.push_back((now, commit));
            if self.0.len() > SAMPLES_MAX {
                self.0.pop_front();
            }
        }
    }

    /// Returns a lower bound on the time since the entry after `matched` was committed.
    pub(crate) fn lag(&self, now: Duration, matched: u64) -> Duration {
        let first = self.0.iter().find(|(_, index)| *index > matched);
        first.map_or(Duration::ZERO, |(at, _)| now.saturating_sub(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_first_missing_entry() {
        let mut history = CommitHistory::default();
        let at = Duration::from_secs;
        for (second, commit) in [(0, 5), (1, 5), (20, 9), (30, 9)] {
            history.sample(at(second), commit);
        }
        assert_eq!([4, 5, 9].map(|matched| history.lag(at(30), matched).as_secs()), [30, 10, 0]);
        for second in 100..2000 {
            history.sample(at(second), second);
        }
        assert_eq!(history.lag(at(2000), 0), at(SAMPLES_MAX as u64));
    }
}
