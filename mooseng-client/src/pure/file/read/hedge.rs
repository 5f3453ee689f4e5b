//! The hedging policy: when a read also asks another copy, and which servers it avoids for a while. Pure.
//!
//! One latency estimate, the mark, tracks the 95th percentile across all servers. It is shared so that a slow server is
//! measured against the others. A late reply raises the mark by 19 steps and a timely one lowers it by one, so it
//! converges where one reply in twenty is late.
//!
//! The servers of each other region share a mark of their own, because their latency says nothing about nearer ones.
//!
//! On a slow link every reply is late, and a hedge only adds to its load. [`Congestion`] then postpones hedges.
//!
//! An overdue or unreachable server is avoided until it responds again. A killed server never responds on its own, so a
//! single read probes it periodically.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{REGIONS_MAX, ServerId};

use crate::pure::file::plan::Source;
use crate::pure::rpc::Timers;
use crate::pure::rpc::congestion::Congestion;

/// The initial mark.
const MARK_FIRST: Duration = Duration::from_millis(25);
const MARK_LOWEST: Duration = Duration::from_micros(100);
/// Bounds of the hedge delay. A shorter one costs more than it saves; a longer one is noticed by programs.
const DELAY_MIN_MS: u64 = 8;
const DELAY_MAX_MS: u64 = 256;
/// One step is the mark divided by this.
const STEPS: u32 = 256;
/// The long-run budget: one hedged request per this many replies. If all servers are slow, hedging makes them slower.
const REPLIES_PER_HEDGE: u32 = 10;
/// The burst budget, for a server that freezes under many readers.
const AT_ONCE: u32 = 64;
/// How long a server is avoided before a read probes it; doubles up to the maximum.
const AVOIDED_FIRST: Duration = Duration::from_secs(2);
const AVOIDED_LONGEST: Duration = Duration::from_secs(16);
/// Maximum number of tracked servers; more than any cluster has.
const AVOIDED_MAX: usize = 4096;

#[derive(Debug, Clone, Copy)]
struct Avoided {
    /// The first read after this time probes the server.
    until: Duration,
    pause: Duration,
    /// A request has failed or timed out; otherwise the server is only late.
    is_down: bool,
}

/// The place of a server in the read order; the first is asked first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// It is avoided, and this read finds out whether it is back.
    Probed,
    Healthy,
    Avoided,
}

/// Read latency statistics and server health.
#[derive(Debug)]
pub struct HedgePolicy {
    /// The mark of the servers in this client's region, or in none.
    mark: Duration,
    /// The other regions and their marks.
    regions: Vec<(String, Duration)>,
    /// The servers of other regions, each with its position in `regions`.
    distant: BTreeMap<ServerId, usize>,
    timers: Timers,
    /// The remaining hedging budget, in replies.
    saved: u32,
    avoided: BTreeMap<ServerId, Avoided>,
    pub(crate) congestion: Congestion,
}

impl Default for HedgePolicy {
    fn default() -> Self {
        Self {
            mark: MARK_FIRST,
            regions: Vec::new(),
            distant: BTreeMap::new(),
            timers: Timers::default(),
            saved: AT_ONCE * REPLIES_PER_HEDGE,
            avoided: BTreeMap::new(),
            congestion: Congestion::default(),
        }
    }
}

/// Returns about twice the mark. It is rounded up to a power of two, so that the socket timeout need not be set for each
/// read.
fn delay_at(mark: Duration, longest: Duration) -> Duration {
    let twice = (mark * 2).clamp(Duration::from_millis(DELAY_MIN_MS), longest);
    Duration::from_millis(u64::try_from(twice.as_millis()).unwrap_or(DELAY_MAX_MS).next_power_of_two())
}

impl HedgePolicy {
    /// Adapts to the cluster's round-trip time.
    pub fn set_timers(&mut self, timers: Timers) {
        self.timers = timers;
    }

    /// Records the region of a server; `None` for this client's own region, or none.
    pub fn set_region(&mut self, server: ServerId, region: Option<&str>) {
        self.distant.remove(&server);
        let Some(region) = region else { return };
        let position = |regions: &[(String, Duration)]| regions.iter().position(|(name, _)| name == region);
        let is_full = self.regions.len() >= REGIONS_MAX && position(&self.regions).is_none();
        // Both tables are bounded, and start over together because `distant` holds positions in `regions`.
        if is_full || self.distant.len() >= AVOIDED_MAX {
            self.regions.clear();
            self.distant.clear();
        }
        let at = position(&self.regions).unwrap_or_else(|| {
            self.regions.push((region.to_owned(), MARK_FIRST + self.timers.rtt_max()));
            self.regions.len() - 1
        });
        self.distant.insert(server, at);
    }

