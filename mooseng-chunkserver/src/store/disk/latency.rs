//! Measures a disk with a small synced write. Unlike the clients' requests, it is the same on every disk, and goes on
//! while the disk is avoided. It pauses while the disk is idle, so that the disk can spin down.

use std::io;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::health::ProbeSeries;
use parking_lot::MutexGuard;

use super::{ChunkDisk, INCOMING};

/// The file that probes overwrite. It is among the staging files, so each start removes it.
const PROBE_FILE: &str = "probe";
/// A probe that has not ended after this long counts at once, because it may never end.
const OVERDUE: Duration = Duration::from_secs(2);
/// Probes go on for this long after the last request. That is enough for a verdict.
const IDLE_AFTER: Duration = Duration::from_secs(20);

/// The probes of one disk.
#[derive(Debug, Default)]
pub(crate) struct Latency {
    series: ProbeSeries,
    /// When the unfinished probe became due.
    began: Option<Duration>,
    /// How long it has been waiting.
    waited: Duration,
    /// Whether the leader has found the disk slow.
    pub(crate) is_slow: bool,
    /// The number of requests so far, and when it last rose; `None` before the first round.
    last_use: Option<(u64, Duration)>,
    is_idle: bool,
}

impl Latency {
    /// Advances the time, given the number of the disk's requests so far. A probe begins when it is due, even if the
    /// disk's queue has no room for it.
    pub(crate) fn tick(&mut self, now: Duration, requests: u64) {
        self.last_use.take_if(|(known, _)| *known != requests);
        let (_, used_at) = *self.last_use.get_or_insert((requests, now));
        self.is_idle = now >= used_at + IDLE_AFTER && !self.is_slow && self.began.is_none();
        if self.series.is_due(now) && !self.is_idle {
            self.waited = now.saturating_sub(*self.began.get_or_insert(now));
        }
    }

    fn end(&mut self, now: Duration) {
        if let Some(began) = self.began.take() {
            self.series.record(now, now.saturating_sub(began));
            self.waited = Duration::ZERO;
        }
    }

    /// Returns how long a probe takes, in milliseconds; 0 while the disk is idle.
    pub(crate) fn probe_ms(&self) -> u32 {
        if self.is_idle {
            return 0;
        }
        let overdue = if self.waited >= OVERDUE { self.waited.as_millis() } else { 0 };
        self.series.typical_ms().max(u32::try_from(overdue).unwrap_or(u32::MAX))
    }
}

impl ChunkDisk {
    /// Locks the disk's probes. The lock is never held during I/O.
    pub(crate) fn latency(&self) -> MutexGuard<'_, Latency> {
        self.latency.lock()
    }

    /// Completes the probe that has begun, if any. Blocks while the disk hangs.
    pub(crate) fn probe_latency(&self, now: impl FnOnce() -> Duration) {
        if self.latency().began.is_none() {
            return;
        }
        if !self.failed()
            && let Err(error) = self.write_probe()
            && self.is_transient(&error)
        {
            tracing::debug!(disk = %self.root.display(), %error, "failed to write a probe; retrying");
        }
        self.latency().end(now());
    }

    fn write_probe(&self) -> io::Result<()> {
        let path = self.root.join(INCOMING).join(PROBE_FILE);
        let file = match self.disk.open(&path, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.disk.open(&path, OpenMode::CreateNew)?
            }
            opened => opened?,
        };
        // Some file systems skip a block of zeros.
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_probe_counts_until_it_ends() {
        let mut latency = Latency::default();
        let reported = [0, 1, 2, 60].map(|second| {
            latency.tick(Duration::from_secs(second), 0);
            latency.probe_ms()
        });
        latency.end(Duration::from_secs(61));
        assert_eq!((reported, latency.probe_ms()), ([1, 1, 2000, 60_000], 1));
    }

    #[test]
    fn only_a_used_or_slow_disk_is_probed() {
        let mut latency = Latency::default();
        let mut probes = |seconds: std::ops::Range<u64>, requests, is_slow| {
            latency.is_slow = is_slow;
            let probe = |second: &u64| {
                latency.tick(Duration::from_secs(*second), requests);
                let has_begun = latency.began.is_some();
                latency.end(Duration::from_secs(*second));
                has_begun
            };
            (seconds.filter(probe).count(), latency.probe_ms())
        };
        assert_eq!([probes(0..100, 0, false), probes(100..200, 0, false)], [(7, 0), (0, 0)]);
        assert_eq!([probes(200..300, 1, false), probes(300..330, 1, true)], [(7, 0), (10, 1)]);
    }
}
