//! Measures a disk with a synced write. Unlike the clients' requests, it is the same on every disk, and goes on while
//! the disk is avoided. It pauses while the disk is idle, so that the disk can spin down.
//!
//! The write is small until a call takes long. Only a large one shows a disk that has lost its bandwidth. The result is
//! the probe's *delay*: its time, less what a healthy hard disk would have needed for the work that was done meanwhile.
//! A busy disk thus has no delay.

use std::io;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::health::ProbeSeries;
use parking_lot::MutexGuard;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ChunkDisk, INCOMING};

/// The file that probes overwrite. It is among the staging files, so each start removes it.
const PROBE_FILE: &str = "probe";
const SMALL_PROBE_BYTES: usize = 4 << 10;
const LARGE_PROBE_BYTES: usize = 1 << 20;
/// A probe that has been delayed for this long counts at once, because it may never end.
const OVERDUE: Duration = Duration::from_secs(2);
/// Probes go on for this long after the last request. That is enough for a verdict.
const IDLE_AFTER: Duration = Duration::from_secs(20);
/// The most work that is carried over to later probes. A long sync is counted only when it ends.
const BACKLOG_MAX: Duration = Duration::from_secs(5);
/// Other work is subtracted from a probe's time as its *excuse*. On a disk that the leader has found slow, the excuse
/// is at most this, so that fast reads cannot clear a disk that writes slowly.
const SLOW_EXCUSE_MAX: Duration = Duration::from_secs(1);

/// The probes of one disk.
#[derive(Debug, Default)]
pub(crate) struct Latency {
    series: ProbeSeries,
    unfinished: Option<Probe>,
    /// The delay of the unfinished probe so far.
    delay: Duration,
    /// Whether the leader has found the disk slow.
    pub(crate) is_slow: bool,
    /// The number of requests so far, and when it last rose; `None` before the first round.
    last_use: Option<(u64, Duration)>,
    is_idle: bool,
    last_tick: WorkSample,
    /// The work for which a healthy hard disk might still be busy at the time of `last_tick`.
    backlog: Duration,
}

/// A time, and the disk's [work](super::Meter::work) until then.
#[derive(Clone, Copy, Debug, Default)]
struct WorkSample {
    time: Duration,
    work: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    due: WorkSample,
    /// The backlog at that time.
    backlog: Duration,
}

impl Latency {
    /// Advances the time, given the number of the disk's requests so far. A probe begins when it is due, even if the
    /// disk's queue has no room for it.
    fn tick(&mut self, now: WorkSample, requests: u64) {
        let work = self.backlog + now.work.saturating_sub(self.last_tick.work);
        let elapsed = now.time.saturating_sub(self.last_tick.time);
        self.backlog = work.saturating_sub(elapsed).min(BACKLOG_MAX);
        self.last_tick = now;

        // If the number of requests has changed, the time of the last use becomes now.
        self.last_use.take_if(|(known, _)| *known != requests);
        let (_, used_at) = *self.last_use.get_or_insert((requests, now.time));
        self.is_idle = now.time >= used_at + IDLE_AFTER && !self.is_slow && self.unfinished.is_none();
        if self.series.is_due(now.time) && !self.is_idle {
            let probe = *self.unfinished.get_or_insert(Probe { due: now, backlog: self.backlog });
            self.delay = self.delay_of(probe, now);
        }
    }

    fn delay_of(&self, probe: Probe, now: WorkSample) -> Duration {
        let mut excuse = probe.backlog + now.work.saturating_sub(probe.due.work);
        if self.is_slow {
            excuse = excuse.min(SLOW_EXCUSE_MAX);
        }
        now.time.saturating_sub(probe.due.time).saturating_sub(excuse)
    }

    fn end(&mut self, now: WorkSample) {
        let Some(probe) = self.unfinished.take() else { return };
        let delay = self.delay_of(probe, now);
        if self.is_slow {
            self.series.record_transfer(now.time, delay);
        } else {
            self.series.record(now.time, delay);
        }
        self.delay = Duration::ZERO;
    }

    /// Returns the typical delay of a probe, in milliseconds; 0 while the disk is idle.
    pub(crate) fn probe_ms(&self) -> u32 {
        if self.is_idle {
            return 0;
        }
        let overdue = if self.delay >= OVERDUE { self.delay.as_millis() } else { 0 };
        self.series.typical_ms().max(u32::try_from(overdue).unwrap_or(u32::MAX))
    }
}

