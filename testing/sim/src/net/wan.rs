//! The wide-area network: the region of each machine, and the delay and state of each link between two regions.

use std::collections::BTreeMap;
use std::time::Duration;

use super::NodeAddr;

/// Number of regions in a stretched cluster.
pub(crate) const REGIONS: usize = 3;

/// Returns a region's name.
pub(crate) fn region_name(region: usize) -> &'static str {
    ["east", "west", "north"][region % REGIONS]
}

/// How machines are spread over the regions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Geography {
    /// Masters per region; the last region has the remainder.
    pub(crate) masters: u64,
    /// Number of regions with chunkservers; the others only vote.
    pub(crate) data_regions: usize,
}

impl Geography {
    /// Returns the region in which a machine runs.
    pub(crate) fn region_of(self, addr: NodeAddr) -> usize {
        let index = |number: u64| usize::try_from(number).unwrap_or(0);
        match addr {
            NodeAddr::Master(id) => index(id.saturating_sub(1) / self.masters),
            NodeAddr::Server(number) => index(number.into()) % self.data_regions,
            NodeAddr::Client(number) => index(number) % REGIONS,
        }
    }
}

/// The links between regions. Each direction of a link is cut separately.
#[derive(Debug)]
pub(crate) struct Wan {
    geography: Geography,
    /// The one-way delay from each region to each other.
    delays: [[Duration; REGIONS]; REGIONS],
    /// The end of the latest cut of each direction.
    cut_until: BTreeMap<(usize, usize), Duration>,
}

impl Wan {
    /// Creates links without delay.
    pub(crate) fn new(geography: Geography) -> Self {
        Self { geography, delays: [[Duration::ZERO; REGIONS]; REGIONS], cut_until: BTreeMap::new() }
    }

    /// Sets the round-trip time between two regions.
    pub(crate) fn set_rtt(&mut self, one: usize, other: usize, rtt: Duration) {
        (self.delays[one][other], self.delays[other][one]) = (rtt / 2, rtt / 2);
    }

    /// Blocks all traffic from one region to another until this time.
    pub(crate) fn cut(&mut self, from: usize, to: usize, until: Duration) {
        let known = self.cut_until.entry((from, to)).or_default();
        *known = until.max(*known);
    }

    /// Ends all cuts.
    pub(crate) fn restore(&mut self, now: Duration) {
        self.cut_until.values_mut().for_each(|until| *until = now.min(*until));
    }

    /// Whether any direction of any link is cut.
    pub(super) fn is_cut(&self, now: Duration) -> bool {
        self.cut_until.values().any(|until| now < *until)
    }

    /// Returns the delay between the regions of two machines, or `None` if that direction is cut.
    pub(super) fn delay(&self, now: Duration, from: NodeAddr, to: NodeAddr) -> Option<Duration> {
        let link = (self.geography.region_of(from), self.geography.region_of(to));
        self.cut_until.get(&link).is_none_or(|until| *until <= now).then(|| self.delays[link.0][link.1])
    }
}
