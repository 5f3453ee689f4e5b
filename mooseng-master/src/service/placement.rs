//! Chooses the servers of new chunks, and decides when a writer waits for space.

mod chain;
mod protection;

use std::time::Duration;

use mooseng_meta::{ChunkRow, ContentCommand, Layout, LeaseConflict, MetaState, Stripe};
use mooseng_protocol::limits::FAILED_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{
    ChunkId, ChunkIndex, ClassId, ClassState, FormatVersion, FsError, Goal, InodeId, ServerId, StorageClass,
    Strictness,
};

use self::chain::{ChainChange, LeasedChunk};
use self::protection::Chain;
use super::ServiceConfig;
use super::action::{ChangeRequest, Context};
use super::cluster::Cluster;
use super::decoding::{at_most, inode, session_of};
use super::reply_parts::unknown_servers;
use super::space::{EXAMINED_MAX, SPACE_WAIT_MAX, Space};
use super::write_leases::recall::Recaller;
use crate::conn::ConnId;
use crate::group::Now;
use crate::multiregion::placement::protection::choose_across;
use crate::multiregion::placement::{Choice, Place, PlacementRequest, choose};
use crate::repair::Ledger;
use crate::write_lease::shortages::{Shortages, Wait};
use crate::write_lease::{NO_SESSION, chunk_to_decode};

/// Decides a cell's write grants. `chain` repairs their chains, and `protection`
/// applies the rule of regions.
pub(super) struct Placer<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) ledger: &'a mut Ledger,
    pub(super) shortages: &'a mut Shortages,
    pub(super) recaller: Recaller<'a>,
}

