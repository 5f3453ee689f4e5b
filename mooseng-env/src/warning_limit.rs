//! Limits the rate of a recurring warning.

use std::time::Duration;

/// Admits one warning per [`Self::INTERVAL`], and counts the others.
#[derive(Debug, Default)]
pub struct WarningLimit {
    next: Duration,
    suppressed: u64,
}

impl WarningLimit {
    /// The least time between two warnings, since one slow disk or server delays many requests.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// If a warning is due, returns how many were suppressed since the last one.
    pub fn admit(&mut self, now: Duration) -> Option<u64> {
        if now < self.next {
            self.suppressed += 1;
            return None;
        }
        self.next = now + Self::INTERVAL;
        Some(std::mem::take(&mut self.suppressed))
    }
}
