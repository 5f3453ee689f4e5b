//! Enforces the [rule of regions](crate::protection) on every change of a chunk's servers.

use core::net::IpAddr;

use mooseng_types::{FsError, RegionState, ServerId, Topology};

use crate::key;
use crate::layout::Layout;
use crate::regions::Regions;
use crate::server::ServerRow;
use crate::tables::{Goals, GoalsMut};

impl Goals<'_> {
    /// Returns a server's region, from its registration or else from the topology; empty if it has none.
    fn region_of(self, server: ServerId) -> String {
        let Some(row) = self.tables.row::<ServerRow>(&key::server(server)) else { return String::new() };
        if !row.place.region.is_empty() || !row.place.rack.is_empty() {
            return row.place.region;
        }
        let host = row.address.rsplit_once(':').map_or(row.address.as_str(), |(host, _)| host);
        let located = host.trim_matches(['[', ']']).parse().ok().and_then(|address: IpAddr| {
            Some(self.tables.row::<Topology>(&key::TOPOLOGY)?.site(address)?.region.clone())
        });
        located.unwrap_or_default()
    }

    /// Whether `needed` of these servers remain after the loss of any region. Always true without regions.
    pub(crate) fn survive(self, servers: &[ServerId], needed: usize) -> bool {
        self.tables.regions.protection().is_none_or(|rule| {
            let regions: Vec<String> = servers.iter().map(|server| self.region_of(*server)).collect();
            rule.survives(regions.iter().map(String::as_str), needed)
        })
    }

    /// Whether a chunk with this layout survives the loss of any region.
    pub(crate) fn survives(self, layout: &Layout) -> bool {
        match layout {
            Layout::Copies(servers) => self.survive(servers, 1),
            Layout::Striped(stripe) => self.survive(stripe.servers(), stripe.k().into()),
        }
    }

    /// Whether no chunk may depend on one region now.
    pub(crate) fn is_protected(self) -> bool {
        self.tables.regions.protection().is_some_and(|rule| rule.is_protected())
    }

    /// Whether a write chain may consist of these servers. During recovery the leader decides.
    pub(crate) fn may_write_to(self, chain: &[ServerId]) -> bool {
        match self.tables.regions.protection().map(|rule| rule.state) {
            None | Some(RegionState::Recovering) => true,
            Some(RegionState::Protected) => self.survive(chain, 1),
            Some(RegionState::Degraded { region, .. }) => {
                chain.iter().any(|server| self.region_of(*server) != *region)
            }
        }
    }

    /// Refuses a repair step whose result would break the rule.
    pub(crate) fn must_allow(self, after: &Layout) -> Result<(), FsError> {
        if self.is_protected() && !self.survives(after) { Err(FsError::NotPermitted) } else { Ok(()) }
    }
}

impl GoalsMut<'_> {
    /// Records that a chunk's layout changes, or that the chunk is new (`before` is `None`). If it becomes dependent on
    /// one region during recovery, the generation rises, which voids a decision to end the recovery that is already in
    /// the log.
    pub(crate) fn note_layout(&mut self, before: Option<&Layout>, after: &Layout) {
        let is_exposed = self.tables.regions.state == RegionState::Recovering
            && !self.tables.goals().survives(after)
            && before.is_none_or(|before| self.tables.goals().survives(before));
        if is_exposed {
            self.put_regions(Regions {
                generation: self.tables.regions.generation + 1,
                ..self.tables.regions.clone()
            });
        }
    }
}
