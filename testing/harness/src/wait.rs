//! Waits for other processes, with a time limit and an immediate exit on ctrl-c.
//!
//! Other processes offer nothing to block on, so this module polls every few milliseconds. It contains all polling in
//! this program.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const POLL: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(100);

static INTERRUPTED: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Makes SIGINT, SIGTERM and SIGHUP fail every wait, so that guards clean up.
pub(crate) fn catch_signals() -> Result<()> {
    let flag = Arc::clone(INTERRUPTED.get_or_init(Arc::default));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM, signal_hook::consts::SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&flag)).context("register a signal")?;
    }
    Ok(())
}

pub(crate) fn interrupted() -> bool {
    INTERRUPTED.get().is_some_and(|flag| flag.load(Ordering::Relaxed))
}

/// Fails after a signal; for loops that do not wait.
pub(crate) fn check_interrupt() -> Result<()> {
    if interrupted() { bail!("interrupted") } else { Ok(()) }
}

/// Polls `done` until it returns true. Fails after `limit` or on a signal.
pub(crate) fn until(limit: Duration, what: &str, mut done: impl FnMut() -> Result<bool>) -> Result<()> {
    let limit = crate::emulation::stretched(limit);
    let deadline = Instant::now() + limit;
    loop {
        let start = Instant::now();
        if done()? {
            return Ok(());
        }
        check_interrupt()?;
        // Only a check that began after the deadline proves a timeout; this thread may have been descheduled.
        if start >= deadline {
            bail!("timed out after {} s waiting for {what}", limit.as_secs());
        }
        // A check that runs a program is repeated less often, so that it leaves the CPU to the cluster.
        pause((3 * start.elapsed()).clamp(POLL, POLL_MAX));
    }
}

/// Polls during clean-up, ignoring signals. Returns whether `done` became true in time.
pub(crate) fn quietly(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !done() {
        if Instant::now() >= deadline {
            return false;
        }
        pause(POLL);
    }
    true
}

/// Sleeps for a fixed time, or until a signal.
pub(crate) fn sleep(time: Duration) -> Result<()> {
    let deadline = Instant::now() + time;
    while Instant::now() < deadline {
        check_interrupt()?;
        pause(POLL.min(deadline.saturating_duration_since(Instant::now())));
    }
    Ok(())
}

#[expect(
    clippy::disallowed_methods,
    reason = "other processes give nothing to block on; every caller has a limit"
)]
fn pause(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_on_success_or_timeout() {
        let mut polls = 0;
        until(Duration::from_secs(5), "the third answer", || {
            polls += 1;
            Ok(polls == 3)
        })
        .unwrap();
        let error = until(Duration::ZERO, "nothing", || Ok(false)).unwrap_err();
        assert!(error.to_string().contains("nothing"), "{error}");
    }
}
