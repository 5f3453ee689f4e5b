//! Decides whether a disk, link or log is slow: far slower than its peers, for some time. A load that slows all of them
//! alike makes none slow.

use std::time::Duration;

/// An outlier takes more than this many times as long as its peers.
const FACTOR: u32 = 5;
/// A probe that takes this long hangs, whatever the peers do.
const HUNG_MS: u32 = 20_000;

/// The limits for one kind of subject.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// A shorter time is never slow.
    pub(super) floor_ms: u32,
    /// How long the evidence must last before the verdict changes. Peers show a common change within this time.
    pub(super) hold: Duration,
}

/// The limits for a synced write, whose time varies much even on a good disk.
pub(super) const SYNC: Limits = Limits { floor_ms: 100, hold: Duration::from_secs(8) };

/// The verdict on one subject.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Verdict {
    /// The duration that was last measured while it was an outlier, in ms; 0 unless it is slow.
    pub(super) slow_ms: u32,
    /// Since when the evidence has contradicted the verdict.
    contradicted: Option<Duration>,
}

impl Verdict {
    /// Updates the verdict from the subject's measured duration `ms`. `all` has the durations of the subject and its
    /// peers, sorted.
    pub(super) fn update(&mut self, now: Duration, limits: Limits, ms: u32, all: &[u32]) {
        // For an outlier, this is the upper median of the others.
        let usual = all.get(all.len().saturating_sub(1) / 2).unwrap_or(&ms);
        let is_outlier = ms > usual.saturating_mul(FACTOR).clamp(limits.floor_ms, HUNG_MS);
        // Evidence that agrees with the verdict refreshes it. Contrary evidence starts a timer, and must last `hold`.
        let agrees = is_outlier == (self.slow_ms > 0);
        if agrees || now >= *self.contradicted.get_or_insert(now) + limits.hold {
            *self = Self { slow_ms: if is_outlier { ms } else { 0 }, contradicted: None };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_outlier_is_slow() {
        let is_slow = |all: &[u32], seconds| {
            let mut verdict = Verdict::default();
            for at in 0..=seconds {
                verdict.update(Duration::from_secs(at), SYNC, all[all.len() - 1], all);
            }
            verdict.slow_ms > 0
        };
        assert!(is_slow(&[5, 300], 8) && is_slow(&[5, 5, 300, 300], 8) && is_slow(&[30_000], 8));
        assert!(!is_slow(&[5, 300], 7));
        for all in [&[1, 1, 90][..], &[400, 500, 1900], &[1, 300, 300], &[5000]] {
            assert!(!is_slow(all, 60), "{all:?}");
        }
    }
}
