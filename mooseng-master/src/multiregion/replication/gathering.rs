//! Lets the peers of a shared directory's member share one *cut*, the snapshot from which it sends them its changes.
//! Each cut recalls the write leases, so fewer cuts interrupt the writers less.

use std::time::Duration;

/// A cut waits for prompted peers for a round trip plus this time.
const WAIT_MARGIN: Duration = Duration::from_millis(50);
/// The longest wait. It bounds the delay that a dead peer causes.
const WAIT_MAX: Duration = Duration::from_millis(350);

/// What to do about the subscribers that ask for a cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gather {
    /// Prompt the others to ask too.
    Prompt,
    /// Wait for them.
    Wait,
    /// Cut.
    Cut,
}

/// The wait before one cut. Reset it once no subscriber asks.
#[derive(Debug, Default)]
pub struct Gathering {
    /// The end of the wait; `None` before the first poll.
    until: Option<Duration>,
}

impl Gathering {
    /// Returns the next step. `is_worthwhile` returns whether there are write leases, and other peers that could use
    /// the cut.
    pub fn poll(&mut self, now: Duration, rtt: Duration, is_worthwhile: impl FnOnce() -> bool) -> Gather {
        if self.until.is_some_and(|until| until <= now) || !is_worthwhile() {
            // Later polls cut too, until the caller resets this.
            self.until = Some(now);
            return Gather::Cut;
        }
        if self.until.is_some() {
            return Gather::Wait;
        }
        self.until = Some(now + (rtt + WAIT_MARGIN).min(WAIT_MAX));
        Gather::Prompt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_waits_once_and_briefly() {
        let mut gathering = Gathering::default();
        let rtt = Duration::from_secs(9);
        let steps = [0, 100, 350, 400].map(|ms| gathering.poll(Duration::from_millis(ms), rtt, || true));
        assert_eq!(steps, [Gather::Prompt, Gather::Wait, Gather::Cut, Gather::Cut]);
        let mut gathering = Gathering::default();
        let steps = [true, false, true].map(|is_missing| gathering.poll(Duration::ZERO, rtt, || is_missing));
        assert_eq!(steps, [Gather::Prompt, Gather::Cut, Gather::Cut]);
    }
}
