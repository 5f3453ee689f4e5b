//! Tracks whether clients have used a disk recently, and so may be about to wait for it again.

use std::time::Duration;

use mooseng_types::SessionId;

/// A client counts as active for this long after a job.
const ACTIVE_FOR: Duration = Duration::from_secs(5);

/// The two clients that were last active, each with the time of that.
#[derive(Debug, Default)]
pub(super) struct ClientActivity {
    latest: Option<(SessionId, Duration)>,
    previous: Option<(SessionId, Duration)>,
}

impl ClientActivity {
    pub(super) fn record(&mut self, now: Duration, session: SessionId) {
        if self.latest.is_some_and(|(latest, _)| latest != session) {
            self.previous = self.latest;
        }
        self.latest = Some((session, now));
    }

    pub(super) fn has_any(&self, now: Duration) -> bool {
        self.active(now).next().is_some()
    }

    pub(super) fn has_other_than(&self, now: Duration, session: SessionId) -> bool {
        self.active(now).any(|other| other != session)
    }

    fn active(&self, now: Duration) -> impl Iterator<Item = SessionId> {
        let known = self.latest.into_iter().chain(self.previous);
        known.filter(move |(_, at)| now < *at + ACTIVE_FOR).map(|(session, _)| session)
    }
}
