//! Follows the regions: supplies the [failover](crate::multiregion::failover) core with the leader's observations, and
//! proposes the state that it decides on.

use std::time::Duration;

use mooseng_meta::{Protection, RegionCommand, ServerMode};
use mooseng_types::RegionLayout;

use super::{Round, Worker};
use crate::multiregion::failover::{Chunks, Observation};
use crate::multiregion::placement::Links;
use crate::multiregion::region_manager::{LinkHealth, RegionManager};
use crate::repair::{Availability, Scope};

/// The failover worker. Its memory of failures is in the ledger, where grants add to it.
#[derive(Debug, Default)]
pub(super) struct FollowRegions {
    /// The layout, the registry's placement version and whether a region was degraded when the last pass began.
    assessed_for: Option<(RegionLayout, (u64, bool))>,
    /// Whether the cluster was Protected in the last round.
    was_protected: bool,
}

impl Worker for FollowRegions {
    fn name(&self) -> &'static str {
        "failover"
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let regions = round.group.state().regions();
        let Some(rule) = regions.protection() else {
            // The rule of regions does not apply. If it did until now, what was derived from it is cleared.
            if self.assessed_for.is_some() {
                self.assessed_for = None;
                round.registry.links = Links::default();
                round.ledger.dependent = Default::default();
                round.ledger.sweep_rows();
            }
            return;
        };
        round.registry.links = links(rule.layout, round.group.region_manager(), round.now);
        let version = (round.registry.placement_version(), rule.state.degraded().is_some());
        if self.assessed_for.as_ref().is_none_or(|(layout, seen)| layout != rule.layout || *seen != version) {
            self.assessed_for = Some((rule.layout.clone(), version));
            round.ledger.sweep_rows();
        }
        // A dependent chunk would not survive the loss of some region. Protection forbids removing its lost copies,
        // which is its first repair step. So once protection ends, these chunks are assessed again.
        if self.was_protected && !rule.is_protected() {
            round.ledger.sweeps.request(Scope::Dependent);
        }
        self.was_protected = rule.is_protected();
        let until = round.registry.congestion.silence_until(round.now);
        round.ledger.failover.silence_until = (until < round.now).then_some(until);
        let seen = Observation {
            state: rule.state,
            policy: rule.layout.on_region_loss,
            regions: &round.registry.regions(rule, round.now),
            chunks: chunks(round, rule),
        };
        if let Some(state) = round.ledger.failover.decide(round.now, &seen) {
            let dependent_chunks = round.ledger.dependent.len();
            tracing::warn!(from = %rule.state, to = %state, dependent_chunks, "changing the state of the regions");
            round.propose(RegionCommand::SetState { generation: regions.generation, state });
        }
    }
}

/// Returns the links as the masters have measured them.
fn links(layout: &RegionLayout, manager: &RegionManager, now: Duration) -> Links {
    let mut links = Links::default();
    for (at, one) in layout.regions.iter().enumerate() {
        for other in layout.regions.iter().skip(at + 1) {
            let one = one.name.as_str();
            let other = other.name.as_str();
            if [manager.link(one, other, now), manager.link(other, one, now)].contains(&LinkHealth::Down) {
                links.set_down(one, other);
            } else {
                links.set_up(one, other, manager.rtt(one, other));
            }
        }
    }
    links
}

/// Returns the condition of the chunks. They are not known to be clean while a server's copies are taken on trust.
fn chunks(round: &Round<'_>, rule: Protection<'_>) -> Chunks {
    let has_undecided_server = round.registry.iter().any(|(server, known)| {
        let is_excused = matches!(known.mode, ServerMode::Maintenance { .. });
        let is_undecided = match round.ledger.availabilities.of(server) {
            Availability::Serving => !(known.is_up(round.now) && known.has_reported(round.group.cell())),
            Availability::Away => !is_excused,
            Availability::Missed | Availability::Gone => false,
        };
        is_undecided && rule.layout.holds_data(&known.place.region)
    });
    if !round.ledger.dependent.is_empty() {
        Chunks::Dependent
    } else if has_undecided_server || !round.ledger.is_complete() {
        Chunks::Unknown
    } else {
        Chunks::Clean
    }
}
