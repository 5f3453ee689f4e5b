//! Checks `leader_is_steady`: *while all masters reach each other, a leader hands over only to a better region that has
//! been there for a while* (see docs/design/regions.md). No operator transfers the leadership in a stretched run.

use std::time::Duration;

use mooseng_master::multiregion::raft_multiregion::PREFER_AFTER;
use mooseng_meta::Regions;

use super::faults::NOTICED_AFTER;
use crate::net::{NodeAddr, REGIONS, region_name};
use crate::world::World;

impl World {
    /// Checks a leadership transfer that a master has just begun.
    pub(super) fn observe_hand_over(&mut self, id: u64) -> Option<String> {
        let is_absent = |(id, master): (&u64, &crate::master::Master)| {
            master.running.is_none() || self.is_frozen(NodeAddr::Master(*id))
        };
        if self.net.is_impaired(self.time) || self.masters.iter().any(is_absent) {
            self.stretched.last_fault = self.time;
        }
        let core = &self.masters.get(&id)?.running.as_ref()?.core;
        let has_begun = core.node().is_handing_over() && self.stretched.hand_overs.insert(core.node().term());
        // During a fault, a master that reaches more regions takes over without delay.
        if !has_begun || self.time < self.stretched.last_fault + NOTICED_AFTER {
            return None;
        }
        let from = self.region_of(NodeAddr::Master(id));
        let better: Vec<usize> =
            (0..REGIONS).filter(|to| is_better(core.state().regions(), from, *to)).collect();
        better.iter().all(|to| self.was_disrupted(from, *to)).then(|| {
            format!("leader_is_steady: master {id} hands over, but none of the better regions {better:?} is steady")
        })
    }

    /// Whether a region was away, or its link to another was cut, too recently for it to lead.
    fn was_disrupted(&self, from: usize, to: usize) -> bool {
        self.stretched.disruptions.iter().any(|(region, other, span)| {
            let is_between =
                other.map_or(*region == to, |other| [(from, to), (to, from)].contains(&(*region, other)));
            // The leader's clock may be fast.
            is_between && self.time < span.end + PREFER_AFTER * 9 / 10
        })
    }

    /// Returns the time within which a leader must hand over to the preferred region. Each transfer doubles it.
    pub(super) fn preference_delay(&self) -> Duration {
        PREFER_AFTER * (1 << self.stretched.hand_overs.len().min(4)) * 11 / 10
    }
}

/// Whether the leadership may move from one region to another.
fn is_better(regions: &Regions, from: usize, to: usize) -> bool {
    let (from, to) = (region_name(from), region_name(to));
    let is_unfit = regions.state.degraded() == Some(from) || !regions.layout.holds_data(from);
    from != to && (is_unfit || regions.layout.preferred.as_deref() == Some(to))
}
