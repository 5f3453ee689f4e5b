//! A cluster stretched over three regions: its setup by the operator, and the invariants that are checked as it runs.
//! `faults` loses regions and links, `hand_over` watches the leadership, and `recovery` checks what follows the faults.

mod faults;
mod hand_over;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use mooseng_meta::Regions;
use mooseng_protocol::pb;
use mooseng_types::{CellId, RegionState};

use super::{CountedEvent, Event, World};
use crate::invariants::{one_region_degraded, survives_region};
use crate::master::COPIES;
use crate::net::{Geography, NodeAddr, REGIONS, Wan, region_name};
use crate::server;

pub(super) use faults::Outage;

/// The interval at which the operator repeats a request that has not taken effect.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The part of the configured round-trip time that is left for the latency within regions.
const LOCAL_RTT: Duration = Duration::from_millis(10);

/// A scheduled step of a stretched cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// The operator sets a goal of one copy, which depends on its region.
    KeepOneCopy,
    /// The operator adds the regions, and random faults begin once they exist.
    Stretch,
    /// The machines of a region start again.
    Return(usize),
}

/// What the simulator knows about a stretched cluster.
#[derive(Debug, Default)]
pub(super) struct Stretched {
    /// The configured round-trip time; zero for a single site.
    pub(super) rtt_max: Duration,
    /// The region in which the operator wants the leader.
    pub(super) preferred: usize,
    /// Until when the goal is one copy.
    one_copy_until: Duration,
    /// The regions without power.
    down: BTreeSet<usize>,
    /// The region whose disks were lost, until its copies exist again.
    destroyed: Option<usize>,
    /// Whether the leader has since declared that region lost.
    destroyed_was_degraded: bool,
    /// The long disruptions: a region, the other end of the link unless all its links are affected, and the time.
    disruptions: Vec<(usize, Option<usize>, Range<Duration>)>,
    /// When a master was last seen down or suspended, or the network impaired.
    last_fault: Duration,
    /// The terms whose leaders began a leadership transfer.
    hand_overs: BTreeSet<u64>,
    /// The highest index that any master has applied, and the regions after that entry.
    index: u64,
    regions: Regions,
}

impl World {
    /// Puts the machines into their regions, with this configured round-trip time. Each link has its own delay.
    pub(super) fn place_machines(&mut self, geography: Geography, rtt_max: Duration) {
        self.stretched.rtt_max = rtt_max;
        self.net.wan = Some(Wan::new(geography));
        for region in 0..REGIONS {
            self.change_delay(region, (region + 1) % REGIONS);
        }
        for master in self.masters.values_mut() {
            master.place(geography.region_of(NodeAddr::Master(master.number)), rtt_max);
        }
        self.update_oracles(|oracle, _| oracle.geography = Some(geography));
    }

    /// Draws a link's round-trip time: the longest allowed, or a shorter one.
    fn change_delay(&mut self, one: usize, other: usize) {
        let longest = self.stretched.rtt_max.saturating_sub(LOCAL_RTT);
        let rtt = if self.rng.chance(500) { longest } else { self.rng.between(longest / 5, longest) };
        self.note(format!("the round trip between regions {one} and {other} takes {rtt:?}"));
        if let Some(wan) = &mut self.net.wan {
            wan.set_rtt(one, other, rtt);
        }
    }

    /// Returns the region in which a machine runs; a single site is region 0.
    pub(super) fn region_of(&self, addr: NodeAddr) -> usize {
        self.shape.geography().map_or(0, |geography| geography.region_of(addr))
    }

    /// Whether a machine cannot start because its region has no power.
    pub(super) fn is_in_lost_region(&self, addr: NodeAddr) -> bool {
        self.stretched.down.contains(&self.region_of(addr))
    }

    /// Returns the least number of full copies that the goal asks for.
    pub(super) fn copies_wanted(&self) -> usize {
        if self.time < self.stretched.one_copy_until { 1 } else { COPIES }
    }

    /// Returns the cluster's state, once regions are configured.
    pub(super) fn region_state(&self) -> Option<&RegionState> {
        let regions = &self.stretched.regions;
        regions.layout.protects_data().then_some(&regions.state)
    }

    pub(super) fn is_protected(&self) -> bool {
        self.region_state() == Some(&RegionState::Protected)
    }

