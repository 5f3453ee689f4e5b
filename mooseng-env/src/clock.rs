//! Clocks: a monotonic one for timeouts and leases, and a wall clock for timestamps.

use std::fmt::Debug;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mooseng_types::TimeNs;

/// A source of time.
pub trait Clock: Send + Sync + Debug + 'static {
    /// Time since some fixed moment; never goes back. Stops while the machine is suspended.
    fn monotonic(&self) -> Duration;

    /// Monotonic time that includes suspension, for leases that other nodes time. It has a different origin.
    fn unsuspended(&self) -> Duration {
        self.monotonic()
    }

    /// The wall clock; may jump either way.
    fn wall(&self) -> TimeNs;

    /// Sleeps. Use only for retry backoff, never to poll for an event that can be waited for.
    fn sleep(&self, duration: Duration);
}

/// The machine's clocks.
#[derive(Debug, Clone)]
pub struct SystemClock {
    start: Instant,
}

impl Default for SystemClock {
    fn default() -> Self {
        Self { start: Instant::now() }
    }
}

impl Clock for SystemClock {
    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }

    fn unsuspended(&self) -> Duration {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec);
        let nanos = u32::try_from(now.tv_nsec);
        Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0))
    }

    fn wall(&self) -> TimeNs {
        match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => TimeNs::from_timespec(
                i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
                since.subsec_nanos(),
            ),
            Err(before) => {
                let before = before.duration();
                TimeNs::from_raw(-i64::try_from(before.as_nanos()).unwrap_or(i64::MAX))
            }
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the only permitted call site")]
    fn sleep(&self, duration: Duration) {
        crate::waits::begin();
        std::thread::sleep(duration);
    }
}
