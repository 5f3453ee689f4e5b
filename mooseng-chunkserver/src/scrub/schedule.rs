//! Schedules scrubbing: a pass reads all copies of a disk in order, within a set period. Uses no disks, threads or
//! clocks; the caller asks for the next action and reports its result.
//!
//! Pacing is by copies, not bytes: the remaining time is divided among the remaining copies. A pass therefore stays on
//! schedule as copies come and go, and a server that was down for days catches up, limited by [`SPEEDUP_MAX`].
//! The copies are always read at that highest speed, and the time that this saves is spent in long rests, in which the
//! disk can spin down. A pass that an administrator has started is paced by bytes instead.

use std::collections::VecDeque;
use std::time::Duration;

use mooseng_types::ReplicaId;

use crate::time::Now;

/// Maximum speed-up of a late pass.
const SPEEDUP_MAX: u32 = 4;
/// A rest lasts at least the period divided by this: 18 hours of 30 days, after 6 hours of reading.
const RESTS_MAX: u32 = 40;
/// Maximum delay from a busy disk that is made up by shortening later pauses.
const MISSED_MAX: Duration = Duration::from_secs(2);
/// Interval between checkpoints.
const SAVE_EVERY: Duration = Duration::from_secs(3600);

/// The scrub state that survives a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Progress {
    /// When the current or last pass began; 0 for never.
    pub(crate) started_unix_s: u64,
    /// Whether a pass is in progress.
    pub(crate) in_progress: bool,
    /// Whether an administrator has paused scrubbing.
    pub(crate) paused: bool,
    /// The last copy that was read.
    pub(crate) position: Option<ReplicaId>,
    /// Copies read in this pass.
    pub(crate) done: u64,
    /// Copies remaining as of the last listing.
    pub(crate) remaining: u64,
    /// When a pass was last finished; 0 for never.
    pub(crate) last_complete_unix_s: u64,
    /// Copies found damaged, in all passes.
    pub(crate) damaged_found: u64,
}

impl Progress {
    /// Returns the progress of the pass in thousandths; 0 if none is in progress.
    pub(crate) fn permille(&self) -> u32 {
        let all = self.done.saturating_add(self.remaining);
        let done = if self.in_progress { self.done.saturating_mul(1000).checked_div(all) } else { None };
        done.and_then(|done| u32::try_from(done).ok()).unwrap_or(0)
    }
}

/// The next scrub action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScrubStep {
    /// Do nothing, and ask again in a second.
    Wait,
    /// List the copies after this one.
    List(Option<ReplicaId>),
    /// Read this copy.
    Read(ReplicaId),
}

/// The scrub schedule of one disk.
#[derive(Debug)]
pub(crate) struct ScrubSchedule {
    /// The duration of a pass; `None` if scrubbing is disabled.
    period: Option<Duration>,
    progress: Progress,
    /// The copies that come next.
    batch: VecDeque<ReplicaId>,
    /// The earliest time to read the next copy.
    next_read_at: Duration,
    /// The time that reading ahead of the schedule has saved for the next rest.
    ahead: Duration,
    /// The last checkpoint with its time; `None` if the next is due at once.
    saved: Option<(Duration, Progress)>,
    /// The read rate of a pass that an administrator has started, with 0 for unlimited. `None` spreads the pass over
    /// the period.
    bytes_per_s: Option<u64>,
}

impl ScrubSchedule {
    /// Creates a schedule that resumes from `progress`.
    pub(crate) fn new(period: Option<Duration>, progress: Progress) -> Self {
        let period = period.filter(|period| !period.is_zero());
        Self {
            period,
            progress,
            batch: VecDeque::new(),
            next_read_at: Duration::ZERO,
            ahead: Duration::ZERO,
            saved: None,
            bytes_per_s: None,
        }
    }

    /// Creates a schedule with the same period for another disk's `progress`.
    pub(crate) fn with_progress(&self, progress: Progress) -> Self {
        Self::new(self.period, progress)
    }

    /// Returns the current progress.
    pub(crate) fn progress(&self) -> Progress {
        self.progress
    }

    /// Returns the duration of a pass, or `None` if scrubbing is disabled.
    pub(crate) fn period(&self) -> Option<Duration> {
        self.period
    }

    /// Whether scrubbing is disabled.
    pub(crate) fn is_disabled(&self) -> bool {
        self.period.is_none()
    }

