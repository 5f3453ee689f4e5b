//! Whether a thread polls for the kernel's next request before it sleeps (RFC 0025). Pure.
//!
//! Waking a thread on an idle processor costs more than an answer from memory. Polling saves that while requests follow each other
//! closely, and is tried ever more seldom while they do not.

use std::time::Duration;

/// At least one in so many answers is followed by a poll.
const PAUSE_MAX: u32 = 64;

/// What polling has brought lately.
#[derive(Debug, Default)]
pub(super) struct Polling {
    limit: Duration,
    /// Answers without a poll after the next one that is in vain.
    pause: u32,
    /// What is left of the pause at hand.
    left: u32,
}

impl Polling {
    /// A poll lasts for `limit` at most.
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, ..Self::default() }
    }

    /// A request is answered. Returns for how long to poll, if at all.
    pub(super) fn begin(&mut self) -> Option<Duration> {
        let is_due = self.left == 0 && !self.limit.is_zero();
        self.left = self.left.saturating_sub(1);
        is_due.then_some(self.limit)
    }

    /// A poll has found a request in time, or not.
    pub(super) fn end(&mut self, found: bool) {
        if found {
            self.pause = self.pause.saturating_sub(1);
        } else {
            self.left = self.pause;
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
    fn polling_all_but_ends_while_it_finds_nothing_and_comes_back() {
        let mut polling = Polling::new(Duration::from_micros(30));
        assert_eq!(polls_in_1000(&mut polling, true), 1000);
        assert!(polls_in_1000(&mut polling, false) < 25);
        assert!(polls_in_1000(&mut polling, true) > 930);
        assert_eq!(polls_in_1000(&mut Polling::new(Duration::ZERO), true), 0);
    }
}