    /// Returns the hedge delay for a server, which depends on its region.
    pub(crate) fn delay_of(&self, server: ServerId) -> Duration {
        let region = self.distant.get(&server).and_then(|at| self.regions.get(*at));
        match region {
            Some((_, mark)) => delay_at(*mark, self.longest_distant()),
            None => self.delay(),
        }
    }

    fn longest_distant(&self) -> Duration {
        Duration::from_millis(DELAY_MAX_MS) + 2 * self.timers.rtt_max()
    }

    /// Moves the mark of a server's region after a reply that `took` this long.
    fn move_mark(&mut self, server: ServerId, took: Duration) {
        let longest_distant = self.longest_distant();
        let (mark, longest) = match self.distant.get(&server).and_then(|at| self.regions.get_mut(*at)) {
            Some((_, mark)) => (mark, longest_distant),
            None => (&mut self.mark, Duration::from_millis(DELAY_MAX_MS)),
        };
        let step = *mark / STEPS;
        let moved = if took > *mark { *mark + 19 * step } else { *mark - step };
        *mark = moved.clamp(MARK_LOWEST, longest);
    }

    /// Returns the hedge delay for the servers of this client's region.
    #[must_use]
    pub fn delay(&self) -> Duration {
        delay_at(self.mark, Duration::from_millis(DELAY_MAX_MS))
    }

    /// Records that a reply from `server` is still arriving after it has `lasted` this long.
    #[doc(hidden)]
    pub fn moving(&mut self, server: ServerId, lasted: Duration, now: Duration) {
        self.congestion.moving(server, lasted, now);
    }

    /// Whether a slow link explains that a request sent at `since` has no reply yet.
    pub(crate) fn is_excused(&self, server: ServerId, since: Duration, now: Duration) -> bool {
        now < since + self.congestion.hedge_allowance(server, now)
    }

    /// Whether a server is currently avoided.
    #[must_use]
    pub fn avoids(&self, server: ServerId) -> bool {
        self.avoided.contains_key(&server)
    }

    /// Whether too many of a source's servers are down for a read to succeed.
    pub(crate) fn is_unavailable(&self, source: &Source) -> bool {
        let is_down = |server| self.avoided.get(&server).is_some_and(|avoided| avoided.is_down);
        let up = source.servers.iter().filter(|at| !is_down(at.server)).count();
        up < source.code.map_or(1, |code| code.data().into())
    }

    /// Records that a server responded.
    pub fn responded(&mut self, server: ServerId) {
        self.avoided.remove(&server);
    }

    /// Records that a server is unreachable or did not reply.
    pub fn lost(&mut self, server: ServerId, now: Duration) {
        self.avoid(server, now).is_down = true;
    }

    fn avoid(&mut self, server: ServerId, now: Duration) -> &mut Avoided {
        if self.avoided.len() >= AVOIDED_MAX {
            self.avoided.clear();
        }
        let avoided = Avoided { until: now + AVOIDED_FIRST, pause: AVOIDED_FIRST, is_down: false };
        self.avoided.entry(server).or_insert(avoided)
    }

    /// Records the latency of a read.
    pub(crate) fn on_reply(&mut self, server: ServerId, took: Duration) {
        self.responded(server);
        self.saved = (self.saved + 1).min(AT_ONCE * REPLIES_PER_HEDGE);
        self.move_mark(server, took);
    }

    /// Records that a read has waited for a server for longer than [`HedgePolicy::delay`].
    pub(crate) fn overdue(&mut self, server: ServerId, now: Duration) {
        self.avoid(server, now);
        self.congestion.overdue(now);
        // Its reply will not be timed, so count it here; otherwise the slowest replies would be ignored.
        self.move_mark(server, Duration::MAX);
    }

    /// Takes one hedged request from the budget, if available.
    pub(crate) fn spend(&mut self) -> bool {
        let Some(left) = self.saved.checked_sub(REPLIES_PER_HEDGE) else { return false };
        self.saved = left;
        true
    }

