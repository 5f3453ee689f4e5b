//! Distinguishes a slow link of this client from a slow server. Pure.
//!
//! On a link that the client's own data fills, every packet waits in a queue, and many are lost. A request, a handshake
//! or a probe may then make no progress for seconds, although its server is healthy. The transfers that are moving show
//! how slow the link is: while one has taken a long time, the others get an *allowance* of similar length on top of
//! their timeouts. The allowance runs out by itself, and a fast link has none.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::ServerId;

/// A moving transfer earns this many times its duration, so that it may pause for as long as it has run.
const FACTOR: u32 = 3;
/// A request on a new connection takes this many round trips.
const ROUND_TRIPS: u32 = 4;
/// The longest allowance. At 2 Mbit/s, a client's usual pieces in flight take less.
const ALLOWANCE_MAX: Duration = Duration::from_secs(120);
/// The longest allowance for a connection on which nothing moves. TCP has sent a lost segment six times by then, so more
/// would only delay the discovery of a dead server.
const STARVATION_MAX: Duration = Duration::from_secs(20);
/// Smaller transfers fit into the burst of a traffic shaper, and say nothing about the rate.
pub(crate) const BULK_BYTES: usize = 128 << 10;
/// A round trip that is this much longer than expected has waited in a queue. A delayed acknowledgement takes less.
pub(crate) const QUEUE_DELAY_MIN: Duration = Duration::from_millis(60);
/// A transfer at this rate shows that the link has room.
const FAST_BYTES_PER_S: f64 = (4 << 20) as f64;
/// How long that evidence holds.
const FAST_FOR: Duration = Duration::from_millis(500);
/// The interval between trial hedges. Each may cost a slow link one piece.
const TRIAL_EVERY: Duration = Duration::from_secs(60);

/// What the transfers of a client show about its link.
#[derive(Debug, Default)]
pub(crate) struct Congestion {
    /// The servers with slow transfers, and when the allowance of each runs out. Others are removed.
    slow_until: BTreeMap<ServerId, Duration>,
    /// Until this time, a fast transfer shows that the link has room.
    fast_until: Duration,
    next_trial: Duration,
}

impl Congestion {
    /// Records that a transfer to or from `server` is still moving after it has `lasted` this long.
    pub(crate) fn moving(&mut self, server: ServerId, lasted: Duration, now: Duration) {
        self.slow_until.retain(|_, until| now < *until);
        let until = self.slow_until.entry(server).or_default();
        *until = (now + (lasted * FACTOR).min(ALLOWANCE_MAX)).max(*until);
    }

    /// Records by how much TCP's round trip to `server` exceeds the expected one. Short replies arrive at once even on a
    /// full link, so only this `delay` shows it. A slow disk or a frozen process does not add to it.
    pub(crate) fn delayed(&mut self, server: ServerId, delay: Duration, now: Duration) {
        if delay >= QUEUE_DELAY_MIN {
            self.moving(server, delay * ROUND_TRIPS, now);
        }
    }

    /// Records a complete transfer.
    pub(crate) fn completed(&mut self, server: ServerId, bytes: usize, took: Duration, now: Duration) {
        if bytes >= BULK_BYTES && bytes as f64 >= FAST_BYTES_PER_S * took.as_secs_f64() {
            self.fast_until = now + FAST_FOR;
            self.slow_until.remove(&server);
        }
    }

    /// Returns the allowance that the link explains, whatever the server.
    pub(crate) fn link_allowance(&self, now: Duration) -> Duration {
        if now < self.fast_until {
            return Duration::ZERO;
        }
        self.slow_until.values().max().map_or(Duration::ZERO, |until| until.saturating_sub(now))
    }

    /// Returns how much longer than usual a request to `server` may make no progress.
    pub(crate) fn allowance(&self, server: ServerId, now: Duration) -> Duration {
        let own = self.slow_until.get(&server).map_or(Duration::ZERO, |until| until.saturating_sub(now));
        own.max(self.link_allowance(now)).min(STARVATION_MAX)
    }

    /// Returns the age below which a read from `server` is not hedged. If no other server is slow, only a hedge can tell
    /// whether the link or that server is the cause, so a *trial* is allowed now and then.
    pub(crate) fn hedge_allowance(&self, server: ServerId, now: Duration) -> Duration {
        let has_slow_other = self.slow_until.iter().any(|(other, until)| *other != server && now < *until);
        if !has_slow_other && now >= self.next_trial { Duration::ZERO } else { self.link_allowance(now) }
    }

    /// Records that a read was found overdue, which uses up the trial on a slow link.
    pub(crate) fn overdue(&mut self, now: Duration) {
        if !self.link_allowance(now).is_zero() {
            self.next_trial = now + TRIAL_EVERY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ServerId = ServerId::from_raw(1);
    const TWO: ServerId = ServerId::from_raw(2);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn allowance_follows_the_slowest_transfer_and_runs_out() {
        let mut congestion = Congestion::default();
        assert_eq!(congestion.allowance(TWO, seconds(10)), Duration::ZERO);
        congestion.moving(ONE, seconds(4), seconds(10));
        congestion.moving(ONE, seconds(1), seconds(11));
        assert_eq!(congestion.allowance(TWO, seconds(11)), seconds(11));
        assert_eq!(congestion.allowance(TWO, seconds(22)), Duration::ZERO);
        congestion.moving(ONE, seconds(1000), seconds(2000));
        assert_eq!(congestion.link_allowance(seconds(2000)), ALLOWANCE_MAX);
        assert_eq!(congestion.allowance(TWO, seconds(2000)), STARVATION_MAX);
    }

    #[test]
    fn slow_server_on_a_fast_link_excuses_no_other() {
        let mut congestion = Congestion::default();
        let now = seconds(10);
        congestion.moving(ONE, seconds(4), now);
        congestion.completed(TWO, 4096, Duration::from_micros(100), now);
        congestion.completed(TWO, 1 << 20, seconds(1), now);
        assert_eq!(congestion.allowance(TWO, now), seconds(12), "neither shows a fast link");
        congestion.completed(TWO, 1 << 20, Duration::from_millis(10), now);
        assert_eq!(congestion.allowance(TWO, now), Duration::ZERO);
        assert_eq!(congestion.allowance(ONE, now), seconds(12));
        assert_eq!(congestion.hedge_allowance(ONE, now), Duration::ZERO);
    }

    #[test]
    fn queue_on_the_link_earns_an_allowance_without_a_long_transfer() {
        let mut congestion = Congestion::default();
        congestion.delayed(ONE, Duration::from_millis(40), seconds(10));
        assert_eq!(congestion.allowance(TWO, seconds(10)), Duration::ZERO);
        congestion.delayed(ONE, Duration::from_millis(250), seconds(10));
        assert_eq!(congestion.allowance(TWO, seconds(10)), seconds(3));
    }

    #[test]
    fn only_slow_server_gets_one_trial_hedge() {
        let mut congestion = Congestion::default();
        congestion.moving(ONE, seconds(40), seconds(40));
        assert_eq!(congestion.hedge_allowance(TWO, seconds(40)), seconds(120));
        assert_eq!(congestion.hedge_allowance(ONE, seconds(40)), Duration::ZERO);
        congestion.overdue(seconds(40));
        assert_eq!(congestion.hedge_allowance(ONE, seconds(40)), seconds(120));
        assert_eq!(congestion.hedge_allowance(ONE, seconds(40) + TRIAL_EVERY), Duration::ZERO);
    }
}
