//! Decides which changes to the regions are possible, given the cluster's nodes.
//!
//! A layout that cannot keep its promise is refused. One that is merely incomplete is accepted, because a cluster is
//! stretched step by step; [`findings`](super::findings) then says what is missing. A change is judged only by what it
//! makes worse, so an operator can always adjust a cluster that is in a bad state.
//!
//! The *promise* of a layout with two or more data regions is that the data survives the loss of any one and, with
//! automatic failover, that the service does too.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::Regions;
use mooseng_types::region::check_name;
use mooseng_types::{LossPolicy, Region, RegionError, RegionLayout, RegionState};

use crate::multiregion::raft_multiregion::indispensable;

/// The round-trip time of a cluster whose operator has given none.
const RTT_DEFAULT: Duration = Duration::from_millis(100);

/// The nodes in one region.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Nodes {
    /// Masters that vote.
    pub voters: usize,
    /// Of these, the ones from which messages arrive.
    pub voters_reachable: usize,
    /// Registered chunkservers.
    pub servers: usize,
    /// Of these, the ones that are up.
    pub servers_up: usize,
}

/// The cluster's nodes.
#[derive(Clone, Debug, Default)]
pub struct Census {
    /// The nodes by the region that they name, which need not be listed, and is empty if they name none.
    pub nodes: BTreeMap<String, Nodes>,
    /// The longest measured round-trip time between two masters.
    pub rtt: Duration,
}

impl Census {
    /// Returns the nodes in a region.
    #[must_use]
    pub fn of(&self, region: &str) -> Nodes {
        self.nodes.get(region).copied().unwrap_or_default()
    }

    /// Returns the regions whose loss leaves no majority, and the number of all voters.
    #[must_use]
    pub fn indispensable(&self) -> (Vec<&str>, usize) {
        let voters: BTreeMap<&str, usize> = self
            .nodes
            .iter()
            .filter(|(_, count)| count.voters > 0)
            .map(|(name, count)| (name.as_str(), count.voters))
            .collect();
        (indispensable(&voters), voters.values().sum())
    }

    /// Whether the masters are too far apart for timers that derive from `rtt_max`. The timers have some margin.
    #[must_use]
    pub fn exceeds(&self, rtt_max: Duration) -> bool {
        self.rtt > rtt_max * 5 / 4 + Duration::from_millis(25)
    }
}

/// An operator's change to the layout.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change {
    /// Regions to add, or whose attributes to replace.
    pub add: Vec<Region>,
    /// Regions to remove.
    pub remove: Vec<String>,
    /// The preferred region; empty for none.
    pub preferred: Option<String>,
    /// The round-trip time.
    pub rtt_max: Option<Duration>,
    /// Who declares a region lost.
    pub on_region_loss: Option<LossPolicy>,
}

/// Why a change is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The layout is malformed.
    #[error(transparent)]
    Malformed(#[from] RegionError),
    /// The region is not listed.
    #[error("the cluster has no region {0:?}: see mooseng region list")]
    Unknown(String),
    /// Two sites with automatic failover.
    #[error(
        "two regions cannot fail over automatically, because the loss of one of them leaves no majority of the masters: add a third region first or in the same command (--tiebreaker suffices), or give --on-region-loss wait"
    )]
    TwoSites,
    /// One region's loss leaves no majority.
    #[error(
        "region {region} has {voters} of the {total} voters, so its loss leaves no majority: remove masters there or add masters elsewhere (1+1+1 or 2+2+1), or give --on-region-loss wait"
    )]
    Majority {
        /// The region.
        region: String,
        /// Its voters.
        voters: usize,
        /// All voters.
        total: usize,
    },
    /// A data region has no chunkserver.
    #[error(
        "region {0} has no chunkserver, so writes could not keep a copy there: start one with region = \"{0}\" first, or add the region with --tiebreaker"
    )]
    NoServers(String),
    /// A region to remove still has voters.
    #[error("region {0} still has voters: remove them first with `mooseng cluster remove-master NAME`")]
    HasVoters(String),
    /// The round-trip time is below the measured one.
    #[error(
        "the masters are {}ms apart, and could not keep a leader with timers for {}ms: give a higher --rtt-max, or remove the distant masters first",
        measured.as_millis(), given.as_millis()
    )]
    Rtt {
        /// The measured time.
        measured: Duration,
        /// The requested time.
        given: Duration,
    },
    /// The region's loss does not concern data.
    #[error("region {0} is not one of two or more regions that hold data, so no write waits for it")]
    NoData(String),
    /// Another region is degraded.
    #[error(
        "region {0} is declared lost already, and only one region can be left out: bring it back, or remove it"
    )]
    OtherDegraded(String),
    /// No other region could take the writes.
    #[error("no chunkserver is up in any other data region than {0}: start one first")]
    NoSurvivor(String),
    /// The region is not degraded.
    #[error("region {0} is not declared lost")]
    NotDegraded(String),
    /// The region is still away.
    #[error(
        "no chunkserver is up in region {0}, so writes would wait for it again: start its chunkservers first"
    )]
    StillAway(String),
}