/// Returns bytes that a file system can neither compress nor skip as unchanged.
pub(super) fn incompressible_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        bytes.extend(xxh3_64_with_seed(&bytes.len().to_le_bytes(), seed).to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

impl ChunkDisk {
    /// Locks the disk's probes. The lock is never held during I/O.
    pub(crate) fn latency(&self) -> MutexGuard<'_, Latency> {
        self.latency.lock()
    }

    /// Whether the disk is in service, and the leader has found it slow.
    pub(crate) fn is_slow(&self) -> bool {
        self.latency().is_slow && !self.failed()
    }

    /// Advances the disk's probes and rates, given the number of its requests so far. Call every second.
    pub(crate) fn tick(&self, now: Duration, requests: u64) {
        self.latency().tick(self.moment(now), requests);
        self.sample_rates(now);
    }

    fn moment(&self, time: Duration) -> WorkSample {
        WorkSample { time, work: self.meter().work() }
    }

    /// Completes the probe that has begun, if any. Blocks while the disk hangs.
    pub(crate) fn probe_latency(&self, now: impl FnOnce() -> Duration) {
        let Some(probe) = self.latency().unfinished else { return };
        let is_suspect = self.is_slow() || self.meter().is_strained();
        let length = if is_suspect { LARGE_PROBE_BYTES } else { SMALL_PROBE_BYTES };
        let bytes = incompressible_bytes(length, probe.due.time.as_micros() as u64);
        // `is_transient` takes the disk out of service for any error other than a lack of space or descriptors.
        if !self.failed()
            && let Err(error) = self.meter().follow_up(|| self.write_probe(&bytes))
            && self.is_transient(&error)
        {
            tracing::debug!(disk = %self.root.display(), %error, "failed to write a probe; retrying");
        }
        self.latency().end(self.moment(now()));
    }

    fn write_probe(&self, bytes: &[u8]) -> io::Result<()> {
        let path = self.root.join(INCOMING).join(PROBE_FILE);
        let file = match self.disk.open(&path, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.disk.open(&path, OpenMode::CreateNew)?
            }
            opened => opened?,
        };
        file.write_all_at(bytes, 0)?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unused(second: u64) -> WorkSample {
        WorkSample { time: Duration::from_secs(second), work: Duration::ZERO }
    }

    /// Returns what a disk reports after three minutes in which each probe takes `probe_ms`, and in each second it
    /// does work of `work_ms`.
    fn reported_ms(probe_ms: u64, work_ms: u64, is_slow: bool) -> u32 {
        let at = |ms| WorkSample {
            time: Duration::from_millis(ms),
            work: Duration::from_millis(ms * work_ms / 1000),
        };
        let mut latency = Latency { is_slow, ..Latency::default() };
        for ms in (0..180_000).step_by(100) {
            if latency.unfinished.is_some_and(|probe| probe.due.time == at(ms.max(probe_ms) - probe_ms).time)
            {
                latency.end(at(ms));
            }
            if ms % 1000 == 0 {
                latency.tick(at(ms), ms);
            }
        }
        latency.probe_ms()
    }

    #[test]
    fn saturated_disk_has_no_delay_however_long_its_queue_is() {
        assert_eq!([300, 30_000].map(|probe_ms| reported_ms(probe_ms, 1000, false)), [1, 1]);
    }

    #[test]
    fn disk_that_does_little_work_is_delayed() {
        assert_eq!(reported_ms(2000, 50, false), 1900);
    }

    #[test]
    fn load_does_not_clear_a_slow_disk_but_a_busy_one_recovers() {
        assert_eq!(reported_ms(2000, 8000, true), 1000);
        assert_eq!(reported_ms(600, 8000, true), 1);
    }

    #[test]
    fn unfinished_probe_counts_until_it_ends() {
        let mut latency = Latency::default();
        let reported = [0, 1, 2, 60].map(|second| {
            latency.tick(unused(second), 0);
            latency.probe_ms()
        });
        latency.end(unused(61));
        assert_eq!((reported, latency.probe_ms()), ([1, 1, 2000, 60_000], 1));
    }

    #[test]
    fn only_a_used_or_slow_disk_is_probed() {
        let mut latency = Latency::default();
        let mut probes = |seconds: std::ops::Range<u64>, requests, is_slow| {
            latency.is_slow = is_slow;
            let probe = |second: &u64| {
                latency.tick(unused(*second), requests);
                let has_begun = latency.unfinished.is_some();
                latency.end(unused(*second));
                has_begun
            };
            (seconds.filter(probe).count(), latency.probe_ms())
        };
        assert_eq!([probes(0..100, 0, false), probes(100..200, 0, false)], [(7, 0), (0, 0)]);
        assert_eq!([probes(200..300, 1, false), probes(300..330, 1, true)], [(7, 0), (10, 1)]);
    }
}
