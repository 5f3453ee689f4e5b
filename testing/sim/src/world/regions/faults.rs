//! Faults of a stretched cluster: links are cut one way or both, regions are isolated, lose power or lose all their
//! disks, delays change and wall clocks step. Faults of single machines happen in between, and faults overlap.

use std::time::Duration;

use mooseng_protocol::pb;

use super::Step;
use crate::net::{NodeAddr, REGIONS, region_name};
use crate::world::faults::Crash;
use crate::world::{CountedEvent, Event, Shape, World};

/// Every master notices a disruption that lasts this long.
pub(super) const NOTICED_AFTER: Duration = Duration::from_secs(3);

/// The largest clock error that outlasts the faults. A leader that is a day behind issues expired chunk tokens.
const LASTING_SKEW_MAX: Duration = Duration::from_secs(3600);

/// What happens to a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::world) enum Outage {
    /// It keeps running, but all its links are cut.
    Isolation,
    /// All its machines lose power.
    PowerCut,
    /// All its machines lose power and return with empty disks.
    Destruction,
}

impl World {
    /// Injects a random fault and schedules the next.
    pub(in crate::world) fn region_fault(&mut self) {
        let region = self.any_region();
        let other = (region + 1 + usize::from(self.rng.chance(500))) % REGIONS;
        // Most outages outlast the time after which a region is declared lost.
        let span = if self.rng.chance(700) { self.rng.ms(7000, 14_000) } else { self.rng.ms(100, 5000) };
        let draw = self.rng.below(20);
        match draw {
            0 => self.cut_link(region, other, span),
            1 => [(region, other), (other, region)]
                .into_iter()
                .for_each(|(from, to)| self.cut_link(from, to, span)),
            2 => self.lose_region(region, Outage::Isolation, span),
            3 => self.lose_region(region, Outage::PowerCut, span),
            4..=5 if self.may_destroy_region() => self.lose_region(region, Outage::Destruction, span),
            6 => self.change_delay(region, other),
            7..=8 => self.step_clocks(region),
            9 => self.prefer(region),
            10..=11 => self.change_goal(),
            _ => self.machine_fault(),
        }
        // The cluster often has time to recover from an outage before the next.
        let next = if draw <= 5 && self.rng.chance(600) {
            span + self.rng.ms(0, 6000)
        } else {
            self.rng.ms(200, 2500)
        };
        self.after(next, Event::Fault);
    }

    /// Injects a random fault of one machine, or of the network.
    pub(in crate::world) fn machine_fault(&mut self) {
        let master = 1 + self.rng.below(self.shape.masters());
        let index = u32::try_from(self.rng.below(self.shape.servers().into())).unwrap_or(0);
        let power = self.rng.chance(600);
        match self.rng.below(8) {
            0 => self.crash_master(master, power),
            1 => self.crash_master(self.leader().unwrap_or(master), power),
            2 => self.crash_server(index, power),
            3 => {
                let down = self.rng.ms(4000, 9000);
                self.crash_server_for(index, power, down);
            }
            4 => self.kill_client(),
            5 => self.freeze_random_node(master, index),
            6 => self.partition_masters(),
            _ => self.degrade_network(),
        }
    }

    /// Blocks all traffic from one region to another for `span`.
    pub(in crate::world) fn cut_link(&mut self, from: usize, to: usize, span: Duration) {
        self.note(format!("region {from} does not reach region {to} for {span:?}"));
        if let Some(wan) = &mut self.net.wan {
            wan.cut(from, to, self.time + span);
        }
        (0..self.shape.servers()).for_each(|index| self.touch(NodeAddr::Server(index)));
        self.record_disruption(from, Some(to), span);
    }

    fn record_disruption(&mut self, region: usize, other: Option<usize>, span: Duration) {
        if span >= NOTICED_AFTER {
            self.stretched.disruptions.push((region, other, self.time..self.time + span));
        }
    }

    /// Whether the cluster promises to survive the loss of a region's disks now.
    fn may_destroy_region(&self) -> bool {
        self.is_protected() && self.stretched.destroyed.is_none() && self.all_are_voters_except(None)
    }

