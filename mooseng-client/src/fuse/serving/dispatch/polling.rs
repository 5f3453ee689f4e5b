//! Decides whether a thread polls for the kernel's next request before it sleeps (docs/design/leases.md). Pure.
//!
//! Waking a thread on an idle processor costs more than a reply from memory. Polling saves that while requests follow
//! each other closely, and backs off while they do not.

use std::time::Duration;

/// At least one in this many replies is followed by a poll.
const PAUSE_MAX: u32 = 64;

/// The polling backoff state.
#[derive(Debug, Default)]
pub(crate) struct Polling {
    /// The longest time of one poll; zero turns polling off.
    limit: Duration,
    /// How many replies will get no poll if the next poll finds no request.
    pause: u32,
    /// Replies left in the current pause.
    remaining: u32,
}

impl Polling {
    /// Creates a policy whose polls last at most `limit`.
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Returns how long to poll after a reply, if at all.
    pub(crate) fn begin(&mut self) -> Option<Duration> {
        let is_due = self.remaining == 0 && !self.limit.is_zero();
        self.remaining = self.remaining.saturating_sub(1);
        is_due.then_some(self.limit)
    }

    /// Records whether a poll found a request in time.
    pub(crate) fn end(&mut self, found: bool) {
        if found {
            self.pause = self.pause.saturating_sub(1);
        } else {
            self.remaining = self.pause;
            self.pause = (2 * self.pause + 1).min(PAUSE_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polls_in_1000(polling: &mut Polling, found: bool) -> usize {
        (0..1000).filter_map(|_| polling.begin().map(|_| polling.end(found))).count()
    }

    #[test]
    fn polling_backs_off_and_recovers() {
        let mut polling = Polling::new(Duration::from_micros(30));
        assert_eq!(polls_in_1000(&mut polling, true), 1000);
        assert!(polls_in_1000(&mut polling, false) < 25);
        assert!(polls_in_1000(&mut polling, true) > 930);
        assert_eq!(polls_in_1000(&mut Polling::new(Duration::ZERO), true), 0);
    }
}
