//! Decides whether an unresponsive chunkserver is dead or only slow. Pure.
//!
//! A slow disk must not cost a copy, so a late reply proves nothing. The hello of a new connection, however, involves
//! no disk and no queue; a server that does not answer this probe either is silent. The timeouts are long enough that a
//! process paused for a second, as on a loaded machine, keeps its copies.

use std::time::Duration;

use super::Timers;
use super::failed_servers::ServerFailure;

/// For this long after it was found silent, a server must answer a probe before it gets requests. The masters take as
/// long to notice, and may assign it new chunks until then.
const REMEMBERED: Duration = Duration::from_secs(3);
/// For this long after this client has failed to reach a server, it asks other servers to forward its writes there.
const UNREACHABLE_FOR: Duration = Duration::from_secs(60);

/// The next step of a caller that waits for a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeStep {
    /// Keep waiting: the server has responded, or a probe is in flight.
    Wait,
    /// Probe it on a new connection and report the result ([`Liveness::probed`]).
    Probe,
    /// Give up: the server is silent.
    Silent,
}

/// The liveness state of one server.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// When it last responded.
    responded: Duration,
    /// Set when it is found silent, until it responds.
    silence: Option<ServerFailure>,
    is_probing: bool,
    /// The last failure of the path from this client. Other servers may still reach the server.
    broken_path: Option<ServerFailure>,
}

impl Liveness {
    /// Decides the next step for a request sent at `since` that has no reply yet.
    pub(crate) fn next_step(&mut self, since: Duration, now: Duration, timers: Timers) -> ProbeStep {
        if self.silence.is_some_and(|silence| silence.happened_since(since)) {
            return ProbeStep::Silent;
        }
        if self.is_probing || now < self.responded.max(since) + timers.probe_after() {
            return ProbeStep::Wait;
        }
        self.is_probing = true;
        ProbeStep::Probe
    }

    /// Records the result of a probe.
    pub(crate) fn probed(&mut self, is_alive: bool, now: Duration) {
        self.is_probing = false;
        if is_alive { self.responded(now) } else { self.found_silent(now) }
    }

    /// Records that a request has found it silent.
    pub(crate) fn found_silent(&mut self, now: Duration) {
        self.silence = Some(ServerFailure::new(now, REMEMBERED));
    }

    /// Records that a probe before a request has failed. While this client's own path to the server is broken, every
    /// probe fails although other servers may reach it. The silence is then not renewed, or the server would stay out
    /// of chains for good.
    pub(crate) fn still_silent(&mut self, now: Duration) {
        if !self.is_unreachable(now) {
            self.found_silent(now);
        }
    }

    /// Records that a request did not get from this client to the server.
    pub(crate) fn path_failed(&mut self, now: Duration) {
        self.broken_path = Some(ServerFailure::new(now, UNREACHABLE_FOR));
    }

    /// Whether it should not be the first of a chain.
    pub(crate) fn is_unreachable(&self, now: Duration) -> bool {
        self.broken_path.is_some_and(|failure| failure.is_remembered(now))
    }

    /// Whether it has responded after `time`.
    pub(crate) fn has_responded_since(&self, time: Duration) -> bool {
        self.responded > time
    }

    /// Records a response.
    pub(crate) fn responded(&mut self, now: Duration) {
        self.responded = now;
        self.silence = None;
    }

    /// Whether it was recently found silent.
    pub(crate) fn was_recently_silent(&self, now: Duration) -> bool {
        self.silence.is_some_and(|silence| silence.is_remembered(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn one_waiter_probes_for_all() {
        let mut liveness = Liveness::default();
        assert_eq!(liveness.next_step(ms(1000), ms(1100), Timers::default()), ProbeStep::Wait);
        assert_eq!(liveness.next_step(ms(1000), ms(1250), Timers::default()), ProbeStep::Probe);
        assert_eq!(liveness.next_step(ms(1000), ms(1250), Timers::default()), ProbeStep::Wait);
        liveness.probed(true, ms(1300));
        assert_eq!(
            liveness.next_step(ms(1000), ms(1500), Timers::default()),
            ProbeStep::Wait,
            "the server is alive but slow"
        );
        assert_eq!(liveness.next_step(ms(1000), ms(1550), Timers::default()), ProbeStep::Probe);
        liveness.probed(false, ms(3050));
        assert_eq!(liveness.next_step(ms(1000), ms(3050), Timers::default()), ProbeStep::Silent);
        assert_eq!(liveness.next_step(ms(1200), ms(3050), Timers::default()), ProbeStep::Silent);
        assert_eq!(
            liveness.next_step(ms(3100), ms(3200), Timers::default()),
            ProbeStep::Wait,
            "later requests are judged separately"
        );
    }

    #[test]
    fn server_behind_a_broken_path_returns_to_chains() {
        let mut liveness = Liveness::default();
        liveness.found_silent(ms(1000));
        liveness.still_silent(ms(3000));
        assert!(liveness.was_recently_silent(ms(5000)), "a dead server stays out");
        liveness.path_failed(ms(3000));
        liveness.still_silent(ms(5000));
        assert!(!liveness.was_recently_silent(ms(6000)) && liveness.is_unreachable(ms(6000)));
        assert!(!liveness.is_unreachable(ms(3000) + UNREACHABLE_FOR));
    }

    #[test]
    fn silence_ends_on_timeout_or_response() {
        let mut liveness = Liveness::default();
        assert!(!liveness.was_recently_silent(ms(0)));
        liveness.probed(false, ms(1000));
        assert!(liveness.was_recently_silent(ms(3999)) && !liveness.was_recently_silent(ms(4000)));
        liveness.responded(ms(1500));
        assert!(!liveness.was_recently_silent(ms(1500)));
    }
}
