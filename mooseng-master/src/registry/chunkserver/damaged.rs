//! Damaged replicas whose intact blocks their server can still read. They count as lost, and are sources for block-level reads and repair.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, ServerId};

use super::KnownServer;
use crate::registry::{Registry, Report};

/// The maximum number of bad blocks that a chunkserver reports for one replica.
const BAD_BLOCKS_MAX: usize = 16;

/// The version of a damaged replica, and blocks that are known to be bad.
type Damage = (ChunkVersion, Vec<u32>);

/// The damaged replicas of one server. An entry outlasts the repair of its replica: until the chunk's row lists the new copy, readers
/// find that copy only through the entry.
#[derive(Debug, Default)]
pub(in crate::registry) struct DamagedReplicas {
    replicas: BTreeMap<ReplicaId, Damage>,
    /// The entries of a full report that is not yet complete.
    staged: BTreeMap<ReplicaId, Damage>,
}

impl KnownServer {
    /// Records the damaged replicas that came with `report`, which the registry must receive next.
    pub fn report_damaged(&mut self, report: &Report, damaged: Vec<(ReplicaId, Damage)>) {
        let DamagedReplicas { replicas, staged } = &mut self.damaged;
        for replica in &report.lost {
            replicas.remove(replica);
        }
        let target = if report.full { &mut *staged } else { &mut *replicas };
        for (replica, (version, mut bad_blocks)) in damaged {
            bad_blocks.truncate(BAD_BLOCKS_MAX);
            target.insert(replica, (version, bad_blocks));
        }
        if report.full && report.last {
            *replicas = std::mem::take(staged);
        }
    }

    fn damaged_of(&self, chunk: ChunkId) -> impl Iterator<Item = (&ReplicaId, &Damage)> {
        self.damaged
            .replicas
            .range(ReplicaId::full_copy(chunk)..)
            .take_while(move |(replica, _)| replica.chunk() == chunk)
    }
}

impl Registry {
    /// Notes whether a server has damaged replicas, after a report. A search then asks only those that have.
    pub(in crate::registry) fn follow_damage(&mut self, id: ServerId) {
        if self.get(id).is_some_and(|server| !server.damaged.replicas.is_empty()) {
            self.with_damage.insert(id);
        } else {
            self.with_damage.remove(&id);
        }
    }

    fn with_damage(&self) -> impl Iterator<Item = (ServerId, &KnownServer)> {
        self.with_damage.iter().filter_map(|id| Some((*id, self.get(*id)?)))
    }

    /// The damaged replicas of a chunk that have not been repaired: server, index, version and known bad blocks.
    pub fn damaged(&self, chunk: ChunkId) -> impl Iterator<Item = (ServerId, u8, ChunkVersion, &[u32])> {
        self.with_damage().flat_map(move |(id, server)| {
            let unrepaired =
                server.damaged_of(chunk).filter(move |(replica, _)| self.copy(id, **replica).is_none());
            unrepaired.map(move |(replica, (version, bad))| (id, replica.index(), *version, bad.as_slice()))
        })
    }

    /// The address and index of every replica of this version that a repair can read now, the undamaged ones first.
    pub fn repair_sources(
        &self,
        chunk: ChunkId,
        version: ChunkVersion,
        now: Duration,
    ) -> impl Iterator<Item = (String, u8)> {
        let whole = self.replicas(chunk).into_iter().filter(|(.., copy)| !copy.in_doubt);
        let whole = whole.map(|(server, index, copy)| (server, index, copy.version));
        let damaged = self.damaged(chunk).map(|(server, index, version, _)| (server, index, version));
        whole.chain(damaged).filter(move |(.., stored)| *stored == version).filter_map(
            move |(id, index, _)| {
                let server = self.get(id).filter(|server| server.is_up(now))?;
                Some((server.address.clone(), index))
            },
        )
    }

    /// Appends the servers that have a damaged copy of this version to a reader's list of copies, of which the first
    /// `nearest` are preferred. The row drops such a server before the remaining copies are known to have all blocks,
    /// so a reader may still need it.
    #[must_use]
    pub fn with_damaged_copies(
        &self,
        (mut servers, nearest): (Vec<(ServerId, String)>, u32),
        chunk: ChunkId,
        version: ChunkVersion,
    ) -> (Vec<(ServerId, String)>, u32) {
        let listed = servers.len();
        for (id, server) in self.with_damage() {
            let damaged = server.damaged.replicas.get(&ReplicaId::full_copy(chunk));
            if damaged.is_some_and(|(stored, _)| *stored == version)
                && servers.iter().all(|(other, _)| *other != id)
            {
                servers.push((id, server.address.clone()));
            }
        }
        // A `nearest` of 0 means that all entries are equally good, which no longer holds with damaged copies added.
        let is_extended = servers.len() > listed;
        (servers, if is_extended && nearest == 0 { u32::try_from(listed).unwrap_or(0) } else { nearest })
    }
}