impl Placer<'_> {
    pub(super) fn space(&self) -> Space<'_> {
        Space { cluster: self.cluster, availabilities: &self.ledger.availabilities }
    }

    /// Converts a request for a write lease, after deciding what becomes of a chain that its holder cannot use.
    pub(crate) fn grant_write(
        &mut self,
        state: &MetaState,
        now: Now,
        conn: ConnId,
        mut request: pb::GrantWriteRequest,
    ) -> Result<ChangeRequest, CallError> {
        at_most(request.failed_servers.len(), FAILED_MAX, "failed_servers")?;
        at_most(request.full_servers.len(), FAILED_MAX, "full_servers")?;
        let session = session_of(request.meta);
        let inode = inode(request.inode);
        let index = ChunkIndex::from_raw(request.index);

        let reports_problem = !request.failed_servers.is_empty() || !request.full_servers.is_empty();
        if reports_problem
            && let Some((_, chunk, row)) =
                state.chunk_table().locate(inode, index, 1).unwrap_or_default().pop()
            && row.lease == Some(session)
        {
            match self.decide_chain_change(LeasedChunk { state, chunk, row: &row, request: &request }, now)? {
                ChainChange::AsRequested => {}
                ChainChange::DropFull => request.failed_servers.append(&mut request.full_servers),
                ChainChange::Abandon => request.nothing_written = true,
                ChainChange::Renew => request.renew = true,
                ChainChange::Join(server, replica) => {
                    let granted = row.granted;
                    let shard = replica.index();
                    let command = ContentCommand::JoinChain { session, inode, chunk, granted, server, shard };
                    return Ok(ChangeRequest::new(
                        request.meta,
                        command,
                        Context::Grant(session, inode, index),
                    ));
                }
            }
        }
        self.place_grant(state, now.mono, conn, &request)
    }

    /// Builds the command of a write grant. It names the servers, because every master must apply it in the same way.
    fn place_grant(
        &mut self,
        state: &MetaState,
        now: Duration,
        conn: ConnId,
        request: &pb::GrantWriteRequest,
    ) -> Result<ChangeRequest, CallError> {
        let session = session_of(request.meta);
        let inode = inode(request.inode);
        let index = ChunkIndex::from_raw(request.index);
        let context = Context::Grant(session, inode, index);
        let mut failed: Vec<ServerId> =
            request.failed_servers.iter().map(|id| ServerId::from_raw(*id)).collect();
        let choice = place(self.cluster, state, now, inode, self.cluster.location_of(conn), &failed);
        let mut candidates = choice.servers();

        let located = state.chunk_table().locate(inode, index, 1);
        let has_no_chunk = located.as_ref().is_ok_and(Vec::is_empty);
        if has_no_chunk
            && let Some(layout) =
                shard_layout(self.cluster, state, now, inode, self.cluster.location_of(conn), request.piece)
        {
            let command = ContentCommand::GrantParts { session, inode, index, layout };
            return Ok(ChangeRequest::new(request.meta, command, context));
        }

        let current = located.iter().flatten().next().map(|(_, chunk, row)| (*chunk, row));
        // A write to an erasure-coded or shared chunk may create a chunk too: a patch over it.
        let creates_chunk = has_no_chunk
            || current.is_some_and(|(chunk, row)| needs_patch(state, chunk, row, !candidates.is_empty()));
        let up = match current {
            Some((chunk, row)) => self.servers_with_copy(chunk, row, now)?,
            None => Vec::new(),
        };
        if creates_chunk {
            self.check_new_chunk(state, (inode, index), &choice, &failed, &request.full_servers, now)?;
        }
        if index.start() >= mooseng_types::FILE_SIZE_MAX {
            return Err(FsError::FileTooLarge.into());
        }

        // Only the chunk's servers have the uncommitted data. The writer waits for them instead of starting a new chunk.
        let nothing_written = request.nothing_written;
        if !nothing_written && current.is_some_and(|(_, row)| row.lease == Some(session)) {
            candidates.clear();
        }

        let mut renew = request.renew;
        // If the class has no server at all and the writer has excluded none, the rule of regions has nothing to
        // correct.
        let has_no_server = creates_chunk && candidates.is_empty() && failed.is_empty();
        if located.is_ok() && !has_no_server {
            let chain = Chain {
                at: (inode, index),
                existing: if creates_chunk { None } else { current },
                conn,
                candidates: &candidates,
                failed: &mut failed,
                renew: &mut renew,
            };
            self.protect(state, now, chain)?;
        }

        let command = ContentCommand::GrantWrite {
            session,
            inode,
            index,
            candidates,
            failed,
            up,
            nothing_written,
            renew,
        };
        Ok(ChangeRequest::new(request.meta, command, context))
    }

    /// Returns those of a chunk's servers that are up and have their full copy.
    fn servers_with_copy(
        &self,
        chunk: ChunkId,
        row: &ChunkRow,
        now: Duration,
    ) -> Result<Vec<ServerId>, CallError> {
        let listed = row.layout.copies().unwrap_or_default();
        if !self.cluster.registry.knows(listed) {
            return Err(unknown_servers());
        }
        // No copy is dropped in favor of a server that has lost its disk. A copy that is being created is reported to the
        // leader later.
        Ok(self.cluster.registry.up_with(chunk, !row.is_uncommitted(), listed, now))
    }

    /// Makes the writer of a new chunk retry if a better placement than `choice` may soon be possible.
    fn check_new_chunk(
        &mut self,
        state: &MetaState,
        (inode, index): (InodeId, ChunkIndex),
        choice: &Choice,
        failed: &[ServerId],
        full: &[u32],
        now: Duration,
    ) -> Result<(), CallError> {
        // A master that has just started has not heard all servers yet. Their heartbeats arrive soon, whereas too few
        // copies, a wrong placement or a no-space error would be permanent.
        let meets_goal = choice.missing.is_empty() && choice.placed.iter().all(|placed| placed.is_right);
        if !meets_goal && self.cluster.is_young(now) && self.cluster.registry.awaits(failed) {
            let message = "some chunkservers have not contacted this master yet".into();
            return Err(CallError::Unavailable { message });
        }
        if choice.must_wait {
            let message = "the chunkservers of the storage class are overloaded".into();
            return Err(CallError::Unavailable { message });
        }

        if choice.placed.is_empty() {
            if self.expects_space(state, (inode, index), full, now) {
                // No lease is involved: this error makes the writer repeat its request.
                return Err(FsError::LeaseHeld.into());
            }
            if self.space().awaits_servers(state, inode, now) {
                let message = "the chunkservers of the storage class are down".into();
                return Err(CallError::Unavailable { message });
            }
        }
        Ok(())
    }

    /// Returns the record of a writer that has found no space for this chunk of a file.
    pub(super) fn space_wait(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        now: Duration,
    ) -> &mut Wait {
        let (inode, _) = at;
        let content_version = state.namespace().attributes(inode).map_or(0, |attr| attr.content_version);
        self.shortages.wait(at, content_version, now)
    }

    /// Whether a writer that has found no space for this chunk of a file should wait, because some is being freed.
    pub(super) fn awaits_space(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        now: Duration,
    ) -> bool {
        if now >= self.space_wait(state, at, now).since + SPACE_WAIT_MAX {
            return false;
        }
        if self.ledger.holds_deletions {
            // No space is freed while deletions are held. The wait is worthwhile only under a new leader, which holds
            // them just until it has begun its timeline.
            return self.ledger.awaits_timeline;
        }
        let (inode, _) = at;
        self.awaits_orphans(state, Some(inode), now) || self.space().awaits_deletions(state, inode, now)
    }

    /// Whether a writer that no server has room for should wait, because space is being freed or the trash can give way.
    fn expects_space(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        full: &[u32],
        now: Duration,
    ) -> bool {
        self.awaits_space(state, at, now) || self.needs_trash(state, at, full, now)
    }

    /// Like [`Self::claims_trash`], but spares the trash while the writer can wait for an absent server that has room.
    pub(super) fn needs_trash(
        &mut self,
        state: &MetaState,
        at: (InodeId, ChunkIndex),
        full: &[u32],
        now: Duration,
    ) -> bool {
        let (inode, _) = at;
        !self.space().awaits_server_with_room(state, inode, now) && self.claims_trash(state, at, full, now)
    }

    /// Whether unlinked files with chunks are about to be reaped. Recalls their idle leases, which delay that.
    pub(super) fn awaits_orphans(
        &mut self,
        state: &MetaState,
        writing: Option<InodeId>,
        now: Duration,
    ) -> bool {
        let mut orphans = state.namespace().orphans(EXAMINED_MAX);
        let shortages = &mut *self.shortages;
        // An orphan frees no space soon if it is the file being written, if a commit will link it back, if it is small
        // enough to be inline, or if it has stayed open for a while.
        orphans.retain(|orphan| {
            Some(*orphan) != writing
                && !state.path_table().awaits_commit(*orphan)
                && state
                    .namespace()
                    .attributes(*orphan)
                    .is_ok_and(|attr| attr.size > mooseng_types::INLINE_MAX)
                && shortages.may_be_closed(*orphan, now)
        });
        for orphan in &orphans {
            self.recaller.recall(state, *orphan, ChunkIndex::from_raw(0), now);
        }
        !orphans.is_empty()
    }

    /// Whether a request waits for a full patch to be merged into full copies for which there is no space.
    pub(super) fn cannot_merge_patch(
        &mut self,
        state: &MetaState,
        lease: LeaseConflict,
        now: Duration,
    ) -> bool {
        if lease.holder != NO_SESSION {
            return false;
        }
        let located = state.chunk_table().locate(lease.inode, lease.index, 1).unwrap_or_default();
        let Some((_, chunk, row)) = located.first() else { return false };

        let at = (lease.inode, lease.index);
        // The request waits either for a private copy of the patch, or for an erasure-coded chunk to be decoded.
        let lacks_space = if state.shared_chunks().needs_copy(at) {
            // Space is not the obstacle while a clone must come first or the copy has begun. Just after this master has
            // started, servers with space may not have connected yet.
            if state.cuts().awaits_clone(at, false)
                || state.shared_chunks().pending_copy(at).is_some()
                || self.cluster.is_young(now)
            {
                return false;
            }
            let choice = place_copy(self.cluster, state, now, lease.inode, &[]);
            choice.placed.is_empty() && !choice.must_wait
        } else {
            chunk_to_decode(state, *chunk, row)
                .is_some_and(|whole| !self.space().fits_full_copies(state, whole, row, now))
        };
        lacks_space
            && !self.expects_space(state, at, &[], now)
            && !self.space().awaits_servers(state, lease.inode, now)
    }
}

