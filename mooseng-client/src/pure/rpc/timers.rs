//! The client's timers and windows that depend on distance. Pure.
//!
//! All derive from the cluster's configured round-trip time, never from a measurement, so a slow link cannot make the
//! client more patient than the masters expect. Each is its value within one site plus some round trips.

use std::time::Duration;

use mooseng_types::RTT_MAX;

/// The smallest window within one site, in pieces.
const WINDOW_IN_SITE: usize = 8;
/// The same across the longest link.
const WINDOW_FARTHEST: usize = 64;

/// The timers for a configured round-trip time. The default is that of a cluster without regions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Timers {
    rtt: Duration,
    /// Whether the cluster has regions, and so the format version for them. A master may be configured with a
    /// round-trip time before that.
    has_regions: bool,
}

impl Timers {
    /// The timers of a client that has no session yet, and so does not know how far the masters are.
    pub const FIRST_CONTACT: Self = Self { rtt: RTT_MAX, has_regions: false };

    /// Derives the timers from the cluster's `rtt_max`, which is zero without regions.
    #[must_use]
    pub fn new(rtt_max: Duration) -> Self {
        Self { rtt: rtt_max.min(RTT_MAX), has_regions: !rtt_max.is_zero() }
    }

    /// Derives the timers from a round-trip time that the masters are configured with before the cluster has regions.
    pub(crate) fn without_regions(rtt_max: Duration) -> Self {
        Self { has_regions: false, ..Self::new(rtt_max) }
    }

    /// Returns the configured round-trip time.
    #[must_use]
    pub fn rtt_max(self) -> Duration {
        self.rtt
    }

    /// Whether the cluster spans regions.
    #[must_use]
    pub fn is_wan(self) -> bool {
        !self.rtt.is_zero()
    }

    /// Whether delegated operations are sent in large batches.
    pub(crate) fn has_large_batches(self) -> bool {
        self.is_wan() && self.has_regions
    }

    fn plus(self, base_ms: u64, round_trips: u32) -> Duration {
        Duration::from_millis(base_ms) + self.rtt * round_trips
    }

    /// Returns the timeout for a connection, whose handshake takes three round trips.
    pub(crate) fn connect(self) -> Duration {
        self.plus(1000, 3)
    }

    /// Returns the timeout for a connection to a chunkserver that is not essential: another copy is available, or the
    /// server was silent a moment ago.
    pub(crate) fn brief_connect(self) -> Duration {
        self.plus(50, 3)
    }

    /// Returns how long a caller waits for the leader before it asks the other masters who leads. A change takes one
    /// round trip to the leader and one to a majority.
    pub(crate) fn poll_masters_after(self) -> Duration {
        self.plus(50, 2)
    }

    /// Returns how long an unreachable master is skipped. The others keep naming a dead leader until they have elected
    /// a new one, and asking one of them takes a connection.
    pub(crate) fn distrust_master(self) -> Duration {
        self.plus(300, 4)
    }

    /// Returns the timeout for a keep-alive.
    pub(crate) fn keep_alive(self) -> Duration {
        self.plus(500, 3)
    }

    /// Returns how long a master's kernel may leave data unacknowledged before the control connection is replaced. A slow
    /// link or a busy master still acknowledges, and the session outlasts this time.
    pub(crate) fn unacknowledged_control(self) -> Duration {
        self.plus(6000, 4)
    }

    /// Returns how long a control connection may deliver nothing after a keep-alive has timed out, before it is replaced.
    pub(crate) fn silent_control(self) -> Duration {
        if self.is_wan() {
            // Links between regions fail often, and TCP may wait for minutes before it retransmits on one that has returned.
            return 2 * self.keep_alive();
        }
        // The clients of a busy master must not all reconnect.
        Duration::from_secs(10)
    }

    /// Returns the timeout for a follower read, during which the follower may wait to catch up.
    pub(crate) fn follower_read(self) -> Duration {
        self.plus(1000, 3)
    }

    /// Returns how long one request for a write lease is retried before the file decides anew.
    pub(crate) fn grant_try(self) -> Duration {
        self.plus(1000, 3)
    }

    /// Returns the time without a reply after which a chunkserver is probed. A chain may cross two links.
    pub(crate) fn probe_after(self) -> Duration {
        self.plus(250, 2)
    }

    /// Returns the timeout for each step of a probe.
    pub(crate) fn probe(self) -> Duration {
        self.plus(1500, 1)
    }

    /// Returns how long sent data may stay unacknowledged before the path counts as broken. TCP has sent it four times by
    /// then.
    pub(crate) fn unacknowledged(self) -> Duration {
        self.plus(3000, 16)
    }

    /// Returns how long an unreachable server stays in a chain, so that one failed connection costs no copy. A dead
    /// process is not waited for; its copy is re-replicated.
    pub(crate) fn unreachable_grace(self) -> Duration {
        self.plus(50, 3)
    }

    /// Returns how long delegated operations continue while the masters do not reply. They may soon give a directory to
    /// another client, and two programs could both create the same lock file.
    pub(crate) fn delegation_silence(self) -> Duration {
        self.plus(200, 2)
    }

    /// Returns how long a listing waits for a prefetched page before it requests the page itself, because the fetcher
    /// thread may be waiting for a chunkserver.
    pub(crate) fn prefetched_page(self) -> Duration {
        self.plus(20, 1)
    }

    /// Returns how long an unused connection stays open. Each costs a chunkserver two threads, and the server closes it
    /// after a minute.
    pub(crate) fn idle_connection(self) -> Duration {
        Duration::from_secs(if self.is_wan() { 55 } else { 10 })
    }

    /// Returns how many pieces of 1 MiB may be in flight before anything is measured: enough for 400 MiB/s.
    pub(crate) fn smallest_window(self) -> usize {
        (WINDOW_IN_SITE + self.rtt.as_millis() as usize * 2 / 5).min(WINDOW_FARTHEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_ms(timers: Timers) -> [u128; 12] {
        [
            timers.connect(),
            timers.brief_connect(),
            timers.poll_masters_after(),
            timers.distrust_master(),
            timers.keep_alive(),
            timers.grant_try(),
            timers.probe_after(),
            timers.probe(),
            timers.unreachable_grace(),
            timers.delegation_silence(),
            timers.prefetched_page(),
            timers.idle_connection(),
        ]
        .map(|time| time.as_millis())
    }

    #[test]
    fn single_site_has_no_allowance() {
        let timers = Timers::new(Duration::ZERO);
        assert_eq!(in_ms(timers), [1000, 50, 50, 300, 500, 1000, 250, 1500, 50, 200, 20, 10_000]);
        assert_eq!((timers, timers.is_wan(), timers.smallest_window()), (Timers::default(), false, 8));
    }

    #[test]
    fn healthy_peers_meet_every_timeout() {
        for rtt_ms in [1, 50, 100, 300] {
            let timers = Timers::new(Duration::from_millis(rtt_ms));
            let handshake = 3 * timers.rtt_max();
            let change = 2 * timers.rtt_max();
            assert!(timers.brief_connect() > handshake && Timers::FIRST_CONTACT.connect() > 2 * handshake);
            assert!(timers.poll_masters_after() > change && timers.delegation_silence() > change);
            assert!(timers.distrust_master() > handshake && timers.probe_after() > change);
        }
    }

    #[test]
    fn excessive_round_trip_time_is_capped() {
        assert_eq!(Timers::without_regions(Duration::MAX), Timers::FIRST_CONTACT);
        let pieces = |ms| Timers::new(Duration::from_millis(ms)).smallest_window();
        assert_eq!([100, 300].map(pieces), [48, 64]);
    }
}