    /// Schedules the setup of a random run. A third of the runs stretch a cluster that has files with a single copy.
    pub(super) fn begin_stretching(&mut self) {
        self.stretched.preferred = self.any_region();
        let delay = if self.seed.is_multiple_of(3) { self.rng.ms(8000, 12_000) } else { Duration::ZERO };
        self.faults_until += delay;
        if !delay.is_zero() {
            self.after(delay / 3, Event::Region(Step::KeepOneCopy));
        }
        self.after(delay, Event::Region(Step::Stretch));
    }

    pub(super) fn region_step(&mut self, step: Step) {
        match step {
            Step::Return(region) => self.return_region(region),
            Step::KeepOneCopy => {
                self.stretched.one_copy_until = Duration::MAX;
                self.set_goal("1");
            }
            Step::Stretch if self.region_state().is_some() => {
                // A command to remove a surplus copy may still be under way.
                self.stretched.one_copy_until =
                    self.stretched.one_copy_until.min(self.time + Duration::from_secs(2));
                self.change_goal();
                self.after(Duration::from_secs(2), Event::Fault);
            }
            Step::Stretch => {
                self.add_regions(pb::LossPolicy::Auto);
                self.after(RETRY_INTERVAL, Event::Region(Step::Stretch));
            }
        }
    }

    /// Asks the leader to add all regions. It refuses until the chunkservers have registered.
    pub(super) fn add_regions(&mut self, policy: pb::LossPolicy) {
        let data_regions = self.shape.geography().map_or(0, |geography| geography.data_regions);
        let region = |at| pb::Region { name: region_name(at).into(), holds_data: at < data_regions };
        self.admin(&pb::ChangeRegionsRequest {
            add: (0..REGIONS).map(region).collect(),
            preferred: Some(region_name(self.stretched.preferred).into()),
            rtt_max_ms: u32::try_from(self.stretched.rtt_max.as_millis()).ok(),
            on_region_loss: Some(policy.into()),
            ..Default::default()
        });
    }

    fn any_region(&mut self) -> usize {
        usize::try_from(self.rng.below(REGIONS as u64)).unwrap_or(0)
    }

    /// Checks the region invariants after a step of a master.
    pub(super) fn observe_regions(&mut self, id: u64) -> Vec<String> {
        if self.net.wan.is_none() {
            return Vec::new();
        }
        let mut problems = Vec::from_iter(self.observe_hand_over(id));
        let Some(running) = self.masters.get(&id).and_then(|master| master.running.as_ref()) else {
            return problems;
        };
        let (index, regions) = (running.core.state().applied_index(), running.core.state().regions());
        if index <= self.stretched.index {
            return problems;
        }
        self.stretched.index = index;
        if *regions != self.stretched.regions {
            problems.extend(one_region_degraded(&self.stretched.regions, regions));
            self.regions_changed(regions.clone());
        }
        if self.is_protected() {
            problems.extend(self.check_protection());
        }
        problems
    }

    /// Records and counts a change of the replicated regions.
    fn regions_changed(&mut self, regions: Regions) {
        let before = self.region_state().cloned();
        self.stretched.regions = regions;
        let Some(state) = self.region_state().cloned().filter(|state| Some(state) != before.as_ref()) else {
            return;
        };
        self.note(format!("the cluster is {state}"));
        let Stretched { destroyed, destroyed_was_degraded, .. } = &mut self.stretched;
        let counts = &mut self.counter.counts;
        match state {
            RegionState::Degraded { region, .. } => {
                counts.add(CountedEvent::Degradation, 1);
                *destroyed_was_degraded |=
                    destroyed.is_some_and(|destroyed| region_name(destroyed) == region);
            }
            RegionState::Protected => {
                counts.add(CountedEvent::Recovery, u64::from(before.is_some()));
                // The leader knew of the loss, so it has no excuse for copies that are still missing.
                if std::mem::take(destroyed_was_degraded) {
                    *destroyed = None;
                }
            }
            RegionState::Recovering => {}
        }
    }

    /// Checks `survives_region`. The leader cannot know at once that a region's disks are lost, so those are assumed to
    /// hold what the rows list.
    fn check_protection(&self) -> Vec<String> {
        let Some(state) = self.state_of(CellId::ROOT) else { return Vec::new() };
        let regions: BTreeMap<_, _> = (state.servers().into_iter())
            .filter_map(|row| {
                Some((row.server, self.region_of(NodeAddr::Server(server::index_of(&row.address)?))))
            })
            .collect();
        let mut on_disk = self.copies_on_disk();
        on_disk.retain(|server, _| regions.get(server).copied() != self.stretched.destroyed);
        survives_region(state, &regions, &on_disk)
    }
}
