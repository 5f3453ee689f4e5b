//! Logs a warning, with the likely cause, when a group stays without a leader. Clients only see their requests wait.

use std::time::Duration;

use crate::raft::Node;

/// The delay before the warning. It exceeds the duration of an election, even with one or two split votes.
const WARN_AFTER: Duration = Duration::from_secs(2);

/// Since when no leader is known, and whether that was logged.
#[derive(Debug, Default)]
pub(super) struct Leaderless {
    since: Option<Duration>,
    logged: bool,
}

impl Leaderless {
    /// Logs when a long time without a leader begins or ends.
    pub(super) fn check(&mut self, node: &Node, has_leader: bool, now: Duration) {
        match self.update(now, has_leader) {
            None => {}
            Some(Event::Begun) => tracing::warn!(
                role = node.role().name(),
                term = node.term(),
                "the masters have no leader: more than half of them must run and reach each other"
            ),
            Some(Event::Ended { after }) => {
                tracing::info!(after_ms = after.as_millis(), "the masters have a leader again");
            }
        }
    }

    /// Records whether there is a leader. Returns the event to log, if any.
    fn update(&mut self, now: Duration, has_leader: bool) -> Option<Event> {
        if has_leader {
            let ended = std::mem::take(self);
            return if ended.logged { Some(Event::Ended { after: now - ended.since? }) } else { None };
        }
        let since = *self.since.get_or_insert(now);
        let lasts = now.saturating_sub(since) >= WARN_AFTER;
        if !lasts || self.logged {
            return None;
        }
        self.logged = true;
        Some(Event::Begun)
    }
}

#[derive(PartialEq, Eq, Debug)]
enum Event {
    Begun,
    Ended { after: Duration },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_leaderlessness_is_logged_once() {
        let seconds = Duration::from_secs;
        let mut group = Leaderless::default();
        assert_eq!(group.update(seconds(1), false), None);
        assert_eq!(group.update(seconds(2), true), None, "an election");
        assert_eq!(group.update(seconds(5), false), None);
        assert_eq!(group.update(seconds(7), false), Some(Event::Begun));
        assert_eq!(group.update(seconds(8), false), None);
        assert_eq!(group.update(seconds(9), true), Some(Event::Ended { after: seconds(4) }));
        assert_eq!(group.update(seconds(10), true), None);
    }
}
