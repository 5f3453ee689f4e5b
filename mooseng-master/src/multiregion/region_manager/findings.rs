//! Names what is wrong with the regions, and what an operator should do about it.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::Regions;
use mooseng_types::{LossPolicy, RegionState, TimeNs};

use super::layout::Census;
use super::{LinkHealth, RegionManager};
use crate::multiregion::hybrid_clock::AHEAD_MAX;

/// One problem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The kind, for scripts.
    pub id: &'static str,
    /// Whether service is affected now. Otherwise it is a warning.
    pub is_error: bool,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub action: String,
}

/// Everything that the findings derive from.
#[derive(Clone, Copy, Debug)]
pub struct Survey<'a> {
    /// The replicated regions.
    pub regions: &'a Regions,
    /// The nodes.
    pub census: &'a Census,
    /// The measured links.
    pub manager: &'a RegionManager,
    /// The masters' names, by number.
    pub names: &'a BTreeMap<u64, &'a str>,
    /// The round-trip time from which the timers derive.
    pub rtt_max: Duration,
    /// How far the log's stamps are ahead of the wall clock.
    pub stamps_ahead: Duration,
}

fn warning(id: &'static str, message: String, action: &str) -> Finding {
    Finding { id, is_error: false, message, action: action.into() }
}

impl Survey<'_> {
    /// Returns all findings, the most urgent first.
    #[must_use]
    pub fn findings(&self, now: Duration, wall: TimeNs) -> Vec<Finding> {
        let mut found = Vec::new();
        if self.regions.is_enabled() {
            found.extend(self.lost());
            found.extend(self.state());
            found.extend(self.links(now));
            found.extend(self.voters());
            found.extend(self.servers());
        }
        found.extend(self.latency());
        found.extend(self.clocks(now, wall));
        found.sort_by_key(|finding| !finding.is_error);
        found
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.regions.layout.regions.iter().map(|region| region.name.as_str())
    }

    /// Whether no node of a region responds.
    fn is_silent(&self, region: &str) -> bool {
        let nodes = self.census.of(region);
        nodes.voters + nodes.servers > 0 && nodes.voters_reachable + nodes.servers_up == 0
    }

    fn lost(&self) -> impl Iterator<Item = Finding> {
        let layout = &self.regions.layout;
        self.names().filter_map(move |name| {
            let nodes = self.census.of(name);
            let holds_data = layout.protects_data() && layout.holds_data(name);
            let message = if self.is_silent(name) {
                format!("region {name} is lost: none of its nodes responds")
            } else if holds_data && nodes.servers > 0 && nodes.servers_up == 0 {
                format!("region {name} has lost all its chunkservers")
            } else {
                return None;
            };
            let writes_wait_for_operator = holds_data
                && layout.on_region_loss == LossPolicy::Wait
                && self.regions.state.degraded().is_none();
            let action = if writes_wait_for_operator {
                format!("bring it back, or let writes continue without it: mooseng region failover {name}")
            } else {
                "bring it back; it catches up by itself".into()
            };
            Some(Finding { id: "region_lost", is_error: true, message, action })
        })
    }

    fn state(&self) -> Option<Finding> {
        match &self.regions.state {
            _ if !self.regions.layout.protects_data() => None,
            RegionState::Protected => None,
            RegionState::Degraded { region, by_operator } => Some(warning(
                "region_degraded",
                format!("writes leave out region {region}, so new data may not survive the loss of another"),
                &if *by_operator {
                    format!("bring it back; if it is up: mooseng region failback {region}")
                } else {
                    "bring back the region and its links".into()
                },
            )),
            RegionState::Recovering => Some(warning(
                "region_recovering",
                "some chunks may still depend on one region".into(),
                "wait until repair has copied them: mooseng region status",
            )),
        }
    }

    fn links(&self, now: Duration) -> Vec<Finding> {
        // A region that is silent for all others is reported as lost, so its links get no findings of their own.
        let live: Vec<&str> =
            self.names().filter(|name| !self.is_silent(name) || self.is_heard(name, now)).collect();
        let pairs = live.iter().flat_map(|one| live.iter().map(move |other| (*one, *other)));
        let is_down = |from, to| self.manager.link(from, to, now) == LinkHealth::Down;
        let down = pairs.filter(|(one, other)| one < other).filter_map(|(one, other)| {
            match (is_down(one, other), is_down(other, one)) {
                (false, false) => None,
                (true, true) => Some(format!("the link between regions {one} and {other} is down")),
                (true, false) => Some(format!("the link from region {one} to {other} is down")),
                (false, true) => Some(format!("the link from region {other} to {one} is down")),
            }
        });
        down.map(|message| warning("region_link", message, "check the network between them")).collect()
    }

    /// Whether another region still receives from this one.
    fn is_heard(&self, region: &str, now: Duration) -> bool {
        self.names().any(|to| to != region && self.manager.link(region, to, now) == LinkHealth::Up)
    }

    fn voters(&self) -> Vec<Finding> {
        let (indispensable, total) = self.census.indispensable();
        let is_listed = |name: &str| self.regions.layout.get(name).is_some();
        let no_majority = indispensable.into_iter().filter(|name| is_listed(name)).map(|name| {
            let voters = self.census.of(name).voters;
            warning(
                "region_layout",
                format!(
                    "the loss of region {name}, with {voters} of the {total} voters, would leave no majority"
                ),
                "spread the voters over three regions, as 1+1+1 or 2+2+1",
            )
        });
        let outside = self.census.nodes.iter().filter(|(name, count)| count.voters > 0 && !is_listed(name));
        let outside = outside.map(|(name, nodes)| {
            warning(
                "region_layout",
                format!("{} of the voters {}", nodes.voters, unlisted(name, "region of the cluster")),
                "set `region` in their configuration and restart them, or add their region",
            )
        });
        no_majority.chain(outside).collect()
    }

    fn servers(&self) -> Vec<Finding> {
        let layout = &self.regions.layout;
        if !layout.protects_data() {
            let message = "fewer than two regions hold data, so it would not survive a region's loss".into();
            return vec![warning(
                "region_layout",
                message,
                "start chunkservers in another region, and add it",
            )];
        }
        let empty = layout.data_regions().filter(|name| self.census.of(name).servers == 0).map(|name| {
            warning(
                "region_layout",
                format!("region {name} has no chunkserver"),
                "start one, or add the region again with --tiebreaker",
            )
        });
        let outside =
            self.census.nodes.iter().filter(|(name, count)| count.servers > 0 && !layout.holds_data(name));
        let outside = outside.map(|(name, nodes)| {
            warning(
                "region_layout",
                format!("{} of the chunkservers {}", nodes.servers, unlisted(name, "region that holds data")),
                "set `region` in their configuration and restart them, add their region, or drain them",
            )
        });
        empty.chain(outside).collect()
    }

    fn latency(&self) -> Option<Finding> {
        let measured = self.census.rtt.as_millis();
        let allowed = self.rtt_max.as_millis();
        self.census.exceeds(self.rtt_max).then(|| {
            let message = format!("masters are {measured}ms apart, but timers allow for {allowed}ms");
            warning(
                "region_latency",
                message,
                "check the network, or raise the limit: mooseng region set --rtt-max TIME",
            )
        })
    }

    fn clocks(&self, now: Duration, wall: TimeNs) -> Vec<Finding> {
        let skews = self.manager.skews(now, wall).into_iter().filter(|skew| skew.is_excessive());
        let skewed = skews.map(|skew| {
            let name = self.names.get(&skew.master).copied().unwrap_or("a master");
            let seconds = skew.ns.unsigned_abs() as f64 / 1e9;
            let way = if skew.ns > 0 { "ahead of" } else { "behind" };
            let message = format!("the clock of {name} is {seconds:.1}s {way} the other masters");
            warning("clock_skew", message, "run NTP on it; file times depend on the clocks of the masters")
        });
        let ahead = (self.stamps_ahead > AHEAD_MAX).then(|| {
            let message = format!("new file times are {}s ahead of the clock", self.stamps_ahead.as_secs());
            warning(
                "clock_skew",
                message,
                "check the masters' clocks; file times follow them again within five minutes",
            )
        });
        skewed.chain(ahead).collect()
    }
}

/// Says that nodes name this region, which is not of the wanted kind. A chunkserver may report any text.
fn unlisted(region: &str, wanted: &str) -> String {
    if region.is_empty() { "name no region".into() } else { format!("name {region:?}, which is no {wanted}") }
}