    /// Takes a region away for `span`.
    pub(in crate::world) fn lose_region(&mut self, region: usize, outage: Outage, span: Duration) {
        if outage == Outage::Isolation {
            for other in (0..REGIONS).filter(|other| *other != region) {
                self.cut_link(region, other, span);
                self.cut_link(other, region, span);
            }
            return;
        }
        if !self.stretched.down.insert(region) {
            return;
        }
        self.note(format!("region {region} is lost for {span:?}: {outage:?}"));
        self.record_disruption(region, None, span);
        self.after(span, Event::Region(Step::Return(region)));
        for addr in self.machines_in(region) {
            self.lose_machine(addr, outage == Outage::Destruction);
        }
        if outage == Outage::Destruction {
            self.stretched.destroyed = Some(region);
            self.counter.counts.add(CountedEvent::Destruction, 1);
            self.update_oracles(|oracle, _| oracle.copies_may_be_missing = true);
        }
    }

    fn machines_in(&self, region: usize) -> Vec<NodeAddr> {
        let masters = (1..=self.shape.masters()).map(NodeAddr::Master);
        let servers = (0..self.shape.servers()).map(NodeAddr::Server);
        let clients = (0..self.shape.clients() as u64).map(NodeAddr::Client);
        masters.chain(servers).chain(clients).filter(|addr| self.region_of(*addr) == region).collect()
    }

    fn lose_machine(&mut self, addr: NodeAddr, with_disks: bool) {
        match addr {
            NodeAddr::Master(id) => {
                self.crash_master(id, true);
                self.masters.get_mut(&id).filter(|_| with_disks).into_iter().for_each(|master| master.wipe());
            }
            NodeAddr::Server(index) => {
                self.stop_server(index, Crash::PowerCut { survive: 300 });
                if let Some(server) = self.servers.get_mut(&index).filter(|_| with_disks) {
                    server.lose_disks(false);
                }
            }
            NodeAddr::Client(number) => self.restart_client(number, Duration::ZERO),
        }
    }

    /// Restores a region's power. Its machines start at different times.
    pub(in crate::world) fn return_region(&mut self, region: usize) {
        if !self.stretched.down.remove(&region) {
            return;
        }
        self.note(format!("region {region} returns"));
        let is_scripted = !self.scripts.is_empty();
        for addr in self.machines_in(region) {
            let start = match addr {
                NodeAddr::Master(master) => Event::StartMaster { master },
                NodeAddr::Server(index) => Event::StartServer { index },
                NodeAddr::Client(_) if is_scripted => continue,
                NodeAddr::Client(number) => {
                    Event::StartClient { number: usize::try_from(number).unwrap_or(0) }
                }
            };
            let delay = self.rng.ms(0, 1000);
            self.after(delay, start);
        }
    }

    /// Restores all links and regions, and corrects the clocks that are far off.
    pub(in crate::world) fn restore_regions(&mut self) {
        let now = self.time;
        let Some(wan) = &mut self.net.wan else { return };
        wan.restore(now);
        let far_off = self.masters.values_mut().filter(|master| master.clock.error() > LASTING_SKEW_MAX);
        far_off.for_each(|master| master.clock.reset_wall());
        self.stretched.disruptions.iter_mut().for_each(|(.., span)| span.end = span.end.min(now));
        self.stretched.disruptions.retain(|(.., span)| span.end - span.start >= NOTICED_AFTER);
        (0..REGIONS).for_each(|region| self.return_region(region));
    }

    /// Steps the wall clocks of a region's masters, by up to some seconds, minutes or days.
    fn step_clocks(&mut self, region: usize) {
        let most = self.rng.pick(&[3000, 300_000, 200_000_000]).copied().unwrap_or(0);
        let ms = i64::try_from(self.rng.below(2 * most)).unwrap_or(0) - i64::try_from(most).unwrap_or(0);
        for addr in self.machines_in(region) {
            if let NodeAddr::Master(id) = addr {
                self.step_clock(id, ms);
            }
        }
    }

    /// Asks the leader to prefer a region.
    fn prefer(&mut self, region: usize) {
        self.note(format!("the operator prefers region {region}"));
        self.admin(&pb::ChangeRegionsRequest {
            preferred: Some(region_name(region).into()),
            ..Default::default()
        });
    }

    /// Sets a random goal that survives the loss of a region.
    pub(super) fn change_goal(&mut self) {
        let goals: &[&str] =
            if self.shape == Shape::Regions { &["2", "3", "@2+1", "@4+2"] } else { &["2", "4", "@2+2"] };
        let goal = self.rng.pick(goals).copied().unwrap_or_default();
        self.set_goal(goal);
    }
}
