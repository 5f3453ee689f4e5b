//! Connects a group to its regions: applies the derived timers, exchanges probes, records each master's region, and
//! moves the leadership. The decisions are in `multiregion`.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{ClusterCommand, Command, Entry, Membership, MetaState, RegionCommand};
use mooseng_types::{CellId, FormatVersion, MasterId};

use super::{Effect, Group, GroupConfig, Now, PeerMessages};
use crate::multiregion::raft_multiregion::{self, Candidate, LeaderPlacement};
use crate::multiregion::region_manager::RegionManager;
use crate::raft::{LogEntry, Node, Timers};

/// A group's unreplicated state about regions.
#[derive(Debug)]
pub(super) struct Regional {
    pub(super) manager: RegionManager,
    placement: LeaderPlacement,
    /// In other groups than the root's: the root group's round-trip time.
    inherited_rtt: Duration,
    /// The longest measured round-trip time from this master to another voter.
    voters_rtt: Duration,
    /// Whether, judging at its start, this master may ever have used the longer timers for masters in different
    /// regions. Its promises from before the restart may then be longer than local timers suggest.
    pub(super) was_stretched: bool,
}

impl Regional {
    pub(super) fn new(config: &GroupConfig, state: &MetaState, log: &[LogEntry]) -> Self {
        let configures = |logged: &LogEntry| {
            let command = Entry::decode(&logged.data).map(|entry| entry.command);
            matches!(command, Ok(Command::Cluster(ClusterCommand::Region(RegionCommand::Configure { .. }))))
        };
        let was_stretched = !config.region.is_empty()
            || !config.rtt_max.is_zero()
            || state.regions().generation > 0
            || log.iter().filter(|logged| logged.index > state.applied_index()).any(configures);
        Self {
            manager: RegionManager::new(config.id.number(), config.region.clone()),
            placement: LeaderPlacement::default(),
            inherited_rtt: Duration::ZERO,
            voters_rtt: Duration::ZERO,
            was_stretched,
        }
    }
}

/// Takes in what this master knows of its region, and decides where the masters are and which should lead.
pub(crate) struct RegionHandler<'a> {
    config: &'a GroupConfig,
    members: &'a Membership,
    state: &'a MetaState,
    regional: &'a mut Regional,
    node: &'a mut Node,
}

impl Group {
    pub(crate) fn region_handler(&mut self) -> RegionHandler<'_> {
        RegionHandler {
            config: &self.config,
            members: &self.members,
            state: &self.state,
            regional: &mut self.regional,
            node: &mut self.node,
        }
    }

    /// Returns the round-trip time from which timers derive; zero in a cluster with one site.
    #[must_use]
    pub fn rtt_max(&self) -> Duration {
        self.config.rtt_max.max(self.state.regions().layout.rtt_max).max(self.regional.inherited_rtt)
    }

    /// Returns the measured links between the masters. Only the root group measures them.
    #[must_use]
    pub fn region_manager(&self) -> &RegionManager {
        &self.regional.manager
    }

    /// Whether the cluster or any of its masters names a region.
    pub(crate) fn knows_regions(&self) -> bool {
        let regions = self.state.regions();
        regions.is_enabled() || !regions.masters.is_empty() || !self.config.region.is_empty()
    }

    /// Returns `now` with the wall time on which the masters agree.
    pub(crate) fn agreed(&self, now: Now) -> Now {
        Now { wall: self.regional.manager.agreed_time(now.mono, now.wall), ..now }
    }

    /// Updates the timers and, when a round of probes is due, does the other work. `now` is this master's own time.
    pub(super) fn poll_regions(&mut self, now: Now) {
        // A cell whose voters share a region keeps local timers for Raft. Its other timers still follow `rtt_max`,
        // because its mounts may be in any region.
        let configured = if self.assignment.is_some_and(|assignment| assignment.is_local) {
            Duration::ZERO
        } else {
            self.rtt_max()
        };
        let local = local_timers(&self.config);
        self.node.set_timers(raft_multiregion::timers_for_links(local, configured, self.regional.voters_rtt));
        let regions = self.state.regions();
        // The probes also carry the clocks and the free space that the health check compares.
        let is_needed = self.knows_regions() || self.state.format_version() >= FormatVersion::OPERATIONS;
        if !is_needed || self.cell() != CellId::ROOT || !self.regional.manager.is_due(now.mono) {
            return;
        }
        let numbers = self.members.members.iter().map(|member| member.id.number());
        let members: BTreeMap<u64, &str> =
            numbers.map(|number| (number, regions.of_master(number))).collect();
        self.regional.manager.set_members(now.mono, &members);
        for member in
            self.members.members.iter().filter(|member| member.id.number() != self.config.id.number())
        {
            let probe = Some(Box::new(self.regional.manager.probe(member.id.number(), now.mono, now.wall)));
            let batch = PeerMessages { probe, epoch: self.members.epoch, ..PeerMessages::of(self.cell()) };
            self.effects.push(Effect::Send(member.id, batch));
        }
        // The remaining work is for a leader that holds its lease.
        if self.must_serve_reads(now.mono).is_err() {
            return self.regional.placement.reset();
        }
        if let Some(command) = self.region_handler().misplaced_master(now.mono) {
            // The command is safe to apply twice, and needs no ticket.
            self.own_command.get_or_insert(command.into());
        }
        if let Some(to) = self.region_handler().better_leader(now.mono) {
            self.leadership().hand_over_to(now.mono, to);
        }
    }
}