    /// Returns the next action.
    pub(crate) fn next(&mut self, now: Now) -> ScrubStep {
        let Some(period) = self.period else { return ScrubStep::Wait };
        if self.progress.paused {
            return ScrubStep::Wait;
        }
        // If the wall clock was set back, count the pass from now.
        self.progress.started_unix_s = self.progress.started_unix_s.min(now.unix_s);
        let since = now.unix_s - self.progress.started_unix_s;
        if !self.progress.in_progress {
            if self.progress.started_unix_s != 0 && since < period.as_secs() {
                return ScrubStep::Wait;
            }
            self.start(now, None);
        }
        if now.mono < self.next_read_at {
            return ScrubStep::Wait;
        }
        match self.batch.front() {
            Some(replica) => ScrubStep::Read(*replica),
            None => ScrubStep::List(self.progress.position),
        }
    }

    /// Starts a pass, replacing any in progress. Without a rate, it is spread over the period.
    pub(crate) fn start(&mut self, now: Now, bytes_per_s: Option<u64>) {
        self.bytes_per_s = bytes_per_s;
        let Progress { last_complete_unix_s, damaged_found, .. } = self.progress;
        self.progress = Progress {
            started_unix_s: now.unix_s,
            in_progress: true,
            last_complete_unix_s,
            damaged_found,
            ..Progress::default()
        };
        self.batch.clear();
        self.next_read_at = Duration::ZERO;
        self.ahead = Duration::ZERO;
        self.saved = None;
    }

    /// Pauses scrubbing until [`Self::resume`].
    pub(crate) fn pause(&mut self) {
        self.progress.paused = true;
        self.saved = None;
    }

    /// Resumes scrubbing.
    pub(crate) fn resume(&mut self) {
        self.progress.paused = false;
        self.saved = None;
    }

    /// Supplies the next copies and the number remaining, including them. An empty list ends the pass.
    pub(crate) fn listed(&mut self, now: Now, next: Vec<ReplicaId>, remaining: u64) {
        self.progress.remaining = remaining;
        self.batch = next.into();
        if self.batch.is_empty() && self.progress.in_progress {
            self.progress.in_progress = false;
            self.progress.remaining = 0;
            self.progress.last_complete_unix_s = now.unix_s;
            self.saved = None;
        }
    }

    /// Records that a copy was read or is unavailable.
    pub(crate) fn read(&mut self, now: Now, replica: ReplicaId, damaged: bool) {
        // The pass may have been restarted meanwhile.
        if self.batch.front() != Some(&replica) {
            return;
        }
        self.batch.pop_front();
        let progress = &mut self.progress;
        progress.position = Some(replica);
        progress.done += 1;
        progress.remaining = progress.remaining.saturating_sub(1);
        if damaged {
            progress.damaged_found += 1;
            self.saved = None;
        }
        // The next listing shows whether this was the last copy.
        if progress.remaining > 0 && self.bytes_per_s.is_none() {
            let pause = self.next_pause(now);
            self.delay(now, pause);
        }
    }

    /// Records that a piece of a copy was read.
    pub(crate) fn piece_read(&mut self, now: Now, bytes: u64) {
        // A rate of 0 means unlimited: the division fails, and there is no pause.
        if let Some(nanos) =
            self.bytes_per_s.and_then(|rate| bytes.saturating_mul(1_000_000_000).checked_div(rate))
        {
            self.delay(now, Duration::from_nanos(nanos));
        }
    }

    fn delay(&mut self, now: Now, pause: Duration) {
        self.next_read_at = self.next_read_at.max(now.mono.saturating_sub(MISSED_MAX)) + pause;
    }

    /// Returns the pause before the next copy: the shortest one, or a rest.
    fn next_pause(&mut self, now: Now) -> Duration {
        let Progress { started_unix_s, done, remaining, .. } = self.progress;
        // A tenth of the period is slack for interruptions.
        let period = self.period.unwrap_or_default() * 9 / 10;
        let divided = |time: Duration, by: u64| time / u32::try_from(by.max(1)).unwrap_or(u32::MAX);
        let evenly = divided(period, done + remaining);
        let time_left = period.saturating_sub(Duration::from_secs(now.unix_s.saturating_sub(started_unix_s)));
        let shortest = evenly / SPEEDUP_MAX;
        // This copy gets an equal share of the time left, but at most twice `evenly`, in case the clock was wrong.
        // It pauses only for `shortest`, and saves the remainder for the next rest.
        let share = divided(time_left.saturating_sub(self.ahead), remaining).clamp(shortest, evenly * 2);
        self.ahead += share.saturating_sub(shortest);
        let is_rest_due = self.ahead >= self.period.unwrap_or_default() / RESTS_MAX;
        shortest + if is_rest_due { std::mem::take(&mut self.ahead) } else { Duration::ZERO }
    }

