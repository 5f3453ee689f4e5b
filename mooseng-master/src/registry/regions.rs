//! The registry's view of regions: where servers and clients are, and in which order to use servers.

use std::net::IpAddr;
use std::time::Duration;

use mooseng_meta::{Layout, Protection, ServerMode};
use mooseng_types::{CellId, ChunkId, ReplicaId, ServerId};

use super::{KnownServer, Registry};
use crate::multiregion::failover::RegionView;
use crate::multiregion::placement::Place;
use crate::multiregion::placement::protection::span;

/// How long a server stays at the end of write chains after one has broken behind it.
const CHAIN_END_FOR: Duration = Duration::from_mins(10);

impl Registry {
    /// Returns a server's region; empty if it has none or is unknown.
    pub(crate) fn region_of(&self, server: ServerId) -> &str {
        self.servers.get(&server).map_or("", |known| &known.place.region)
    }

    /// Iterates over the servers of a region.
    pub(crate) fn in_region(&self, region: &str) -> impl Iterator<Item = &KnownServer> {
        self.servers.values().filter(move |known| known.place.region == region)
    }

    /// Returns the distance between two servers' regions, by which nearer servers are preferred.
    pub(crate) fn distance(&self, from: ServerId, to: ServerId) -> Duration {
        self.links.distance(self.region_of(from), self.region_of(to))
    }

    /// Returns how many data regions these servers are in, up to the two that full copies need.
    pub(crate) fn span<'s>(
        &self,
        rule: Protection<'_>,
        servers: impl IntoIterator<Item = &'s ServerId>,
    ) -> usize {
        span(rule, servers.into_iter().map(|server| self.region_of(*server)))
    }

    /// Whether the replicas of a layout that `is_present` accepts survive the loss of any region.
    pub(crate) fn survives(
        &self,
        rule: Protection<'_>,
        chunk: ChunkId,
        layout: &Layout,
        is_present: impl Fn(ServerId, ReplicaId) -> bool,
    ) -> bool {
        let present = layout.replicas(chunk).filter(|(server, replica)| is_present(*server, *replica));
        let needed = layout.code().map_or(1, |code| code.data().into());
        rule.survives(present.map(|(server, _)| self.region_of(server)), needed)
    }

    /// Returns the data regions that have chunkservers.
    pub(crate) fn regions<'a>(&self, rule: Protection<'a>, now: Duration) -> Vec<RegionView<'a>> {
        let is_up = |name| self.in_region(name).any(|known| known.is_up(now));
        let serves = |known: &KnownServer| {
            known.is_up(now) && known.has_reported(CellId::ROOT) && known.mode == ServerMode::Normal
        };
        let view = |name| RegionView {
            name,
            heard: self.in_region(name).filter_map(|known| known.heard).max(),
            is_up: is_up(name),
            is_serving: self.in_region(name).any(serves),
            is_cut: rule.layout.data_regions().any(|other| self.links.is_down(name, other) && is_up(other)),
        };
        rule.layout.data_regions().filter(|name| self.in_region(name).next().is_some()).map(view).collect()
    }

    /// Returns the location of a client that has named its region. Its address refines that, unless it is also in use
    /// in another region, as behind a tunnel or a proxy.
    pub(crate) fn location_in<'a>(&'a self, region: &'a str, address: Option<IpAddr>) -> Place<'a> {
        let is_ambiguous = |address: &IpAddr| {
            self.servers.values().any(|known| known.ip == Some(*address) && known.place.region != region)
        };
        let address = address.map(|address| address.to_canonical()).filter(|address| !is_ambiguous(address));
        let found =
            address.and_then(|address| self.location_of(address)).filter(|place| place.region == region);
        found.unwrap_or(Place { region, rack: "", host: "" })
    }

    /// Records that a write chain has broken between two servers. [`Self::chain`] then puts the sender late.
    pub(crate) fn record_broken_chain(&mut self, sender: ServerId, successor: ServerId, now: Duration) {
        if self.servers.contains_key(&sender) {
            self.broken_chains.record(Some(sender), successor, now);
        }
    }

    /// Like [`Self::addresses`], but the usable servers start in the writer's region and cross each link once. A server
    /// after which a chain has broken comes late, so that it need not forward.
    pub(crate) fn chain(
        &self,
        writer: &str,
        chunk: ChunkId,
        servers: &[ServerId],
        now: Duration,
    ) -> Vec<(ServerId, String)> {
        let mut chain = self.addresses(chunk, servers, now);
        let is_usable = |(id, _): &&(ServerId, String)| {
            self.servers.get(id).is_some_and(|known| known.is_up(now)) && !self.has_in_doubt(*id, chunk)
        };
        let usable_count = chain.iter().take_while(is_usable).count();
        let broke_at =
            |id: &ServerId| self.broken_chains.last_as_source(*id).filter(|at| now < *at + CHAIN_END_FOR);
        // `None` sorts first, so the servers without a recent break lead, and the one with the latest break is last.
        chain[..usable_count].sort_by_key(|(id, _)| broke_at(id));
        if !self.links.is_empty() {
            self.links.order_chain(writer, &mut chain[..usable_count], |(id, _)| self.region_of(*id));
        }
        chain
    }
}
