//! Checks whether a storage class has space: for reservations, and to distinguish a full class from one whose
//! chunkservers are down.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::trash::TrashPosition;
use mooseng_meta::{ChunkRow, MetaState, ServerMode};
use mooseng_types::{
    CHUNK_SIZE, ChunkId, ChunkIndex, ClassState, Goal, InodeId, ReplicaId, ServerId, StorageClass,
};

use super::cluster::Cluster;
use crate::multiregion::placement::{Candidate, Placed, PlacementRequest, choose};
use crate::registry::{KnownServer, Registry};
use crate::repair::{Availabilities, Availability};

/// How long a writer that makes no progress waits for space. Other writers may keep taking what is freed.
pub(super) const SPACE_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long after its last heartbeat writers wait for a server with space, if the others are full. It covers a reboot.
const OUTAGE_MAX: Duration = Duration::from_secs(600);
/// The most unlinked or trashed files, and the most dead chunks, that are examined for a request that finds no space.
pub(super) const EXAMINED_MAX: usize = 256;

/// How the space of the trash counts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trash {
    Kept,
    Purged,
}

/// The goal of new chunks of a class; that of any server before the cluster has classes.
fn goal_of(class: Option<&StorageClass>) -> Goal {
    match class {
        Some(class) => class.goal(ClassState::Create).while_written(),
        None => Goal::any(1),
    }
}

/// Places a new chunk of the class on the servers that `is_usable` accepts, as if all were idle and had space.
/// [`Space::placeable`] counts these copies.
pub(super) fn place_idle(
    registry: &Registry,
    state: &MetaState,
    class: Option<&StorageClass>,
    is_usable: impl Fn(ServerId, &KnownServer) -> bool,
) -> Vec<Placed> {
    let usable = registry.of_cell(state).filter(|(id, server)| is_usable(*id, server));
    let idle = |(id, server)| Candidate {
        free_bytes: 2 * CHUNK_SIZE,
        total_bytes: 2 * CHUNK_SIZE,
        recently_given: 0,
        is_overloaded: false,
        ..KnownServer::candidate(server, id)
    };
    let candidates: Vec<Candidate<'_>> = usable.map(idle).collect();
    let goal = &goal_of(class);
    let strictness = class.map(|class| class.strictness).unwrap_or_default();
    choose(&PlacementRequest { goal, strictness, candidates: &candidates, taken: &[], writer: None, seed: 0 })
        .placed
}

/// Answers questions about the space of a cell's storage classes.
pub(super) struct Space<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) availabilities: &'a Availabilities,
}