/// Returns the layout after a change. `configured_rtt` is the leader's own setting, which a first region inherits.
pub fn change(
    old: &RegionLayout,
    change: &Change,
    census: &Census,
    configured_rtt: Duration,
) -> Result<RegionLayout, Refusal> {
    let mut new = old.clone();
    for name in &change.remove {
        listed(old, name)?;
        new.regions.retain(|region| region.name != *name);
        new.preferred.take_if(|preferred| preferred == name);
    }
    for region in &change.add {
        new.regions.retain(|known| known.name != region.name);
        new.regions.push(region.clone());
    }
    new.regions.sort();
    if let Some(preferred) = &change.preferred {
        new.preferred = if preferred.is_empty() { None } else { Some(preferred.clone()) };
    }
    let initial_rtt = if configured_rtt.is_zero() { RTT_DEFAULT } else { configured_rtt };
    let is_first = old.regions.is_empty() && old.rtt_max.is_zero() && !new.regions.is_empty();
    let is_last = new.regions.is_empty() && !old.regions.is_empty();
    // Unless the operator gives a round-trip time, the first region sets one and the removal of the last resets it.
    new.rtt_max = match change.rtt_max {
        Some(given) => given,
        None if is_first => initial_rtt,
        None if is_last => Duration::ZERO,
        None => old.rtt_max,
    };
    new.on_region_loss = change.on_region_loss.unwrap_or(old.on_region_loss);
    new.check()?;

    if (is_first || new.rtt_max < old.rtt_max) && census.exceeds(new.rtt_max) {
        return Err(Refusal::Rtt { measured: census.rtt, given: new.rtt_max });
    }
    let has_voters = |name: &&String| new.get(name).is_none() && census.of(name).voters > 0;
    if !is_last && let Some(name) = change.remove.iter().find(has_voters) {
        return Err(Refusal::HasVoters(name.clone()));
    }
    let known = impossibilities(old, census);
    match impossibilities(&new, census).into_iter().find(|impossibility| !known.contains(impossibility)) {
        Some(introduced) => Err(introduced),
        None => Ok(new),
    }
}

/// Returns the reasons why these nodes cannot keep the layout's promise.
fn impossibilities(layout: &RegionLayout, census: &Census) -> Vec<Refusal> {
    let mut found = Vec::new();
    if !layout.protects_data() {
        return found;
    }
    let is_auto = layout.on_region_loss == LossPolicy::Auto;
    if is_auto && layout.regions.len() == 2 {
        found.push(Refusal::TwoSites);
    }
    // While a region has no voter yet, the layout is incomplete rather than wrong.
    if is_auto && layout.regions.iter().all(|region| census.of(&region.name).voters > 0) {
        let (regions, total) = census.indispensable();
        let regions = regions.into_iter().filter(|name| layout.get(name).is_some());
        found.extend(regions.map(|region| Refusal::Majority {
            region: region.into(),
            voters: census.of(region).voters,
            total,
        }));
    }
    let empty = layout.data_regions().filter(|name| census.of(name).servers == 0);
    found.extend(empty.map(|name| Refusal::NoServers(name.into())));
    found
}

/// Returns the state in which an operator has declared this region lost.
pub fn failover(regions: &Regions, region: &str, census: &Census) -> Result<RegionState, Refusal> {
    let layout = &regions.layout;
    listed(layout, region)?;
    if !layout.protects_data() || !layout.holds_data(region) {
        return Err(Refusal::NoData(region.into()));
    }
    if let Some(other) = regions.state.degraded().filter(|other| *other != region) {
        return Err(Refusal::OtherDegraded(other.into()));
    }
    if !layout.data_regions().any(|other| other != region && census.of(other).servers_up > 0) {
        return Err(Refusal::NoSurvivor(region.into()));
    }
    Ok(RegionState::Degraded { region: region.into(), by_operator: true })
}

/// Returns the state in which this region is no longer left out.
pub fn failback(regions: &Regions, region: &str, census: &Census) -> Result<RegionState, Refusal> {
    listed(&regions.layout, region)?;
    if regions.state.degraded() != Some(region) {
        Err(Refusal::NotDegraded(region.into()))
    } else if census.of(region).servers_up == 0 {
        Err(Refusal::StillAway(region.into()))
    } else {
        Ok(RegionState::Recovering)
    }
}

/// Checks that the name is valid, and that the layout has such a region.
fn listed(layout: &RegionLayout, name: &str) -> Result<(), Refusal> {
    check_name(name)?;
    if layout.get(name).is_some() { Ok(()) } else { Err(Refusal::Unknown(name.into())) }
}

/// Describes the differences between two layouts.
#[must_use]
pub fn describe(old: &RegionLayout, new: &RegionLayout) -> Vec<String> {
    let role = |region: &Region| if region.holds_data { "holds data" } else { "hosts only a voter" };
    let added = new.regions.iter().filter(|region| old.get(&region.name) != Some(region));
    let mut notes: Vec<String> =
        added.map(|region| format!("region {} {}", region.name, role(region))).collect();
    let removed = old.regions.iter().filter(|region| new.get(&region.name).is_none());
    notes.extend(removed.map(|region| format!("region {} is removed", region.name)));
    if new.preferred != old.preferred {
        let prefer = |name| format!("the leader prefers region {name}");
        notes.push(new.preferred.as_ref().map_or_else(|| "no region is preferred".into(), prefer));
    }
    if new.rtt_max != old.rtt_max {
        notes.push(format!("timers allow for a round trip of {}ms", new.rtt_max.as_millis()));
    }
    match new.on_region_loss {
        same if same == old.on_region_loss => {}
        LossPolicy::Auto => notes.push("the leader declares a lost region".into()),
        LossPolicy::Wait => notes.push("writes wait until an operator declares a lost region".into()),
    }
    if old.protects_data() && !new.protects_data() {
        notes.push("data no longer survives the loss of a region".into());
    }
    notes
}
