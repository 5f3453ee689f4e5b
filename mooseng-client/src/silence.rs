//! Decides whether an unresponsive chunkserver is dead or only slow. Pure.
//!
//! A slow disk must not cost a copy, so a late reply proves nothing. The hello of a new connection, however, involves
//! no disk and no queue; a server that does not answer this probe either is silent. The timeouts are long enough that a
//! process paused for a second, as on a loaded machine, keeps its copies.

use std::time::Duration;

/// Time without a reply after which a server is probed.
pub(crate) const ASK_AFTER: Duration = Duration::from_millis(250);
/// The probe timeout.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_millis(1500);
/// The probe timeout for a recently silent server.
pub(crate) const ASK_AGAIN_TIMEOUT: Duration = Duration::from_millis(50);
/// For this long after it was found silent, a server must answer a probe before it gets requests. The masters take as
/// long to notice, and may assign it new chunks until then.
const REMEMBERED: Duration = Duration::from_secs(3);

/// The next step of a caller that waits for a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// Keep waiting: the server has responded, or a probe is in flight.
    Wait,
    /// Probe it on a new connection and report the result ([`Silence::asked`]).
    Ask,
    /// Give up: the server is silent.
    Silent,
}

/// The liveness state of one server.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// When it last responded.
    heard: Duration,
    /// When it was found silent, unless it has responded since.
    found: Option<Duration>,
    is_asked: bool,
}

impl Silence {
    /// Decides the next step for a request sent at `since` that has no reply yet.
    pub(crate) fn doubt(&mut self, since: Duration, now: Duration) -> Doubt {
        if self.found.is_some_and(|found| found >= since) {
            return Doubt::Silent;
        }
        if self.is_asked || now < self.heard.max(since) + ASK_AFTER {
            return Doubt::Wait;
        }
        self.is_asked = true;
        Doubt::Ask
    }

    /// Records the result of a probe.
    pub(crate) fn asked(&mut self, lives: bool, now: Duration) {
        self.is_asked = false;
        if lives { self.heard(now) } else { self.found_silent(now) }
    }

    /// Records that its predecessor in a chain found it silent.
    pub(crate) fn found_silent(&mut self, now: Duration) {
        self.found = Some(now);
    }

    /// Records a response.
    pub(crate) fn heard(&mut self, now: Duration) {
        (self.heard, self.found) = (now, None);
    }

    /// Whether it was recently found silent.
    pub(crate) fn is_recent(&self, now: Duration) -> bool {
        self.found.is_some_and(|found| now < found + REMEMBERED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn one_of_those_who_wait_asks_and_all_are_told() {
        let mut silence = Silence::default();
        assert_eq!(silence.doubt(ms(1000), ms(1100)), Doubt::Wait);
        assert_eq!(silence.doubt(ms(1000), ms(1250)), Doubt::Ask);
        assert_eq!(silence.doubt(ms(1000), ms(1250)), Doubt::Wait);
        silence.asked(true, ms(1300));
        assert_eq!(silence.doubt(ms(1000), ms(1500)), Doubt::Wait, "it lives and is slow");
        assert_eq!(silence.doubt(ms(1000), ms(1550)), Doubt::Ask);
        silence.asked(false, ms(3050));
        assert_eq!(silence.doubt(ms(1000), ms(3050)), Doubt::Silent);
        assert_eq!(silence.doubt(ms(1200), ms(3050)), Doubt::Silent);
        assert_eq!(silence.doubt(ms(3100), ms(3200)), Doubt::Wait, "what goes out later is another matter");
    }

    #[test]
    fn silence_is_remembered_for_a_while_or_until_the_server_says_something() {
        let mut silence = Silence::default();
        assert!(!silence.is_recent(ms(0)));
        silence.asked(false, ms(1000));
        assert!(silence.is_recent(ms(3999)) && !silence.is_recent(ms(4000)));
        silence.heard(ms(1500));
        assert!(!silence.is_recent(ms(1500)));
    }
}
