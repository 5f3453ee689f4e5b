//! Counts write-back failures that no program could be notified of, for `mooseng health`.

use std::sync::Mutex;
use std::time::Duration;

use crate::lock;

/// How long the count is reported after the last failure.
const REPORTED_FOR: Duration = Duration::from_hours(1);

/// The number of recent failures, and until when it is reported.
#[derive(Debug, Default)]
pub(crate) struct Incidents(Mutex<(u64, Duration)>);

impl Incidents {
    /// Counts a failure.
    pub(crate) fn add(&self, now: Duration) {
        let mut state = lock(&self.0);
        let recent = if now < state.1 { state.0 } else { 0 };
        *state = (recent + 1, now + REPORTED_FOR);
    }

    /// The failures to report.
    pub(crate) fn recent(&self, now: Duration) -> u64 {
        let (count, until) = *lock(&self.0);
        if now < until { count } else { 0 }
    }
}
