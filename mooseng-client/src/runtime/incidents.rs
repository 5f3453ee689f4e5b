//! Counts write-back failures that no program could be notified of, for `mooseng health`.

use std::time::Duration;

use parking_lot::Mutex;

/// How long the count is reported after the last failure.
const REPORTED_FOR: Duration = Duration::from_hours(1);

/// The number of recent failures, and until when it is reported.
#[derive(Debug, Default)]
pub(crate) struct Incidents(Mutex<(u64, Duration)>);

impl Incidents {
    /// Counts a failure.
    pub(crate) fn add(&self, now: Duration) {
        let mut state = self.0.lock();
        let recent = if now < state.1 { state.0 } else { 0 };
        *state = (recent + 1, now + REPORTED_FOR);
    }

    /// The failures to report.
    pub(crate) fn recent(&self, now: Duration) -> u64 {
        let (count, until) = *self.0.lock();
        if now < until { count } else { 0 }
    }
}