/// Whether the next lease of a chunk is that of a new patch over it. A patch needs servers: without any, the writer of
/// a chunk that a mirror's round has pinned waits for a clone or for the end of that round instead.
fn needs_patch(state: &MetaState, chunk: ChunkId, row: &ChunkRow, has_servers: bool) -> bool {
    let is_idle_encoded = row.layout.code().is_some() && row.lease.is_none();
    is_idle_encoded
        || (state.shared_chunks().is_immutable(chunk, row)
            && !state.cuts().awaits_clone((row.inode, row.index), has_servers))
}

/// Returns the placement of a new chunk of a file, according to its class.
pub(crate) fn place(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    inode: InodeId,
    writer: Option<Place<'_>>,
    leave_out: &[ServerId],
) -> Choice {
    place_in(cluster, state, now, state.goals().class_for(inode).as_ref(), writer, leave_out)
}

/// Like [`place`], for a chunk that its servers fetch. They refuse that without space for a whole chunk, whereas a writer
/// may use their last bytes.
pub(crate) fn place_copy(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    inode: InodeId,
    leave_out: &[ServerId],
) -> Choice {
    let full = cluster.registry.iter().filter(|(_, server)| server.is_up(now) && !server.can_fetch());
    let left_out: Vec<ServerId> = full.map(|(id, _)| id).chain(leave_out.iter().copied()).collect();
    place(cluster, state, now, inode, None, &left_out)
}

