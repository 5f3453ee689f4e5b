//! Finds a way on for a lease holder whose servers are full or gone (docs/design/data-path.md).

use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::token::Priority;
use mooseng_types::{ChunkId, ChunkVersion, FormatVersion, FsError, Goal, ReplicaId, ServerId, Strictness};

use super::Placer;
use crate::group::Now;
use crate::multiregion::placement::{PlacementRequest, choose};
use crate::registry::KnownServer;
use crate::service::server_commands::send_command;
use crate::service::space::SPACE_WAIT_MAX;
use crate::worker::{Fetch, ServerCommand, Source};

/// A full server leaves a chain only if the chunk can still have this many copies, or as many as it had.
const COPIES_KEPT: usize = 2;
/// How long a writer waits for its chunk to move.
const MOVE_MAX: Duration = Duration::from_secs(120);
/// How long a fetch may take before it is requested again, possibly of another server.
const FETCH_MAX: Duration = Duration::from_secs(10);
/// How long a server may place new copies on a disk that another program has filled, and take to report them.
const MEASURING_LAG: Duration = Duration::from_secs(3);

/// The change that a grant makes to a chain.
#[derive(Debug)]
pub(in crate::service) enum ChainChange {
    /// Only what the holder has asked for.
    AsRequested,
    /// The full servers leave.
    DropFull,
    /// The version rises.
    Renew,
    /// This server joins with its replica.
    Join(ServerId, ReplicaId),
    /// An empty chunk replaces the uncommitted one, whose data the holder then reports as lost.
    Abandon,
}

/// A leased chunk, and its holder's request.
#[derive(Clone, Copy)]
pub(in crate::service) struct LeasedChunk<'a> {
    pub(in crate::service) state: &'a MetaState,
    pub(in crate::service) chunk: ChunkId,
    pub(in crate::service) row: &'a ChunkRow,
    pub(in crate::service) request: &'a pb::GrantWriteRequest,
}

impl LeasedChunk<'_> {
    fn servers(&self) -> Vec<ServerId> {
        self.row.layout.replicas(self.chunk).map(|(server, _)| server).collect()
    }

    fn is_full(&self, server: ServerId) -> bool {
        self.request.full_servers.contains(&server.raw())
    }

    /// Whether the chunk has neither committed nor uncommitted data, so that a new one can simply replace it.
    fn is_empty(&self) -> bool {
        self.request.nothing_written && self.row.is_uncommitted()
    }

    /// Returns the lowest version that has all committed and acknowledged data, if a server may join at all.
    fn complete_from(&self) -> Option<ChunkVersion> {
        let acknowledged = ChunkVersion::from_raw(self.request.acknowledged_version?);
        let may_join = self.state.format_version() >= FormatVersion::RESILIENCE;
        may_join.then_some(acknowledged.max(self.row.committed))
    }
}

