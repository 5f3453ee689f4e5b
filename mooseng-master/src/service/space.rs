//! Checks whether a storage class has space: for reservations, and to distinguish a full class from one whose
//! chunkservers are down.

use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState, ServerMode};
use mooseng_types::{
    CHUNK_SIZE, ChunkId, ChunkIndex, ClassId, ClassState, FormatVersion, Goal, InodeId, ReplicaId, ServerId,
    SessionId, StorageClass, Strictness,
};

use super::Service;
use crate::lease::{RESERVATION_BYTES, SpaceCheck};
use crate::multiregion::placement::{Candidate, Placed, PlacementRequest, choose};
use crate::registry::KnownServer;
use crate::repair::Availability;
use crate::write_lease::shortages::Wait;

/// How long a writer that makes no progress waits for space. Other writers may keep taking what is freed.
pub(super) const SPACE_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long after its last heartbeat writers wait for a server with space, if the others are full. It covers a reboot.
const OUTAGE_MAX: Duration = Duration::from_secs(600);
/// The most unlinked files, and the most dead chunks, that one such request looks at.
const EXAMINED_MAX: usize = 256;
/// Free space that a chunkserver needs beyond all reservations. Other writes use it up during the seconds that a reservation still lasts.
const HEADROOM_BYTES: u64 = 1 << 30;
/// Larger servers keep a fiftieth of their size as headroom, up to this.
const HEADROOM_MAX_BYTES: u64 = 64 << 30;

/// The goal of new chunks of a class; that of any server before the cluster has classes.
fn goal_of(class: Option<&StorageClass>) -> Goal {
    class.map_or_else(|| Goal::any(1), |class| class.goal(ClassState::Create).while_written())
}

impl Service {
    /// How many copies of a new chunk the class would place on the servers that `is_usable` accepts, whatever their space and load.
    fn placeable(
        &self,
        state: &MetaState,
        class: Option<&StorageClass>,
        is_usable: impl Fn(ServerId, &KnownServer) -> bool,
    ) -> usize {
        self.place_idle(state, class, is_usable).len()
    }

    /// Returns the copies that [`Service::placeable`] counts.
    fn place_idle(
        &self,
        state: &MetaState,
        class: Option<&StorageClass>,
        is_usable: impl Fn(ServerId, &KnownServer) -> bool,
    ) -> Vec<Placed> {
        let usable = self.registry.of_cell(state).filter(|(id, server)| is_usable(*id, server));
        let idle = |(id, server)| Candidate {
            free_bytes: 2 * CHUNK_SIZE,
            total_bytes: 2 * CHUNK_SIZE,
            recently_given: 0,
            is_overloaded: false,
            ..KnownServer::candidate(server, id)
        };
        let candidates: Vec<Candidate<'_>> = usable.map(idle).collect();
        let (goal, strictness) = (&goal_of(class), class.map(|class| class.strictness).unwrap_or_default());
        choose(&PlacementRequest {
            goal,
            strictness,
            candidates: &candidates,
            taken: &[],
            writer: None,
            seed: 0,
        })
        .placed
    }

    /// Whether a server has been down for so long that repair replaces its copies.
    fn is_gone(&self, state: &MetaState, server: ServerId) -> bool {
        self.cells
            .get(&state.cell())
            .is_some_and(|cell| cell.ledger.availabilities.of(server) == Availability::Gone)
    }

    /// How many copies of a new chunk the class could have once absent servers return.
    pub(super) fn copies_possible(&self, state: &MetaState, class: &StorageClass) -> usize {
        self.placeable(state, Some(class), |id, server| {
            server.mode != ServerMode::Draining && !self.is_gone(state, id)
        })
    }

    /// Whether a chunkserver of the class is up and has space for all reservations.
    fn has_space(&mut self, state: &MetaState, class: ClassId, now: Duration) -> bool {
        let reservations = &mut self.cell(state.cell()).reservations;
        let (needed, recent) = (reservations.needed_bytes(now), reservations.checked(class, now));
        let fits = |server: &KnownServer| {
            let headroom = (server.total_bytes() / 50).clamp(HEADROOM_BYTES, HEADROOM_MAX_BYTES);
            server.is_up(now) && server.mode == ServerMode::Normal && server.free_bytes() >= needed + headroom
        };
        match recent {
            Some(SpaceCheck::Full) => return false,
            Some(SpaceCheck::FoundOn(id)) if self.registry.get(id).is_some_and(fits) => return true,
            _ => {}
        }
        let definition = state.class(class).map(|class| state.at_home(class));
        let placed = self.place_idle(state, definition.as_ref(), |_, server| fits(server));
        let check = placed.first().map_or(SpaceCheck::Full, |copy| SpaceCheck::FoundOn(copy.server));
        self.cell(state.cell()).reservations.set_checked(class, check, now);
        check != SpaceCheck::Full
    }

    /// Whether the session may get a delegation under which it closes new files in the class of `object` early.
    pub(super) fn may_delegate(
        &mut self,
        state: &MetaState,
        session: SessionId,
        object: InodeId,
        now: Duration,
    ) -> bool {
        let Ok(class) = state.class_of(object) else { return false };
        let has_space = self.has_space(state, class, now);
        // Clients of earlier releases do not support reservations, and treat every delegation as one.
        let all_know = state.format_version() >= FormatVersion::RECLAIM;
        self.cell(state.cell()).reservations.may_delegate(session, class, has_space, now)
            && (all_know || self.registry.has_ample_space(now))
    }

