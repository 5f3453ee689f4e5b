//! What must follow when the faults of a stretched cluster end: it becomes Protected while clients write, reads at every
//! level converge, the leader moves to the preferred region, and then nothing changes any more.

use std::time::Duration;

use mooseng_master::multiregion::raft_multiregion::PREFER_AFTER;
use mooseng_types::CellId;

use crate::net::{NodeAddr, region_name};
use crate::oracle::CONVERGENCE;
use crate::world::{CountedEvent, World};

/// Deadline for all masters to be voters and for the cluster to be Protected.
const PROTECTED_WITHIN: Duration = Duration::from_secs(90);
/// The bytes that a simulated fetch reads in one round trip. A real one has several such reads in flight.
const FETCH_PIECE: u64 = 256 << 10;
/// The time allowed for a leadership transfer, and for the reads after convergence.
const MARGIN: Duration = Duration::from_secs(5);

impl World {
    /// Waits until the cluster is Protected. Returns whether it is.
    fn await_protection(&mut self) -> bool {
        let (begun, mut within) = (self.time, PROTECTED_WITHIN);
        let is_whole = |world: &Self| world.is_protected() && world.all_are_voters_except(None);
        while !self.has_violation() && !is_whole(self) {
            // A write may make the fetch start again.
            within = within.max(PROTECTED_WITHIN + 2 * self.pending_fetch_time().unwrap_or_default());
            if self.time >= begun + within {
                self.describe();
                let (state, voters) = (self.region_state(), self.all_are_voters_except(None));
                self.report_violation(format!(
                    "regions_recover: {within:?} after the faults, the state is {state:?}; all vote: {voters}"
                ));
            }
            self.advance(self.time + Duration::from_millis(500), |_| false);
        }
        !self.has_violation()
    }

    /// Returns how long the most urgent chunk takes to cross the slowest link. Most chunks are one piece, but a sparse
    /// one has its full length after decoding.
    fn pending_fetch_time(&self) -> Option<Duration> {
        let core = &self.masters.get(&self.leader()?)?.running.as_ref()?.core;
        let row = self.state_of(CellId::ROOT)?.chunk(core.repair_progress(CellId::ROOT)?.first?)?;
        Some(self.stretched.rtt_max * u32::try_from(u64::from(row.valid_length) / FETCH_PIECE).ok()?)
    }

    /// Checks the recovery that must happen while the clients work. In some runs that includes the leader's move.
    pub(in crate::world) fn recover_under_load(&mut self) {
        // The leader may still be about to declare the last outage.
        self.advance(self.time + MARGIN, |_| false);
        if !self.await_protection() {
            return;
        }
        self.update_oracles(|oracle, now| oracle.counters.calm_since = Some(now));
        self.advance(self.time + CONVERGENCE + Duration::from_secs(2), |_| false);
        if self.seed.is_multiple_of(4) {
            self.await_preferred_leader();
        }
    }

    fn is_led_from_preferred_region(&self) -> bool {
        let region = self.leader().map(|leader| region_name(self.region_of(NodeAddr::Master(leader))));
        region.is_some() && region == self.stretched.regions.layout.preferred.as_deref()
    }

    fn await_preferred_leader(&mut self) {
        if self.is_led_from_preferred_region() {
            return;
        }
        // The leadership may first move from a region without data to the wrong one.
        let within = 3 * self.preference_delay() + MARGIN;
        self.advance(self.time + within, Self::is_led_from_preferred_region);
        if self.is_led_from_preferred_region() {
            self.counter.counts.add(CountedEvent::PreferredLeader, 1);
        } else if !self.has_violation() {
            self.describe();
            let (leader, preferred) = (self.leader(), &self.stretched.regions.layout.preferred);
            self.report_violation(format!(
                "regions_recover: after {within:?} without faults, master {leader:?} leads, outside {preferred:?}"
            ));
        }
    }

    /// Checks that the cluster settles as Protected with the preferred leader, and stays so for longer than any timer.
    pub(in crate::world) fn settle_regions(&mut self) {
        if self.await_protection() {
            self.await_preferred_leader();
        }
        let state = |world: &Self| {
            let term = world.invariants.get(&CellId::ROOT).map(|group| group.elections.latest());
            (term, world.stretched.regions.generation)
        };
        let settled = state(self);
        self.advance(self.time + PREFER_AFTER + MARGIN, |world| state(world) != settled);
        if state(self) != settled {
            let now = state(self);
            self.report_violation(format!(
                "leader_is_steady: without a fault, term and region generation went from {settled:?} to {now:?}"
            ));
        }
        self.stretched.destroyed = None;
    }
}