impl RegionHandler<'_> {
    /// Sets the total and free bytes of this master's metadata disk.
    pub(crate) fn set_disk_space(&mut self, space: (u64, u64)) {
        self.regional.manager.set_disk_space(space);
    }

    /// Keeps this master out of elections until every promise has expired that it can have made before its restart. A
    /// promise is the time for which a voter helps elect no other leader (`raft/node/lease.rs`).
    pub(super) fn outwait_promises(&mut self) {
        self.node.extend_silence(raft_multiregion::longest_promise(local_timers(self.config)));
    }

    /// Adopts the root group's round-trip time.
    pub(crate) fn inherit_rtt(&mut self, rtt: Duration) {
        self.regional.inherited_rtt = rtt;
    }

    /// Looks up the round-trip times to this group's voters. `root` is `None` in the root group, which measures them.
    pub(crate) fn update_voters_rtt(&mut self, root: Option<&Group>, now: Duration) {
        let manager = root.map_or(&self.regional.manager, Group::region_manager);
        let voters = self.members.members.iter().filter(|member| member.voter);
        let longest = voters.filter_map(|voter| manager.rtt_to(voter.id.number(), now)).max();
        self.regional.voters_rtt = longest.unwrap_or_default();
    }

    /// Returns the command that corrects the recorded region of one master, if any is wrong.
    fn misplaced_master(&self, now: Duration) -> Option<RegionCommand> {
        if self.state.format_version() < FormatVersion::REGIONS {
            return None;
        }
        let regions = self.state.regions();
        // A master that has left the group gets the empty region.
        let departed = regions.masters.keys().filter(|number| self.members.by_number(**number).is_none());
        let stated = self.members.members.iter().filter_map(|member| {
            Some((member.id.number(), self.regional.manager.stated_region(member.id.number(), now)?))
        });
        let mut wanted = departed.map(|number| (*number, "")).chain(stated);
        let (number, region) = wanted.find(|(number, region)| regions.of_master(*number) != *region)?;
        Some(RegionCommand::PlaceMaster { number, region: region.into() })
    }

    /// Returns a better-placed master, if the leadership should move to it now.
    fn better_leader(&mut self, now: Duration) -> Option<MasterId> {
        let regions = self.state.regions();
        let Regional { manager, placement, .. } = &mut *self.regional;
        if !regions.is_enabled() {
            placement.reset();
            return None;
        }
        let candidate = |id: MasterId| Candidate {
            id,
            region: regions.of_master(id.number()),
            reach: manager.reach(id.number(), now),
        };
        let ready =
            self.node.voters().into_iter().filter(|id| *id != self.config.id && self.node.has_caught_up(*id));
        let is_sound = |id: &MasterId| !self.node.impaired.contains(id) && !self.node.unfit.contains(id);
        let others: Vec<Candidate<'_>> = ready.filter(is_sound).map(candidate).collect();
        let to = placement.decide(now, regions, candidate(self.config.id), &others)?;
        tracing::info!(%to, region = regions.of_master(to.number()), "transferring leadership to a better-placed master");
        Some(to)
    }
}

fn local_timers(config: &GroupConfig) -> Timers {
    Timers::local(config.heartbeat, config.election, config.log_keep_bytes)
}
