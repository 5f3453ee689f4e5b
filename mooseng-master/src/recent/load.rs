//! The operations per second of each client.

use std::collections::BTreeMap;
use std::time::Duration;

/// A rate covers the running window and the one before it.
const WINDOW: Duration = Duration::from_secs(2);

type Counts = BTreeMap<[u8; 16], usize>;

/// The counts of the clients that were active in the last two windows.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// When the running window began.
    began: Duration,
    running: Counts,
    previous: Counts,
}

impl Load {
    pub(crate) fn count(&mut self, client: [u8; 16], operations: usize, now: Duration) {
        let elapsed = now.saturating_sub(self.began);
        if elapsed >= 2 * WINDOW {
            *self = Self { began: now, ..Self::default() };
        } else if elapsed >= WINDOW {
            self.previous = std::mem::take(&mut self.running);
            self.began += WINDOW;
        }
        *self.running.entry(client).or_default() += operations;
    }

    /// Returns the rate of about the last window.
    pub(crate) fn per_second(&self, client: &[u8; 16], now: Duration) -> f64 {
        let of = |counts: &Counts| {
            f64::from(counts.get(client).map_or(0, |count| u32::try_from(*count).unwrap_or(u32::MAX)))
        };
        // Times are in windows since `began`, so the previous window ends at 0 and the running one at 1. A count has
        // full weight until its window ends, and fades to nothing over the next one.
        let elapsed = now.saturating_sub(self.began).div_duration_f64(WINDOW);
        let overlap = |ends_at: f64| (ends_at + 1.0 - elapsed).clamp(0.0, 1.0);
        (of(&self.previous) * overlap(0.0) + of(&self.running) * overlap(1.0)) / WINDOW.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_follow_each_client_and_fall_to_zero() {
        let mut load = Load::default();
        let busy = [1; 16];
        let quiet = [2; 16];
        let at = Duration::from_millis;
        for step in 1000..1730 {
            load.count(busy, 5, at(10 * step));
        }
        let rate = |load: &Load, client, ms| load.per_second(&client, at(ms)).round();
        assert_eq!([rate(&load, busy, 17_300), rate(&load, quiet, 17_300)], [500.0, 0.0]);
        assert_eq!([rate(&load, busy, 20_000)], [0.0]);
        load.count(quiet, 8, at(30_000));
        assert_eq!([rate(&load, busy, 30_500), rate(&load, quiet, 30_500)], [0.0, 4.0]);
        assert!(load.previous.is_empty() && load.running.len() == 1);
    }
}
