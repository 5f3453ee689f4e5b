//! The scrub status of a chunkserver.

use std::time::Duration;

use mooseng_protocol::pb;
use serde::Serialize;

/// The status of the least recently scrubbed disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Scrub {
    /// The scrub period; 0 if scrubbing is disabled.
    pub(crate) period_s: u64,
    /// When the last pass ended or, if none has, when the first began; 0 if none has begun.
    pub(crate) since_unix_s: u64,
    /// Whether every disk has completed a pass.
    pub(crate) complete: bool,
}

impl From<pb::ScrubStatus> for Scrub {
    fn from(it: pb::ScrubStatus) -> Self {
        Self { period_s: it.period_s, since_unix_s: it.since_unix_s, complete: it.complete }
    }
}

impl Scrub {
    /// Returns the time since `since_unix_s`, or `None` if no pass has begun.
    pub(crate) fn age(&self, now_unix_s: u64) -> Option<Duration> {
        (self.since_unix_s > 0).then(|| Duration::from_secs(now_unix_s.saturating_sub(self.since_unix_s)))
    }

    /// Whether more than two periods have passed.
    pub(crate) fn is_overdue(&self, now_unix_s: u64) -> bool {
        let limit = Duration::from_secs(self.period_s.saturating_mul(2));
        self.period_s > 0 && self.age(now_unix_s).is_some_and(|age| age > limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_is_overdue_after_two_periods() {
        let scrub = |period_s, since_unix_s| Scrub { period_s, since_unix_s, complete: true };
        assert!(!scrub(100, 1000).is_overdue(1200) && scrub(100, 1000).is_overdue(1201));
        assert!(!scrub(0, 1000).is_overdue(9999), "scrubbing is disabled");
        assert!(!scrub(100, 0).is_overdue(9999), "none has begun");
        assert!(!scrub(100, 9999).is_overdue(1000), "the server's clock is ahead");
    }
}