    /// Returns the indexes of a source's servers in read order. One of the nearest comes first, always the same for a
    /// chunk so that its cache is warm; avoided servers come last. An avoided server whose pause is over comes first
    /// instead, so that this read probes it, and its next pause begins.
    pub(crate) fn order(&mut self, source: &Source, now: Duration) -> Vec<usize> {
        let all = source.servers.len();
        // If no server is nearer than the rest, all count as nearest.
        let nearest = if source.nearest == 0 { all } else { source.nearest.min(all) }.max(1);
        let preferred = source.chunk.chunk.raw() as usize % nearest;

        let mut order: Vec<usize> = (0..all).collect();
        order.sort_by_cached_key(|&position| {
            // The nearest servers are rotated to begin with the preferred one. The others keep their order.
            let turn = if position < nearest { (position + nearest - preferred) % nearest } else { position };
            let avoided =
                source.servers.get(position).and_then(|placement| self.avoided.get_mut(&placement.server));
            let rank = match avoided {
                None => Rank::Healthy,
                Some(avoided) if now < avoided.until => Rank::Avoided,
                // Only this read probes the server. The others would all wait for it if it is still down.
                Some(avoided) => {
                    avoided.pause = (avoided.pause * 2).min(AVOIDED_LONGEST);
                    avoided.until = now + avoided.pause;
                    Rank::Probed
                }
            };
            (rank, turn)
        });
        order
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;

    use super::*;
    use crate::pure::file::read::range::tests::source;

    const ONE: ServerId = ServerId::from_raw(1);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn hedge_delay_tracks_p95_within_bounds() {
        let mut hedging = HedgePolicy::default();
        // 100 replies of 1 to 100 ms, in scrambled order.
        let mut feed = |scale: u64| {
            for number in 0..20_000_u64 {
                hedging.on_reply(ONE, Duration::from_micros((number * 37 % 100 + 1) * scale));
            }
            (hedging.mark, hedging.delay())
        };
        let (mark, delay) = feed(1000);
        assert!((ms(85)..ms(105)).contains(&mark), "{mark:?}");
        assert_eq!(delay, ms(256));
        assert_eq!(feed(100).1, ms(32), "twice 9.5 ms, rounded up");
        assert_eq!(feed(1).1, ms(8));
        assert_eq!(feed(1_000_000).1, ms(256));
    }

    #[test]
    fn each_region_has_its_own_delay() {
        let mut hedging = HedgePolicy::default();
        hedging.set_timers(Timers::new(ms(300)));
        let [near, far, also_far] = [2, 3, 4].map(ServerId::from_raw);
        for (server, region) in [(ONE, None), (near, Some("b")), (far, Some("c")), (also_far, Some("c"))] {
            hedging.set_region(server, region);
        }
        assert!(hedging.delay_of(near) > ms(600), "nothing is measured yet");
        for _ in 0..5000 {
            for (server, took) in [(ONE, 1), (near, 20), (far, 200)] {
                hedging.on_reply(server, ms(took));
            }
        }
        assert_eq!(
            [ONE, near, far, also_far].map(|server| hedging.delay_of(server)),
            [8, 64, 512, 512].map(ms)
        );
    }

    #[test]
    fn hedging_is_limited_when_all_servers_are_slow() {
        let mut hedging = HedgePolicy::default();
        let at_once = std::iter::repeat_with(|| hedging.spend()).take_while(|may| *may).count();
        assert_eq!(at_once, AT_ONCE as usize);
        let mut sent = 0;
        for _ in 0..1000 {
            hedging.on_reply(ONE, ms(500));
            sent += u32::from(hedging.spend());
        }
        assert_eq!(sent, 100);
    }

    #[test]
    fn nearest_copies_rotate_and_come_first() {
        let mut hedging = HedgePolicy::default();
        for (nearest, chunk, order) in [
            (0, 13, [1, 2, 0]),
            (1, 13, [0, 1, 2]),
            (2, 12, [0, 1, 2]),
            (2, 13, [1, 0, 2]),
            (9, 13, [1, 2, 0]),
        ] {
            let mut source = Source { nearest, ..source(3) };
            source.chunk.chunk = ChunkId::from_raw(chunk);
            assert_eq!(hedging.order(&source, ms(0)), order, "{nearest} {chunk}");
        }
        hedging.lost(ONE, ms(0));
        assert_eq!(
            hedging.order(&Source { nearest: 1, ..source(3) }, ms(0)),
            [1, 2, 0],
            "the nearest is dead"
        );
    }

    #[test]
    fn lost_server_comes_last_and_is_probed_by_one_read() {
        let mut hedging = HedgePolicy::default();
        let source = source(3);
        assert_eq!(hedging.order(&source, ms(0)), [0, 1, 2]);
        hedging.lost(ONE, ms(0));
        assert_eq!(hedging.order(&source, ms(1999)), [1, 2, 0]);
        assert_eq!(hedging.order(&source, ms(2000)), [0, 1, 2], "a probe");
        hedging.overdue(ONE, ms(2010));
        assert_eq!(hedging.order(&source, ms(2010)), [1, 2, 0]);
        assert_eq!(hedging.order(&source, ms(5999)), [1, 2, 0]);
        assert_eq!(hedging.order(&source, ms(6000)), [0, 1, 2], "the next probe, after twice the time");
        assert_eq!(hedging.order(&source, ms(6000)), [1, 2, 0]);
        hedging.responded(ONE);
        assert_eq!(hedging.order(&source, ms(6001)), [0, 1, 2]);
    }
}