impl Placer<'_> {
    /// Decides how a chain changes. `LeaseHeld` makes the writer wait.
    pub(in crate::service) fn decide_chain_change(
        &mut self,
        lease: LeasedChunk<'_>,
        now: Now,
    ) -> Result<ChainChange, FsError> {
        self.note_broken_link(lease, now.mono);
        match lease.row.layout.replicas(lease.chunk).find(|(server, _)| lease.is_full(*server)) {
            Some(full) => self.find_space(lease, full, now),
            None if self.awaits_adopted_shard(lease, now.mono) => Ok(ChainChange::Abandon),
            None => Ok(self.rejoin(lease, now.mono).unwrap_or(ChainChange::AsRequested)),
        }
    }

    /// Records a broken link if the writer reports a server as failed that is up. The server before it in the chain may
    /// be the one that cannot reach its peers, and would otherwise cause every copy that repair adds behind it to be
    /// dropped.
    fn note_broken_link(&mut self, lease: LeasedChunk<'_>, now: Duration) {
        let Ok(listed) = lease.row.layout.copies() else { return };
        let registry = &mut self.cluster.registry;
        let chain = registry.chain("", lease.chunk, listed, now);
        let has_failed = |(id, _): &(ServerId, String)| lease.request.failed_servers.contains(&id.raw());
        let Some(first_failed) = chain.iter().position(has_failed) else { return };
        if let [.., (sender, _), (successor, _)] = chain[..=first_failed]
            && registry.get(successor).is_some_and(|server| server.is_up(now))
        {
            registry.record_broken_chain(sender, successor, now);
        }
    }

    /// Takes back a server that left the chain but has missed nothing, once no other one works.
    fn rejoin(&self, lease: LeasedChunk<'_>, now: Duration) -> Option<ChainChange> {
        let listed = lease.row.layout.copies().ok()?;
        let from = lease.complete_from()?;
        let has_failed = |server: &ServerId| lease.request.failed_servers.contains(&server.raw());
        let up = self.cluster.registry.up_with(lease.chunk, !lease.row.is_uncommitted(), listed, now);
        let has_no_working_server = listed.iter().any(has_failed) && up.iter().all(has_failed);
        if lease.is_empty() || !has_no_working_server {
            return None;
        }
        let server = self.cluster.registry.unlisted_copy(lease.chunk, lease.row, from, now)?;
        Some(ChainChange::Join(server, ReplicaId::full_copy(lease.chunk)))
    }

    /// Whether the writer of an erasure-coded chunk has too few servers left, and waits for one whose shard another
    /// server has adopted. It cannot continue there: that server may have another shard of the chunk, and a disk that was
    /// mounted anew refuses a writer with unsynced data.
    fn awaits_adopted_shard(&self, lease: LeasedChunk<'_>, now: Duration) -> bool {
        let Some(code) = lease.row.layout.code() else { return false };
        let Some(complete_from) = lease.complete_from() else { return false };
        let registry = &self.cluster.registry;
        let mut failed: Vec<_> = lease.row.layout.replicas(lease.chunk).collect();
        failed.retain(|(server, _)| lease.request.failed_servers.contains(&server.raw()));
        if failed.len() <= usize::from(code.parity()) {
            return false;
        }
        let is_up = |server: ServerId| registry.get(server).is_some_and(|known| known.is_up(now));
        failed.retain(|(server, _)| !is_up(*server));
        // An older shard is no sign of an adoption: a move off a full disk leaves one behind.
        registry.replicas(lease.chunk).iter().any(|(holder, index, copy)| {
            let is_awaited = failed.iter().any(|(_, shard)| shard.index() == *index);
            is_awaited && is_up(*holder) && copy.version >= complete_from
        })
    }

    /// Decides what happens to a chain whose server in `full` has no space. In order of preference, the full servers
    /// leave, the replica moves, or the writer keeps its chain and retries while space may appear. Otherwise it gets
    /// `NoSpace`.
    fn find_space(
        &mut self,
        lease: LeasedChunk<'_>,
        full: (ServerId, ReplicaId),
        now: Now,
    ) -> Result<ChainChange, FsError> {
        let state = lease.state;
        let at = (lease.row.inode, lease.row.index);
        let listed = lease.servers();
        let wait = *self.space_wait(state, at, now.mono);
        if now.mono >= wait.since + MOVE_MAX {
            return Err(FsError::NoSpace);
        }
        // A server stays if it is up and has room. The one that has fetched the replica needs no room, because that
        // copy may have taken most of its room.
        let fetcher = wait.fetch.map(|(server, _)| server).filter(|server| !lease.is_full(*server));
        let mut staying =
            self.cluster.registry.up_with(lease.chunk, !lease.row.is_uncommitted(), &listed, now.mono);
        staying.retain(|id| !lease.is_full(*id) && (fetcher == Some(*id) || self.has_room(*id)));
        let (targets, needed) = self.targets(lease, full, &staying, now);
        let (full_server, replica) = full;
        let is_copy = replica.is_full_copy();
        let has_enough_servers =
            if is_copy { staying.len() + targets.len() >= needed } else { !targets.is_empty() };
        let keeps_regions =
            |rule| self.cluster.registry.span(rule, &staying) >= self.cluster.registry.span(rule, &listed);
        let may_drop =
            is_copy && !staying.is_empty() && state.regions().protection().is_none_or(keeps_regions);
        // The full servers leave if a copy stays and enough servers have room for the rest, or if the chunk is empty
        // and can start anew elsewhere.
        if (may_drop && has_enough_servers) || (lease.is_empty() && !targets.is_empty()) {
            return Ok(ChainChange::DropFull);
        }
        let running = fetcher.filter(|server| !listed.contains(server));
        let target = if has_enough_servers { targets.first().copied() } else { None };
        if let Some(change) = self.move_replica(lease, full, running, target, now)? {
            return Ok(change);
        }
        let has_other_disk = self.cluster.registry.get(full_server).is_some_and(KnownServer::can_relocate);
        // From here on, `AsRequested` keeps the chain, so that the writer tries its servers again.
        if lease.is_empty() && has_other_disk && now.mono < wait.since + MEASURING_LAG {
            return Ok(ChainChange::AsRequested);
        }
        if self.awaits_space(state, at, now.mono) {
            return Ok(ChainChange::AsRequested);
        }
        if may_drop && lease.row.is_uncommitted() {
            // Like a new chunk, it makes do with fewer copies.
            return Ok(ChainChange::DropFull);
        }
        if self.needs_trash(state, at, &lease.request.full_servers, now.mono) {
            return Ok(ChainChange::AsRequested);
        }

        // The start of the wait moves up, so that a program that keeps trying does not use up `MOVE_MAX` before there
        // is room.
        self.space_wait(state, at, now.mono).since = wait.since.max(now.mono.saturating_sub(SPACE_WAIT_MAX));
        let must_wait = self.space().awaits_servers(state, lease.row.inode, now.mono);
        if must_wait { Ok(ChainChange::AsRequested) } else { Err(FsError::NoSpace) }
    }

    fn has_room(&self, server: ServerId) -> bool {
        self.cluster.registry.get(server).is_some_and(KnownServer::can_fetch)
    }

    /// Returns the servers that could join the `staying` ones, and how many full copies the chunk must keep.
    fn targets(
        &self,
        lease: LeasedChunk<'_>,
        (full, replica): (ServerId, ReplicaId),
        staying: &[ServerId],
        now: Now,
    ) -> (Vec<ServerId>, usize) {
        let registry = &self.cluster.registry;
        let listed = lease.servers();
        let (goal, strictness) = lease
            .state
            .goals()
            .goal_for(lease.row, now.wall)
            .unwrap_or_else(|| (Goal::any(1), Strictness::default()));
        let is_shard = !replica.is_full_copy() && goal.code().is_some();
        let goal = if is_shard { goal.shard_group(replica.index()).0 } else { goal.while_written() };
        let has_regions = lease.state.regions().protection().is_some();
        let mut candidates = registry.candidates_for(lease.state, now.mono, &listed);
        candidates.retain(|other| {
            !lease.is_full(other.server)
                && (lease.is_empty() || self.has_room(other.server))
                && (!has_regions || other.region == registry.region_of(full))
        });
        // A busy server is better than an error.
        for other in &mut candidates {
            other.is_overloaded = false;
        }
        let taken = if is_shard || replica.is_full_copy() { staying } else { &[] };
        let taken: Vec<_> = taken.iter().filter_map(|id| Some(registry.get(*id)?.candidate(*id))).collect();
        let goal = &goal;
        let candidates = &candidates[..];
        let taken = &taken[..];
        let seed = self.cluster.entropy.next_u64();
        let choice = choose(&PlacementRequest { goal, strictness, candidates, taken, writer: None, seed });
        (choice.servers(), COPIES_KEPT.min(listed.len()).min(goal.copies().len()))
    }

    /// Takes the next step in moving a replica off a full disk: to the server whose fetch is `running`, to `target`, or
    /// to another disk of its own server. Returns `None` if it cannot move.
    fn move_replica(
        &mut self,
        lease: LeasedChunk<'_>,
        (full, replica): (ServerId, ReplicaId),
        running: Option<ServerId>,
        target: Option<ServerId>,
        now: Now,
    ) -> Result<Option<ChainChange>, FsError> {
        let at = (lease.row.inode, lease.row.index);
        let wait = *self.space_wait(lease.state, at, now.mono);
        let Some(complete_from) = lease.complete_from() else {
            return Ok(None);
        };
        let Some(source) = self.cluster.registry.get(full) else {
            return Ok(None);
        };
        // The full disk may have refused to create the copy.
        if lease.is_empty() && self.cluster.registry.copy(full, replica).is_none() {
            return Ok(None);
        }
        // A fetched replica may join if it has all the data, and its version is below the one under which the writer
        // writes.
        let is_ready = |server: &ServerId| {
            let known = self.cluster.registry.get(*server).filter(|known| known.is_up(now.mono));
            let copy = known.and_then(|_| self.cluster.registry.copy(*server, replica));
            copy.is_some_and(|copy| {
                !copy.in_doubt && (complete_from..lease.row.granted).contains(&copy.version)
            })
        };
        if let Some(server) = running.filter(is_ready) {
            return Ok(Some(ChainChange::Join(server, replica)));
        }
        match wait.fetch {
            Some((_, sent)) if running.is_some() && now.mono < sent + FETCH_MAX => {
                return Err(FsError::LeaseHeld);
            }
            // The replica is moving to another disk of its server. No report shows the end of that, and a write would
            // cancel it, so the writer tries at growing intervals.
            Some((server, sent)) if server == full => {
                if now.mono < sent + sent.saturating_sub(wait.since).min(FETCH_MAX) {
                    return Err(FsError::LeaseHeld);
                }
                self.space_wait(lease.state, at, now.mono).fetch = None;
                return Ok(Some(ChainChange::AsRequested));
            }
            _ => {}
        }
        let Some(target) = target.or(source.can_relocate().then_some(full)) else { return Ok(None) };
        // If the registry has only an older version, the writer waits: the server reports a new one with its next
        // heartbeat.
        let copy = self
            .cluster
            .registry
            .copy(full, replica)
            .filter(|copy| copy.version >= complete_from)
            .ok_or(FsError::LeaseHeld)?;
        if copy.in_doubt {
            return Ok(None);
        }
        // A copy outside the chain must never have a version under which the writer can still write.
        if target != full && copy.version >= lease.row.granted {
            return Ok(Some(ChainChange::Renew));
        }
        let source = Source::Leased {
            address: source.address.clone(),
            origin: lease.state.timelines().origin_of(lease.chunk),
        };
        let fetch = Fetch {
            replica,
            version: copy.version,
            source,
            replace: true,
            awaited: true,
            priority: Priority::Urgent,
        };
        send_command(self.cluster, self.recaller.out, now, ServerCommand::Fetch(target, fetch));
        self.cluster.registry.record_assignment(target);
        let wait = self.space_wait(lease.state, at, now.mono);
        wait.fetch = Some((target, now.mono));
        wait.moving = (target != full).then_some(lease.chunk);
        Err(FsError::LeaseHeld)
    }
}
