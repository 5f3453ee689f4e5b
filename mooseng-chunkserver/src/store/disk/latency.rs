//! Measures a disk with a small synced write. Unlike the clients' requests, it is the same on every disk, and goes on
//! while the disk is idle or avoided.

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
}

impl Latency {
    /// Advances the time. A probe begins when it is due, even if the disk's queue has no room for it.
    pub(crate) fn tick(&mut self, now: Duration) {
        if self.series.is_due(now) {
            self.waited = now.saturating_sub(*self.began.get_or_insert(now));
        }
    }

    fn end(&mut self, now: Duration) {
        if let Some(began) = self.began.take() {
            self.series.record(now, now.saturating_sub(began));
            self.waited = Duration::ZERO;
        }
    }

    /// Returns how long a probe takes, in milliseconds.
    pub(crate) fn probe_ms(&self) -> u32 {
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
            latency.tick(Duration::from_secs(second));
            latency.probe_ms()
        });
        latency.end(Duration::from_secs(61));
        assert_eq!((reported, latency.probe_ms()), ([1, 1, 2000, 60_000], 1));
    }
}