    /// Returns the progress for the caller to write if a checkpoint is due. `stopping` forces one.
    pub(crate) fn save_due(&mut self, now: Duration, stopping: bool) -> Option<Progress> {
        let due = self.saved.is_none_or(|(at, saved)| saved != self.progress && now >= at + SAVE_EVERY);
        // No file is needed before the first pass or pause.
        let needs_file = self.progress.started_unix_s != 0 || self.progress.paused;
        if !needs_file || !(due || stopping) {
            return None;
        }
        self.saved = Some((now, self.progress));
        Some(self.progress)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mooseng_types::ChunkId;
    use proptest::prelude::*;

    use super::*;

    const DAY: u64 = 86_400;
    const START: u64 = 1_790_000_000;

    fn replica(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    fn now(s: u64) -> Now {
        Now { mono: Duration::from_secs(s), unix_s: START + s }
    }

    /// Runs the schedule once a second until `until`. Returns which copy was read when.
    fn run(
        scrub: &mut ScrubSchedule,
        copies: &BTreeSet<ReplicaId>,
        from: u64,
        until: u64,
    ) -> Vec<(u64, ReplicaId)> {
        let mut read = Vec::new();
        for s in from..until {
            loop {
                match scrub.next(now(s)) {
                    ScrubStep::Wait => break,
                    ScrubStep::List(after) => {
                        let later = || copies.iter().copied().filter(|replica| Some(*replica) > after);
                        scrub.listed(now(s), later().take(10).collect(), later().count() as u64);
                    }
                    ScrubStep::Read(replica) => {
                        read.push((s, replica));
                        scrub.piece_read(now(s), 1000);
                        scrub.read(now(s), replica, false);
                    }
                }
            }
        }
        read
    }

    #[test]
    fn pass_reads_each_copy_once_per_period() {
        let copies: BTreeSet<_> = (0..95).map(replica).collect();
        let mut scrub = ScrubSchedule::new(Some(Duration::from_secs(DAY)), Progress::default());
        let read = run(&mut scrub, &copies, 0, DAY);
        assert_eq!(
            read.iter().map(|(_, replica)| *replica).collect::<Vec<_>>(),
            Vec::from_iter(copies.clone())
        );
        assert!((DAY * 8 / 10..DAY).contains(&read[94].0), "spread over the time: {}", read[94].0);
        let progress = scrub.progress();
        assert!(!progress.in_progress && progress.last_complete_unix_s > START);
        assert_eq!((progress.permille(), progress.done), (0, 95));
        assert_eq!(run(&mut scrub, &copies, DAY, DAY + 1), [(DAY, replica(0))], "the next one");
    }

    #[test]
    fn default_pass_spares_a_large_disk_and_keeps_pace_with_many_copies() {
        let period = crate::Config::default().scrub_period().unwrap();
        assert!(
            20 * 365 * DAY / period.as_secs() < 550 / 2,
            "TB a year; half of the rating is left for clients"
        );
        let mut scrub = ScrubSchedule::new(Some(period), Progress::default());
        scrub.start(now(0), None);
        scrub.listed(now(0), (0..10_000).map(replica).collect(), 100_000_000);
        let read = run(&mut scrub, &BTreeSet::new(), 0, 101).len() as u64;
        assert!(read * period.as_secs() / 100 > 100_000_000, "{read} in 100 s");
    }

    #[test]
    fn disk_is_left_alone_for_most_of_a_pass() {
        let copies: BTreeSet<_> = (0..3000).map(replica).collect();
        let mut scrub = ScrubSchedule::new(Some(Duration::from_secs(30 * DAY)), Progress::default());
        let is_used = |hour: &u64| {
            let has_read = !run(&mut scrub, &copies, hour * 3600, (hour + 1) * 3600).is_empty();
            has_read | scrub.save_due(now((hour + 1) * 3600).mono, false).is_some()
        };
        let hours = (0..30 * 24).filter(is_used).count();
        assert!(hours < 30 * 24 / 3 && scrub.progress().done == 3000, "{hours} hours");
    }

    #[test]
    fn pass_resumes_after_restart_with_bounded_speedup() {
        let copies: BTreeSet<_> = (0..100).map(replica).collect();
        let period = Some(Duration::from_secs(DAY));
        let mut scrub = ScrubSchedule::new(period, Progress::default());
        run(&mut scrub, &copies, 0, DAY / 2);
        let saved = scrub.progress();
        assert!((500..600).contains(&saved.permille()), "{saved:?}");
        let mut scrub = ScrubSchedule::new(period, saved);
        let read = run(&mut scrub, &copies, 3 * DAY, 3 * DAY + DAY / 2);
        let rest = usize::try_from(100 - saved.done).unwrap();
        assert!(
            read[..rest].iter().map(|(_, replica)| *replica).eq((saved.done..100).map(replica)),
            "no copy twice"
        );
        assert_eq!(read[rest].1, replica(0), "the next pass is overdue");
        let took = read[rest - 1].0 - read[0].0;
        assert!((DAY / 12..DAY / 8).contains(&took), "four times as fast as usual: {took}");
    }

    #[test]
    fn scrub_honours_disable_pause_and_restart() {
        let copies: BTreeSet<_> = (0..10).map(replica).collect();
        let mut off = ScrubSchedule::new(Some(Duration::ZERO), Progress::default());
        assert!(run(&mut off, &copies, 0, 10).is_empty());
        assert_eq!(off.save_due(Duration::ZERO, true), None);
        let mut scrub = ScrubSchedule::new(Some(Duration::from_secs(1000)), Progress::default());
        assert_eq!(run(&mut scrub, &copies, 0, 1), [(0, replica(0))]);
        scrub.pause();
        assert!(scrub.save_due(Duration::ZERO, false).is_some_and(|saved| saved.paused));
        assert!(run(&mut scrub, &copies, 1, 5000).is_empty());
        scrub.resume();
        assert_eq!(run(&mut scrub, &copies, 5000, 5001)[0], (5000, replica(1)));
        scrub.start(now(5001), None);
        assert_eq!(run(&mut scrub, &copies, 5001, 5002)[0], (5001, replica(0)));
    }

    #[test]
    fn started_pass_runs_at_its_rate_and_the_next_over_the_period() {
        let copies: BTreeSet<_> = (0..100).map(replica).collect();
        for (rate, end) in [(0, 10), (10_000, 18), (1000, 107)] {
            let mut scrub = ScrubSchedule::new(Some(Duration::from_secs(DAY)), Progress::default());
            scrub.start(now(10), Some(rate));
            assert_eq!(run(&mut scrub, &copies, 10, 200).last(), Some(&(end, replica(99))));
            assert_eq!(run(&mut scrub, &copies, DAY + 10, DAY + 200).len(), 1);
        }
    }

    #[test]
    fn checkpoint_is_hourly_or_immediate_on_damage() {
        let mut scrub = ScrubSchedule::new(Some(Duration::from_secs(DAY)), Progress::default());
        assert_eq!(scrub.next(now(0)), ScrubStep::List(None));
        scrub.listed(now(0), vec![replica(1), replica(2)], 2);
        assert!(scrub.save_due(now(0).mono, false).is_some(), "it began");
        scrub.read(now(1), replica(1), false);
        assert_eq!(scrub.save_due(now(1).mono, false), None);
        assert_eq!(scrub.save_due(now(3600).mono, false).unwrap().position, Some(replica(1)));
        scrub.read(now(3601), replica(2), true);
        assert_eq!(scrub.save_due(now(3601).mono, false).unwrap().damaged_found, 1);
        assert!(scrub.save_due(now(3602).mono, true).is_some());
    }

    proptest! {
        #[test]
        fn clock_jumps_keep_order_and_rate_limit(
            jumps in prop::collection::vec((0u64..10 * DAY, 1u64..600), 1..20),
        ) {
            let copies: BTreeSet<_> = (0..1000).map(replica).collect();
            let mut scrub = ScrubSchedule::new(Some(Duration::from_secs(DAY)), Progress::default());
            let mut mono = 0;
            for (wall, seconds) in jumps {
                let mut read = 0;
                for s in 0..seconds {
                    let now = Now { mono: Duration::from_secs(mono + s), unix_s: START + wall + s };
                    loop {
                        match scrub.next(now) {
                            ScrubStep::Wait => break,
                            ScrubStep::List(after) => {
                                let later = || copies.iter().copied().filter(|replica| Some(*replica) > after);
                                scrub.listed(now, later().take(100).collect(), later().count() as u64);
                            }
                            ScrubStep::Read(replica) => {
                                prop_assert!(scrub.progress().position < Some(replica));
                                scrub.read(now, replica, false);
                                read += 1;
                            }
                        }
                    }
                }
                mono += seconds;
                // A pause is at least 86,400 s * 0.9 / 1000 / 4.
                prop_assert!(read <= 2 + seconds / 19, "{read} in {seconds} s");
            }
        }
    }
}
