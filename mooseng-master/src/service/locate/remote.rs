//! Sends the readers of a chunk that their cell cannot supply to the same content in a mirror or member.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_meta::staged_chunks::{Position, WantedExtent};
use mooseng_protocol::convert::ranges_to_wire;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion, FormatVersion, FsError, ServerId};

use super::Locator;
use crate::multiregion::extent_source::{ExtentSource, SourceReplicas};
use crate::repair::Readability;
use crate::service::metadata::call::Call;
use crate::service::metadata::changes::inode;
use crate::service::reply::addresses;
use crate::service::rounds::missing_at;

/// How long a failed reader waits for an offer if all other cells report.
const PATIENCE: Duration = Duration::from_secs(5);
/// The same if one does not, for example during its election.
const PATIENCE_WITH_SILENT_CELL: Duration = Duration::from_secs(30);

/// Replaces the locations of unreadable chunks by those that other cells have offered.
pub(in crate::service) fn redirect(
    call: &mut Call<'_>,
    state: &MetaState,
    request: &schema::LocateRequest,
    locations: &mut [pb::ChunkLocation],
) -> Result<(), CallError> {
    let groups = call.groups;
    let id = state.cell();
    let now = call.now.mono;
    let siblings = || groups.root().state().cell_map().siblings(id);
    // Earlier chunkservers would serve a newer version. After a restore, an absent server may have the newest bytes.
    if siblings().next().is_none()
        || state.format_version() < FormatVersion::INTEGRITY
        || state.timeline().holds_deletions
    {
        return Ok(());
    }
    for location in locations {
        let cell = call.cells.state(id);
        let at = (inode(request.inode), ChunkIndex::from_raw(location.index));
        let has_failed = request.unreadable && location.index == request.first_index;
        let is_unreadable = has_failed
            || cell.rounds.remote_reads.has_failed(at, now)
            || missing_at(state, &cell.ledger, at).is_some();
        let wanted = is_unreadable.then(|| call.locator(state, request.session).replaceable(at));
        let Some(wanted) = wanted.flatten() else { continue };
        let reads = &mut call.cells.state(id).rounds.remote_reads;
        if has_failed && let Some(waited) = reads.note_failure(wanted, now) {
            let all_report = siblings().all(|sibling| groups.reports().fresh(sibling.id, now).is_some());
            if waited < if all_report { PATIENCE } else { PATIENCE_WITH_SILENT_CELL } {
                return Err(FsError::LeaseHeld.into());
            }
        }
        if let Some(source) = reads.take_source(wanted, now) {
            *location = call.locator(state, request.session).remote_location(&wanted, &source);
        }
    }
    Ok(())
}

impl Locator<'_> {
    /// Describes the content at a position, unless its own copies may have bytes that no other cell has.
    fn replaceable(&self, at: Position) -> Option<WantedExtent> {
        let (chunk, row) = self.state.placed_chunk(at)?;
        let readability =
            || Readability::of(chunk, self.state, &self.cluster.registry, self.ledger, self.now.mono);
        let extent = self.state.extent_to_refetch(at)?;
        if row.lease.is_some() && !readability().needs_replacement() {
            return None;
        }
        Some(extent)
    }

    /// Returns the location of another cell's chunk. Its tokens fail as soon as that cell writes to it.
    fn remote_location(&self, wanted: &WantedExtent, source: &ExtentSource) -> pb::ChunkLocation {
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
        let length = source.patches.first().map_or(source.length, |patch| patch.below_length);
        let base = match &source.replicas {
            SourceReplicas::Copies(servers) => location(source.chunk, source.version, length, servers),
            SourceReplicas::Shards { code, shards } => {
                let address =
                    |index: u8| shards.iter().find(|shard| shard.1 == index).map(|shard| shard.0.clone());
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
