//! Describes where a mirror or member has the content of a chunk.

use mooseng_meta::staged_chunks::{Position, WantedExtent};
use mooseng_protocol::convert::ranges_to_wire;
use mooseng_protocol::pb;
use mooseng_types::{ChunkId, ChunkVersion, ServerId};

use super::Locator;
use crate::multiregion::extent_source::{ExtentSource, SourceReplicas};
use crate::repair::Readability;
use crate::service::reply_parts::addresses;

impl Locator<'_> {
    /// Describes the content at a position, so that another cell can be asked for it. A leased chunk may have bytes
    /// that no other cell has, so it gives `None` unless its copies need replacement anyway.
    pub(in crate::service) fn replaceable(&self, at: Position) -> Option<WantedExtent> {
        let (chunk, row) = self.state.imports().placed_chunk(at)?;
        let readability =
            || Readability::of(chunk, self.state, &self.cluster.registry, self.ledger, self.now.mono);
        let extent = self.state.imports().extent_to_refetch(at)?;
        if row.lease.is_some() && !readability().needs_replacement() {
            return None;
        }
        Some(extent)
    }

    /// Returns the location of another cell's chunk. Its tokens fail as soon as that cell writes to it.
    pub(in crate::service) fn remote_location(
        &self,
        wanted: &WantedExtent,
        source: &ExtentSource,
    ) -> pb::ChunkLocation {
        let location =
            |chunk: ChunkId, version: ChunkVersion, length: u32, servers: &[String]| pb::ChunkLocation {
                index: wanted.index.raw(),
                chunk: chunk.raw(),
                version: version.raw(),
                valid_length: length.min(wanted.valid_length),
                servers: self.servers_at(servers),
                token: self.cluster.tokens.for_reading_exactly(self.now, self.session, chunk, version),
                ..Default::default()
            };
        // The extent is a base chunk under zero or more patches, the lowest first. Each patch records the length of the
        // layer beneath it, and `source.length` is that of the top layer.
        let length = source.patches.first().map_or(source.length, |patch| patch.below_length);
        let base = match &source.replicas {
            SourceReplicas::Copies(servers) => location(source.chunk, source.version, length, servers),
            SourceReplicas::Shards { code, shards } => {
                let address = |index: u8| {
                    shards.iter().find(|(_, held)| *held == index).map(|(address, _)| address.clone())
                };
                let servers =
                    Vec::from_iter((1..=code.shards()).map(|index| address(index).unwrap_or_default()));
                pb::ChunkLocation {
                    data_parts: code.data().into(),
                    ..location(source.chunk, source.version, length, &servers)
                }
            }
        };
        let lengths = source.patches.iter().skip(1).map(|upper| upper.below_length).chain([source.length]);
        source.patches.iter().zip(lengths).fold(base, |base, (patch, length)| {
            let below = pb::Below { chunk: Some(Box::new(base)), patched: ranges_to_wire(&patch.patched) };
            pb::ChunkLocation {
                below: Some(Box::new(below)),
                ..location(patch.chunk, patch.version, length, &patch.addresses)
            }
        })
    }

    /// Identifies servers by their addresses. An unknown one keeps its position, and counts as unreachable.
    fn servers_at(&self, wanted: &[String]) -> Vec<pb::ServerAddress> {
        let identify = |address: &String| {
            let known = self.cluster.registry.server_at(address);
            known.map_or((ServerId::from_raw(0), String::new()), |id| (id, address.clone()))
        };
        addresses(self.cluster, self.state, wanted.iter().map(identify).collect())
    }
}
