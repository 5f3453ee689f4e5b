//! Collects the bytes on the chunkservers' disks for `replicas_agree` and `no_write_hole`. Every replica or byte range
//! that those invariants do not compare is excluded here, with its reason.

use std::collections::BTreeSet;

use mooseng_chunkserver::Request;
use mooseng_meta::MetaState;
use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersion, ReplicaId};

use super::World;
use crate::invariants::Contents;
use crate::server::{self, Server};

/// The facts about past writes that justify an exception to an invariant.
#[derive(Debug, Default)]
pub(super) struct WriteHistory {
    /// Chunks for which a full server refused a change below [`FormatVersion::ADMINISTRATION`].
    uneven: BTreeSet<ChunkId>,
    /// The versions under which clients wrote shards.
    pub(super) shard_versions: BTreeSet<(ChunkId, ChunkVersion)>,
}

impl World {
    /// Records a request that a chunkserver has served, or has refused while its disk was full.
    pub(super) fn record_write(&mut self, request: &Request, was_full: bool) {
        let chunk = match request {
            Request::Write(write) if write.part > 0 => {
                let version = (ChunkId::from_raw(write.chunk), ChunkVersion::from_raw(write.version));
                self.writes.shard_versions.insert(version);
                return;
            }
            Request::Write(write) => write.chunk,
            Request::Truncate(truncate) => truncate.chunk,
            _ => return,
        };
        if was_full && self.level.level() < FormatVersion::ADMINISTRATION {
            self.writes.uneven.insert(ChunkId::from_raw(chunk));
        }
    }

    /// Checks an invariant against the bytes on disk.
    pub(super) fn check_contents(&self, invariant: fn(&MetaState, &Contents) -> Vec<String>) {
        let mut contents = Contents::new();
        for row in self.state_of(CellId::ROOT).map(MetaState::servers).unwrap_or_default() {
            let server = server::index_of(&row.address).and_then(|index| self.servers.get(&index));
            let Some(server) = server else { continue };
            let mut replicas = server.contents();
            replicas.retain(|(header, _)| !self.may_differ(server, header.part));
            for (header, data) in &mut replicas {
                let Some(end) = self.comparable_length(header.part) else { continue };
                data.iter_mut().for_each(|(from, bytes)| bytes.truncate(end.saturating_sub(*from)));
            }
            contents.insert(row.server, replicas);
        }
        let states = self.cells().into_iter().filter_map(|cell| self.state_of(cell));
        let problems = states.flat_map(|state| invariant(state, &contents));
        problems.for_each(|problem| self.report_violation(problem));
    }

    /// Whether a replica may differ from the others without any row recording it.
    fn may_differ(&self, server: &Server, replica: ReplicaId) -> bool {
        // The simulator flipped a bit in this very replica, which stays unnoticed until it is read.
        if server.corrupted.contains(&replica) {
            return true;
        }
        // A server that crashes while writing a corrupted copy accepts its data, and repair may then copy it.
        let may_spread = self.oracles.values().any(|oracle| oracle.borrow().corruption_may_pass)
            && self.servers.values().any(|other| other.corrupted.contains(&replica));
        // A full server refused a change that others took, and rows of that format version cannot record it.
        let is_uneven = self.writes.uneven.contains(&replica.chunk());
        replica.is_full_copy() && (may_spread || is_uneven)
    }

    /// Returns the valid length of a full copy whose later bytes may differ. Conversion builds each copy up to the
    /// length that the chunk has then, so copies built before and after a truncation differ beyond it.
    fn comparable_length(&self, replica: ReplicaId) -> Option<usize> {
        let chunk = replica.chunk();
        let row = self.state_of(chunk.cell())?.chunk(chunk)?;
        let was_converted = self.reshaped.iter().any(|(other, _)| *other == chunk);
        let was_truncated = self.oracles.get(&chunk.cell())?.borrow().truncated.contains(&row.inode);
        (replica.is_full_copy() && was_converted && was_truncated).then_some(row.valid_length as usize)
    }
}