    /// Renews the session's reservation if there is space. Returns its size.
    pub(super) fn reserve(&mut self, state: &MetaState, session: SessionId, now: Duration) -> u64 {
        let mut classes = self.cell(state.cell()).reservations.classes(session, now);
        if classes.is_empty() {
            classes.push(ClassId::from_raw(0));
        }
        if !classes.into_iter().all(|class| self.has_space(state, class, now)) {
            return 0;
        }
        self.cell(state.cell()).reservations.renew(session, now);
        RESERVATION_BYTES
    }

    /// Whether new data of the file finds no server because of an outage, and not because the class is full.
    pub(super) fn awaits_servers(&self, state: &MetaState, inode: InodeId, now: Duration) -> bool {
        let class = state.class_for(inode);
        let is_serving = |server: &KnownServer| server.is_up(now) && server.mode == ServerMode::Normal;
        let none_serves = self.placeable(state, class.as_ref(), |_, server| is_serving(server)) == 0;
        self.placeable(state, class.as_ref(), |id, server| {
            let may_have_space = server.heard.is_none() || server.free_bytes() > 0;
            let is_away = !is_serving(server) && server.mode != ServerMode::Draining;
            let may_return =
                now < server.heard.unwrap_or(self.started) + OUTAGE_MAX || !self.is_gone(state, id);
            is_away && (none_serves || (may_have_space && may_return))
        }) > 0
    }

    /// Returns the record of a writer that has found no space for this chunk of a file.
    pub(super) fn space_wait(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        now: Duration,
    ) -> &mut Wait {
        let content_version = state.getattr(at.0).map_or(0, |attr| attr.content_version);
        self.cell(state.cell()).parked.shortages.wait(at, content_version, now)
    }

    /// Whether a writer that has found no space for this chunk of a file should wait, because some is being freed.
    pub(super) fn awaits_space(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        now: Duration,
    ) -> bool {
        let deletes = !self.cell(state.cell()).ledger.holds_deletions;
        now < self.space_wait(state, at, now).since + SPACE_WAIT_MAX
            && deletes
            && (self.awaits_orphans(state, at.0, now) || self.awaits_deletions(state, at.0, now))
    }

    /// Whether unlinked files with chunks are about to be reaped. Recalls their idle leases, which delay that.
    fn awaits_orphans(&mut self, state: &MetaState, writing: InodeId, now: Duration) -> bool {
        let mut orphans = state.orphans(EXAMINED_MAX);
        let shortages = &mut self.cell(state.cell()).parked.shortages;
        orphans.retain(|orphan| {
            *orphan != writing
                && !state.awaits_commit(*orphan)
                && state.getattr(*orphan).is_ok_and(|attr| attr.size > mooseng_types::INLINE_MAX)
                && shortages.may_be_closed(*orphan, now)
        });
        orphans.iter().for_each(|orphan| self.recall(state, *orphan, ChunkIndex::from_raw(0), now));
        !orphans.is_empty()
    }

    /// Whether a server that the file's class may use has copies to delete, or has yet to report their space.
    fn awaits_deletions(&self, state: &MetaState, inode: InodeId, now: Duration) -> bool {
        let dead = state.dead_chunks(ChunkId::from_raw(0), EXAMINED_MAX);
        let is_freeing = |id: ServerId, server: &KnownServer| {
            // A new copy may be unreported, but one on a failed disk is never deleted.
            let is_sound = server.disks.iter().all(|disk| !disk.failed);
            let is_due = |replica: &ReplicaId| {
                self.registry.copy(id, *replica).is_some()
                    || (is_sound && !server.confirmed.contains(replica))
            };
            let listed = dead.iter().flat_map(|(_, replicas)| replicas).filter(|(holder, _)| *holder == id);
            let sent = server.deleting.iter().take(EXAMINED_MAX);
            server.is_up(now) && (server.is_freeing || listed.map(|(_, it)| it).chain(sent).any(is_due))
        };
        self.placeable(state, state.class_for(inode).as_ref(), is_freeing) > 0
    }

    /// Returns how many bytes of a file fit into the free space of the servers that its class may use. If they are
    /// too few for its goal, writes continue with fewer copies.
    pub(super) fn free_bytes_for(&self, state: &MetaState, inode: InodeId) -> u64 {
        let class = state.class_for(inode);
        let is_strict = class.as_ref().is_some_and(|class| class.strictness == Strictness::Strict);
        let is_usable = |id: ServerId, server: &KnownServer| {
            server.mode != ServerMode::Draining
                && !self.is_gone(state, id)
                && (!is_strict || self.placeable(state, class.as_ref(), |other, _| other == id) > 0)
        };
        let usable: Vec<_> = self
            .registry
            .of_cell(state)
            .filter(|(id, server)| is_usable(*id, server))
            .map(|(_, server)| server)
            .collect();
        let free = KnownServer::free_bytes_of(&usable);
        let code = class.as_ref().and_then(|class| class.goal(ClassState::Create).code());
        match code.filter(|code| usize::from(code.shards()) <= usable.len()) {
            Some(code) => free / u64::from(code.shards()) * u64::from(code.data()),
            None => free / goal_of(class.as_ref()).copies().len().min(usable.len()).max(1) as u64,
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
        let (class, length) = (state.class_for(row.inode), state.copy_length(row));
        let counts =
            |id, server: &KnownServer| server.mode != ServerMode::Draining && !self.is_gone(state, id);
        let fitting = self.placeable(state, class.as_ref(), |id, server| {
            let has_copy = self.registry.copy(id, ReplicaId::full_copy(chunk)).is_some();
            counts(id, server) && (has_copy || !server.is_up(now) || server.space_for_copies() >= length)
        });
        fitting >= self.placeable(state, class.as_ref(), counts)
    }
}
