//! Repeats a write until the disk has space for it.

use std::io;
use std::time::Duration;

const RETRY_EVERY: Duration = Duration::from_millis(250);

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Calls `write` until it succeeds or fails for another reason. Each attempt must write all of its bytes again, because
/// a repeated sync can succeed although the failed one has lost the data.
pub(crate) fn wait_for_space<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut is_logged = false;
    loop {
        match write() {
            Err(error) if is_full(&error) => {
                if !is_logged {
                    is_logged = true;
                    tracing::error!(%error, "the log waits for space; free some on the disk of the data directory");
                }
                mooseng_env::restart::pause_before_retry(RETRY_EVERY);
            }
            done => return done,
        }
    }
}
