//! A clock that a test stops, to show on a machine of any speed that something happens without a timeout.

use std::time::{Duration, Instant};

use mooseng_types::TimeNs;
use parking_lot::{Mutex, MutexGuard};

use crate::{Clock, SystemClock};

/// A clock that has stood still for this long restarts by itself, so that the test fails instead of hanging.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);

/// The system's clock, except that its monotonic time can be stopped and advanced.
#[derive(Debug, Default)]
pub struct StoppableClock {
    system: SystemClock,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    now: Duration,
    /// The system's time when `now` was updated.
    updated_at: Duration,
    stopped_since: Option<Instant>,
}

impl StoppableClock {
    /// Runs `action` while time stands still.
    ///
    /// # Panics
    ///
    /// If the action did not end until time passed again.
    #[track_caller]
    pub fn while_stopped<T>(&self, action: impl FnOnce() -> T) -> T {
        self.state().stopped_since = Some(Instant::now());
        let result = action();
        let stayed_stopped = self.state().stopped_since.take().is_some();
        assert!(stayed_stopped, "the action waited for a timeout");
        result
    }

    /// Moves the time forward.
    pub fn advance(&self, step: Duration) {
        let mut state = self.state();
        state.now += step;
        // A stopped clock stays stopped, and `STANDSTILL_MAX` counts anew.
        state.stopped_since = state.stopped_since.map(|_| Instant::now());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let system_now = self.system.monotonic();
        let passed = system_now.saturating_sub(state.updated_at);
        state.updated_at = system_now;
        match state.stopped_since {
            None => state.now += passed,
            Some(since) if since.elapsed() >= STANDSTILL_MAX => state.stopped_since = None,
            Some(_) => {}
        }
        state
    }
}

impl Clock for StoppableClock {
    fn monotonic(&self) -> Duration {
        self.state().now
    }

    fn wall(&self) -> TimeNs {
        self.system.wall()
    }

    fn sleep(&self, duration: Duration) {
        self.system.sleep(duration);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_clock_moves_only_when_advanced() {
        let clock = StoppableClock::default();
        let step = Duration::from_millis(1);
        let passed = || {
            let before = clock.monotonic();
            clock.sleep(step);
            clock.advance(step);
            clock.monotonic().saturating_sub(before)
        };
        assert_eq!(clock.while_stopped(passed), step);
        assert!(passed() >= 2 * step);
    }
}
