//! Waits that end at a deadline, or when the benchmark is interrupted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const POLL: Duration = Duration::from_millis(250);

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Turns signals into errors of the waits, so that the masters are stopped on the way out.
pub(crate) fn catch_signals() -> Result<()> {
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPTED))?;
    }
    Ok(())
}

/// Ends all waits and retries, as a signal does.
pub(crate) fn interrupt() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

pub(crate) fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Returns the time until `at`, or zero.
pub(crate) fn left(at: Instant) -> Duration {
    at.saturating_duration_since(Instant::now())
}

/// Sleeps for at most `time`.
pub(crate) fn pause(time: Duration) {
    std::thread::park_timeout(time);
}

/// Polls `is_done`. Returns how long after `start` it was first true, or `None` once `limit` has passed since `start`.
pub(crate) fn until(
    start: Instant,
    limit: Duration,
    mut is_done: impl FnMut() -> Result<bool>,
) -> Result<Option<Duration>> {
    loop {
        ensure!(!is_interrupted(), "interrupted");
        if is_done()? {
            return Ok(Some(start.elapsed()));
        }
        if start.elapsed() >= limit {
            return Ok(None);
        }
        pause(POLL.min(start.elapsed() / 20 + Duration::from_millis(2)));
    }
}
