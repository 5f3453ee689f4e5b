//! Detects a disk that hangs while its server still answers probes, so that writers need not wait for their timeouts.
//! Counts rounds of housekeeping instead of time: a pause of the whole process says nothing about a disk.

use std::collections::BTreeMap;
use std::time::Duration;

/// Rounds without a completed change after which a disk is stalled.
const PATIENCE: u32 = 6;
/// A round counts only if a job has been at the disk for this long. Otherwise the changes merely wait for their turn.
const LONG_JOB: Duration = Duration::from_millis(500);
/// A stalled disk *recovers* when it completes a change. Each recovery doubles the patience up to this, so that a very
/// slow disk still completes requests.
const PATIENCE_MAX: u32 = 64;
/// Rounds after a recovery until the patience is normal again.
const PROBATION: u32 = 600;

/// The changes that one disk has yet to complete, each with its waiting caller. The disk's queue bounds them.
pub(super) struct Watchdog<W> {
    waiting: BTreeMap<u64, W>,
    next: u64,
    stuck_rounds: u32,
    patience: u32,
    /// The rounds left until `patience` returns to `PATIENCE`.
    probation: u32,
}

impl<W> Default for Watchdog<W> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), next: 0, stuck_rounds: 0, patience: PATIENCE, probation: 0 }
    }
}

impl<W> std::fmt::Debug for Watchdog<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watchdog").field("stuck_rounds", &self.stuck_rounds).finish_non_exhaustive()
    }
}

impl<W> Watchdog<W> {
    /// Records a queued change, and returns its number.
    pub(super) fn begin(&mut self, waiter: W) -> u64 {
        self.next += 1;
        self.waiting.insert(self.next, waiter);
        self.next
    }

    /// Records a completed change. Returns its caller, unless `round` has already returned that to be failed.
    pub(super) fn end(&mut self, number: u64) -> Option<W> {
        if self.is_stalled() {
            self.patience = PATIENCE_MAX.min(2 * self.patience);
            self.probation = PROBATION;
        }
        self.stuck_rounds = 0;
        self.waiting.remove(&number)
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stuck_rounds >= self.patience
    }

    /// Counts a round, given the age of the disk's oldest running job. If the disk is stalled, returns all waiting
    /// callers, whose requests must fail.
    pub(super) fn round(&mut self, oldest_job: Duration) -> Vec<W> {
        self.probation = self.probation.saturating_sub(1);
        if self.probation == 0 {
            self.patience = PATIENCE;
        }
        if !self.waiting.is_empty() && oldest_job >= LONG_JOB {
            self.stuck_rounds += 1;
        }
        if self.is_stalled() { std::mem::take(&mut self.waiting).into_values().collect() } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(watchdog: &mut Watchdog<char>, count: u32) -> String {
        (0..count).flat_map(|_| watchdog.round(LONG_JOB)).collect()
    }

    #[test]
    fn change_behind_many_short_reads_is_not_turned_away() {
        let mut watchdog = Watchdog::default();
        watchdog.begin('a');
        for _ in 0..100 {
            assert!(watchdog.round(Duration::from_millis(60)).is_empty());
        }
        assert_eq!(rounds(&mut watchdog, PATIENCE), "a");
    }

    #[test]
    fn only_a_disk_without_progress_is_stalled() {
        let mut watchdog = Watchdog::default();
        assert_eq!(rounds(&mut watchdog, 100), "");
        let [first, second] = ['a', 'b'].map(|waiter| watchdog.begin(waiter));
        assert_eq!(rounds(&mut watchdog, PATIENCE - 1), "");
        assert_eq!(watchdog.end(second), Some('b'));
        assert_eq!(rounds(&mut watchdog, PATIENCE - 1), "");
        assert_eq!(rounds(&mut watchdog, 100), "a");
        assert!(watchdog.is_stalled());

        assert_eq!((watchdog.end(first), watchdog.is_stalled()), (None, false));
        watchdog.begin('c');
        assert_eq!(rounds(&mut watchdog, 2 * PATIENCE - 1), "", "it may only be slow");
        assert_eq!(rounds(&mut watchdog, 1), "c");
    }
}