/// Returns the placement of a new chunk of a class, as full copies.
pub(super) fn place_in(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    class: Option<&StorageClass>,
    writer: Option<Place<'_>>,
    leave_out: &[ServerId],
) -> Choice {
    let goal = match class {
        Some(class) => class.goal(ClassState::Create).while_written(),
        None => Goal::any(copies(&cluster.config, state)),
    };
    let strictness = class.map_or(Strictness::default(), |class| class.strictness);
    choose_for(cluster, state, now, &state.goals().across_regions(goal), strictness, writer, leave_out)
}

/// Returns the shard placement of a new chunk that is written `piece_bytes` at a time, or `None` if it must be written
/// as full copies first.
fn shard_layout(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    inode: InodeId,
    writer: Option<Place<'_>>,
    piece_bytes: u32,
) -> Option<Layout> {
    let class = state.goals().class_for(inode)?;
    if state.format_version() < FormatVersion::DIRECT {
        return None;
    }
    let goal = class.goal(ClassState::Create);
    let code = goal.code()?;
    // With regions the chunk is encoded later, because a writer may commit without some of its shards.
    if state.regions().protection().is_some() {
        return None;
    }
    let is_whole_rows = piece_bytes > 0 && u64::from(piece_bytes).is_multiple_of(code.row_bytes());
    // If parity belongs on different servers, the shards are placed when the chunk is encoded.
    let (_, like_first) = goal.shard_group(1);
    let is_uniform = like_first.len() == usize::from(code.shards());
    if !is_whole_rows || !is_uniform {
        return None;
    }
    let choice = choose_for(cluster, state, now, goal, class.strictness, writer, &[]);
    if !choice.missing.is_empty() || choice.must_wait {
        return None;
    }
    Stripe::new(code.data(), code.parity(), choice.servers()).map(Layout::Striped)
}

fn choose_for(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    goal: &Goal,
    strictness: Strictness,
    writer: Option<Place<'_>>,
    leave_out: &[ServerId],
) -> Choice {
    let request = PlacementRequest {
        goal,
        strictness,
        candidates: &cluster.registry.candidates_for(state, now, leave_out),
        taken: &[],
        writer,
        seed: cluster.entropy.next_u64(),
    };
    let Some(rule) = state.regions().protection() else { return choose(&request) };
    let registry = &cluster.registry;
    let from = writer.map_or("", |writer| writer.region);
    let has_failed = |region: &str| leave_out.iter().any(|server| registry.region_of(*server) == region);
    // The closure tells which regions the writer is unlikely to reach: another one whose link is down, or in which a
    // server was left out.
    choose_across(&request, rule, &|region| {
        region != from && (registry.links.is_down(from, region) || has_failed(region))
    })
}

/// Returns the number of copies of a chunk in the default class. Without that class it is the number in the cluster's
/// settings, and before the bootstrap that in this master's configuration.
pub(crate) fn copies(config: &ServiceConfig, state: &MetaState) -> u8 {
    let default = state.goals().class(ClassId::from_raw(0));
    let goal = default.map(|class| u8::try_from(class.keep.copies().len()).unwrap_or(u8::MAX));
    goal.or_else(|| Some(state.settings()?.copies)).unwrap_or(config.copies)
}