impl Space<'_> {
    /// Whether a server has been down for so long that repair replaces its copies.
    fn is_gone(&self, server: ServerId) -> bool {
        self.availabilities.of(server) == Availability::Gone
    }

    /// How many copies of a new chunk the class would place on the servers that `is_usable` accepts, whatever their
    /// space and load. A result above 0 means that the class may use at least one of them.
    fn placeable(
        &self,
        state: &MetaState,
        class: Option<&StorageClass>,
        is_usable: impl Fn(ServerId, &KnownServer) -> bool,
    ) -> usize {
        place_idle(&self.cluster.registry, state, class, is_usable).len()
    }

    /// How many copies of a new chunk the class could have once absent servers return.
    pub(super) fn copies_possible(&self, state: &MetaState, class: &StorageClass) -> usize {
        self.placeable(state, Some(class), |id, server| {
            server.mode != ServerMode::Draining && !self.is_gone(id)
        })
    }

    /// Whether new data of the file finds no server because of an outage, and not because the class is full.
    pub(super) fn awaits_servers(&self, state: &MetaState, inode: InodeId, now: Duration) -> bool {
        let class = state.goals().class_for(inode);
        let is_serving = |server: &KnownServer| server.is_up(now) && server.mode == ServerMode::Normal;
        let none_serves = self.placeable(state, class.as_ref(), |_, server| is_serving(server)) == 0;
        // If no server of the class serves, any absent one is awaited. Otherwise those that serve are full, and an
        // absent one is awaited only if it may have space and may return.
        self.placeable(state, class.as_ref(), |id, server| {
            let may_have_space = server.heard.is_none() || server.free_bytes() > 0;
            let is_away = !is_serving(server) && server.mode != ServerMode::Draining;
            is_away && (none_serves || (may_have_space && self.may_return(id, server, now)))
        }) > 0
    }

    /// Whether writers still wait for a server that is down, rather than count the cluster as full.
    fn may_return(&self, id: ServerId, server: &KnownServer, now: Duration) -> bool {
        now < server.heard.unwrap_or(self.cluster.started) + OUTAGE_MAX || !self.is_gone(id)
    }

    /// Whether [`Self::awaits_servers`] holds for a server that may have room for a whole chunk.
    pub(super) fn awaits_server_with_room(&self, state: &MetaState, inode: InodeId, now: Duration) -> bool {
        let is_awaited = |id, server: &KnownServer| {
            let may_have_room = server.heard.is_none() || server.has_space_for_chunk();
            let is_serving = server.is_up(now) && server.mode == ServerMode::Normal;
            let is_away = !is_serving && server.mode != ServerMode::Draining;
            is_away && may_have_room && self.may_return(id, server, now)
        };
        self.placeable(state, state.goals().class_for(inode).as_ref(), is_awaited) > 0
    }

    /// Whether a server that the file's class may use has copies to delete, or has yet to report their space.
    pub(super) fn awaits_deletions(&self, state: &MetaState, inode: InodeId, now: Duration) -> bool {
        let freeing = self.freeing_servers(state, now);
        self.placeable(state, state.goals().class_for(inode).as_ref(), |id, _| freeing.contains(&id)) > 0
    }

    /// Returns the servers that have copies to delete, or have yet to report their space.
    pub(super) fn freeing_servers(&self, state: &MetaState, now: Duration) -> BTreeSet<ServerId> {
        let dead = state.chunk_table().dead_chunks(ChunkId::from_raw(0), EXAMINED_MAX);
        let is_freeing = |id: ServerId, server: &KnownServer| {
            // A deletion is due if the server reports the replica. A new copy may be unreported, so an unconfirmed
            // deletion counts too, unless the server has a failed disk: a copy there is never deleted.
            let is_sound = server.disks.iter().all(|disk| !disk.failed);
            let is_due = |replica: &ReplicaId| {
                self.cluster.registry.copy(id, *replica).is_some()
                    || (is_sound && !server.confirmed.contains(replica))
            };
            let listed = dead.iter().flat_map(|(_, replicas)| replicas).filter(|(holder, _)| *holder == id);
            let sent = server.deleting.iter().take(EXAMINED_MAX);
            server.is_up(now)
                && (server.is_freeing || listed.map(|(_, replica)| replica).chain(sent).any(is_due))
        };
        let servers = self.cluster.registry.of_cell(state);
        servers.filter(|(id, server)| is_freeing(*id, server)).map(|(id, _)| id).collect()
    }

    /// Returns the running servers on which deletions would make room for a file. The servers in `full` have refused
    /// its writer, and count whatever space they last reported.
    pub(super) fn short_of_space(
        &self,
        state: &MetaState,
        inode: InodeId,
        full: &[u32],
        now: Duration,
    ) -> Vec<ServerId> {
        let class = state.goals().class_for(inode);
        let mut short = Vec::new();
        for (id, server) in self.cluster.registry.of_cell(state) {
            let takes_copies = server.mode == ServerMode::Normal
                && server.disks.iter().any(|disk| !disk.failed && !disk.closed);
            let is_short = full.contains(&id.raw()) || (takes_copies && !server.can_fetch());
            if is_short && server.is_up(now) && self.may_use(state, class.as_ref(), id) {
                short.push(id);
            }
        }
        short
    }

    /// Whether a class may place a copy on this server.
    fn may_use(&self, state: &MetaState, class: Option<&StorageClass>, server: ServerId) -> bool {
        self.placeable(state, class, |id, _| id == server) > 0
    }

    /// Returns an upper bound on the bytes that the trash of all cells takes on the chunkservers. It is `u64::MAX`
    /// unless this cell's trash is small and no other cell can have one.
    fn trash_bytes_max(&self, state: &MetaState) -> u64 {
        let has_retention = || state.goals().classes().iter().any(|(_, class)| class.trash_retention_s > 0);
        let objects = state.namespace().trash_from(TrashPosition::FIRST, EXAMINED_MAX);
        if objects.len() == EXAMINED_MAX
            || (self.cluster.trash_claims.has_other_cells(state.cell()) && has_retention())
        {
            return u64::MAX;
        }
        let mut total = 0u64;
        for object in objects {
            let Ok(attr) = state.namespace().attributes(object.inode) else { continue };
            // The layout of the file's first chunk stands for that of all its chunks.
            let first = state.shared_chunks().extents_from(object.inode, ChunkIndex::from_raw(0), 1);
            let Some((chunk, row)) = first.first() else { continue };
            let replicas = row.layout.replicas(*chunk).count() as u64;
            let per_replica = attr.allocated().unwrap_or(attr.size)
                / row.layout.code().map_or(1, |code| code.data().into());
            total = total.saturating_add(per_replica.saturating_mul(replicas));
        }
        total
    }

    /// Returns how many bytes of a file fit on the servers that its class may use. If they are too few for
    /// its goal, writes continue with fewer copies.
    pub(super) fn free_bytes_for(&self, state: &MetaState, inode: InodeId, trash: Trash) -> u64 {
        let class = state.goals().class_for(inode);
        let is_usable = |id: ServerId, server: &KnownServer| {
            server.mode != ServerMode::Draining
                && !self.is_gone(id)
                && self.may_use(state, class.as_ref(), id)
        };
        let usable: Vec<_> = self
            .cluster
            .registry
            .of_cell(state)
            .filter(|(id, server)| is_usable(*id, server))
            .map(|(_, server)| server)
            .collect();
        let (total, free) = KnownServer::space_of(&usable);
        let free = match trash {
            Trash::Kept => free,
            Trash::Purged => free.saturating_add(self.trash_bytes_max(state)).min(total),
        };
        let code = class.as_ref().and_then(|class| class.goal(ClassState::Create).code());
        match code.filter(|code| usize::from(code.shards()) <= usable.len()) {
            Some(code) => free / u64::from(code.shards()) * u64::from(code.data()),
            None => {
                let copies = goal_of(class.as_ref()).copies().len().min(usable.len());
                free / copies.max(1) as u64
            }
        }
    }

    /// Whether the full copies that replace an erasure-coded `chunk` and its patch have space, once absent servers
    /// return.
    pub(super) fn fits_full_copies(
        &self,
        state: &MetaState,
        chunk: ChunkId,
        row: &ChunkRow,
        now: Duration,
    ) -> bool {
        let class = state.goals().class_for(row.inode);
        let length = state.chunk_table().copy_length(row);
        let is_eligible = |id, server: &KnownServer| server.mode != ServerMode::Draining && !self.is_gone(id);
        let fitting = self.placeable(state, class.as_ref(), |id, server| {
            let has_copy = self.cluster.registry.copy(id, ReplicaId::full_copy(chunk)).is_some();
            is_eligible(id, server) && (has_copy || !server.is_up(now) || server.space_for_copies() >= length)
        });
        fitting >= self.placeable(state, class.as_ref(), is_eligible)
    }
}
