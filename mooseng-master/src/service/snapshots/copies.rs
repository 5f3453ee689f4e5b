//! Carries out the steps of copies. Each makes a new chunk from an *extent*, the content at one chunk index of a file:
//!
//! - A *clone* keeps the old content for the mirrors' snapshots that pin the extent, so that its writer can go on.
//! - A *private copy* takes the place of the file's patch, for example to merge a *stack* of patches that is full.
//! - A *stand-in* serves the snapshots of trees in place of a chunk that a lapsed session has leased.

use std::time::Duration;

use mooseng_meta::command::TreeCommand;
use mooseng_meta::{ChunkRow, Command, ContentCommand, DetachedGoal, ExtentId, MetaState, PinCommand};
use mooseng_types::{ChunkId, FormatVersion, ServerId};

use super::{SnapshotHandler, propose};
use crate::group::{Group, Now};
use crate::multiregion::extent_source::{CloneScope, ExtentSource};
use crate::registry::Registry;
use crate::repair::Readability;
use crate::service::placement::place_copy;
use crate::service::server_commands::send_command;
use crate::worker::{CloneChunk, ServerCommand};
use crate::write_lease::NO_SESSION;
use crate::write_lease::copies::{Awaited, COPIES_MAX, CopyStep, CopyView, Purpose};
use crate::write_lease::parked::blocking_pin;

/// The patches that one review examines, and the copies up to which it starts merges.
const EXAMINED_MAX: usize = 128;
const MERGES_MAX: usize = 8;

/// Whether anything waits for a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Urgency {
    Awaited,
    Optional,
}

/// Returns the servers that have not reported a new chunk.
fn awaited(registry: &Registry, state: &MetaState, chunk: ChunkId, now: Duration) -> Vec<Awaited> {
    let row = state.chunk(chunk);
    let version = row.as_ref().map(|row| row.granted);
    let replicas = row.iter().flat_map(|row| row.layout.replicas(chunk));
    replicas
        .filter(|(server, replica)| {
            registry.copy(*server, *replica).is_none_or(|copy| Some(copy.version) != version || copy.in_doubt)
        })
        .map(|(server, _)| Awaited {
            server,
            is_up: registry.get(server).is_some_and(|known| known.is_up(now)),
        })
        .collect()
}

/// Returns the only server of a clone.
fn clone_server(state: &MetaState, chunk: ChunkId) -> Option<ServerId> {
    state.chunk(chunk)?.layout.replicas(chunk).next().map(|(server, _)| server)
}

/// Tells the copier whether the state has a pending chunk for this copy, and whether the copy is still of use.
fn view(registry: &Registry, state: &MetaState, purpose: Purpose, at: ExtentId, now: Now) -> CopyView {
    let (pending, is_of_use) = match purpose {
        Purpose::Clone => {
            let pending = state.cuts().pending_clone(at).map(|clone| clone.chunk);
            (
                pending.filter(|chunk| clone_server(state, *chunk).is_some()),
                state.cuts().extent_to_clone(at).is_some(),
            )
        }
        Purpose::Private => match state.shared_chunks().pending_copy(at) {
            Some((copy, is_current)) => (Some(copy.chunk), is_current),
            None => {
                let blocks_writers =
                    state.shared_chunks().needs_copy(at) && state.shared_chunks().idle_patch(at).is_some();
                (None, blocks_writers || state.shared_chunks().is_worth_merging(at, now.wall))
            }
        },
        Purpose::StandIn => {
            (state.shared_chunks().pending_stand_in(at), state.shared_chunks().stand_in_source(at).is_some())
        }
    };
    match pending {
        Some(chunk) if is_of_use => CopyView::Pending(chunk, awaited(registry, state, chunk, now.mono)),
        Some(chunk) => CopyView::Outdated(chunk),
        None if is_of_use => CopyView::Needed,
        None => CopyView::Needless,
    }
}

/// Returns where a copy's data is, and what it stores of that; `None` while it cannot be read.
fn source(
    registry: &Registry,
    state: &MetaState,
    purpose: Purpose,
    at: ExtentId,
    now: Duration,
) -> Option<(ExtentSource, CloneScope)> {
    let (chunk, row, ranges) = match purpose {
        Purpose::Clone => {
            let stack = state.cuts().pinned_stack(None, at, &state.cuts().extent_to_clone(at)?)?;
            return Some((registry.stack_source(stack, now)?, CloneScope::Whole));
        }
        Purpose::StandIn => state.shared_chunks().stand_in_source(at)?,
        Purpose::Private => {
            match (state.shared_chunks().pending_copy(at)?.0.merges, state.shared_chunks().idle_patch(at)?) {
                (true, (patch, row)) => (patch, row, None),
                (false, (patch, row)) if state.format_version() >= FormatVersion::INTEGRITY => {
                    let ranges = state.shared_chunks().merged_ranges(&row);
                    (patch, row, ranges)
                }
                // Earlier chunkservers know no ranges, and copy the single patch as it is.
                (false, (patch, row)) => (patch, ChunkRow { below: None, ..row }, None),
            }
        }
    };
    Some((registry.extent_source(state, chunk, &row, now)?, CloneScope::of(ranges)))
}

impl SnapshotHandler<'_> {
    /// Finds the work that no parked writer and no snapshot triggers: the copies that the state lists as pending, and
    /// the patches that are worth merging.
    pub(super) fn find_copies(&mut self, state: &MetaState, now: Now) {
        let copier = &mut self.work.copier;
        for at in state.shared_chunks().pending_copies(COPIES_MAX) {
            if !copier.has(Purpose::Private, at) {
                copier.want(Purpose::Private, at, now.mono);
            }
        }
        for at in state.shared_chunks().pending_stand_ins() {
            if !copier.has(Purpose::StandIn, at) {
                copier.want(Purpose::StandIn, at, now.mono);
            }
        }
        for at in state.shared_chunks().merge_candidates(self.work.merged_to.take(), EXAMINED_MAX) {
            self.work.merged_to = Some(at);
            if copier.count(Purpose::Private) >= MERGES_MAX {
                break;
            }
            if state.shared_chunks().is_worth_merging(at, now.wall) {
                copier.want(Purpose::Private, at, now.mono);
            }
        }
    }

    /// Starts private copies for the parked writers of full stacks, and advances those and the stand-ins.
    pub(super) fn poll_copies(&mut self, group: &mut Group, now: Now) {
        let state = group.state();
        let copier = &mut self.work.copier;
        let parked = self.parked.requests.iter().filter(|request| request.lease.holder == NO_SESSION);
        for at in parked
            .map(|request| (request.lease.inode, request.lease.index))
            .filter(|at| state.shared_chunks().needs_copy(*at))
        {
            copier.want(Purpose::Private, at, now.mono);
        }
        self.advance_copies(group, now, Purpose::Private);
        self.advance_copies(group, now, Purpose::StandIn);
    }

    /// Starts clones for the parked writers of pinned extents, and advances those in progress.
    pub(super) fn poll_clones(&mut self, group: &mut Group, now: Now) {
        let state = group.state();
        let work = &mut *self.work;
        if state.cuts().snapshots().open().next().is_some() {
            // A lease holder that retries an unreadable chunk gains nothing from the end of the round, so it causes no
            // clone. Each retry postpones the verdict on the copies, so the same holds while their reports are awaited.
            let is_futile = |command: &Command| {
                let Command::Content(ContentCommand::GrantWrite { inode, index, .. }) = *command else {
                    return false;
                };
                state.imports().placed_chunk((inode, index)).is_some_and(|(chunk, row)| {
                    row.lease.is_some()
                        && (self.ledger.awaits_report(chunk, now.mono)
                            || Readability::of(chunk, state, &self.cluster.registry, self.ledger, now.mono)
                                != Readability::Readable)
                })
            };
            let parked = self.parked.requests.iter().filter(|request| {
                request.lease.holder == NO_SESSION && !is_futile(&request.proposal.command)
            });
            let pinned = parked.filter_map(|request| blocking_pin(state, &request.proposal.command));
            for pin in pinned {
                work.copier.want(Purpose::Clone, (pin.inode, pin.index), now.mono);
            }
        }
        self.advance_copies(group, now, Purpose::Clone);
    }

    fn advance_copies(&mut self, group: &mut Group, now: Now, purpose: Purpose) {
        let abandoned = self.work.abandonments.values().map(|rounds| rounds.count).max().unwrap_or(0);
        let view = |at| view(&self.cluster.registry, group.state(), purpose, at, now);
        for (at, step) in self.work.copier.turn(purpose, now.mono, abandoned, view) {
            if let Err(why) = self.take_step(group, now, purpose, at, step) {
                let (inode, _) = at;
                let reason = format!("a writer of {inode} could not wait for a chunk to be preserved: {why}");
                for snapshot in group.state().cuts().snapshots_pinning(at) {
                    self.abandon_snapshot(group, snapshot, &reason);
                }
            }
        }
    }

    /// An error is the reason to abandon the snapshots that pin the extent.
    fn take_step(
        &mut self,
        group: &mut Group,
        now: Now,
        purpose: Purpose,
        extent: ExtentId,
        step: CopyStep,
    ) -> Result<(), &'static str> {
        let is_complete = matches!(step, CopyStep::Install(_));
        match (step, purpose) {
            (CopyStep::Begin(failed), Purpose::Clone) => {
                let server = self.clone_target(group.state(), extent, &failed, now.mono);
                let server =
                    server.ok_or("no chunkserver has made a copy, and no other has space for one")?;
                self.cluster.registry.record_assignment(server);
                // One copy suffices, because the loss of a mirror's clone only costs a round.
                propose(group, PinCommand::BeginClone { extent, server, goal: DetachedGoal::OneCopy });
            }
            (CopyStep::Begin(failed), Purpose::Private) => {
                self.begin_private_copy(group, now, extent, &failed)
            }
            (CopyStep::Begin(failed), Purpose::StandIn) => {
                let servers = self.copy_targets(group.state(), now.mono, extent, &failed, Urgency::Awaited);
                if let Some(servers) = servers {
                    propose(group, TreeCommand::BeginStandIn(extent, servers));
                }
            }
            (CopyStep::Fill(chunk), _) => {
                let sent = self.fill_copy(group.state(), now, purpose, extent, chunk);
                if sent.is_none() && purpose == Purpose::Clone {
                    return Err("its servers are down");
                }
            }
            (CopyStep::Install(chunk) | CopyStep::Discard(chunk), Purpose::Clone) => {
                let server = if is_complete { clone_server(group.state(), chunk) } else { None };
                propose(group, PinCommand::EndClone { extent, chunk, server });
            }
            (CopyStep::Install(chunk) | CopyStep::Discard(chunk), Purpose::Private) => {
                propose(group, TreeCommand::EndCopy(extent, chunk, is_complete));
            }
            (CopyStep::Install(chunk) | CopyStep::Discard(chunk), Purpose::StandIn) => {
                propose(group, TreeCommand::EndStandIn(extent, chunk, is_complete));
            }
            (CopyStep::Abandon(why), _) => return Err(why),
        }
        Ok(())
    }

    /// Chooses the server of a clone: if possible one that has the chunk, so that no data crosses the network.
    fn clone_target(
        &self,
        state: &MetaState,
        extent: ExtentId,
        failed: &[ServerId],
        now: Duration,
    ) -> Option<ServerId> {
        let chunk = state.cuts().extent_to_clone(extent)?.chunk;
        let layout = state.chunk(chunk)?.layout;
        let candidates = self
            .cluster
            .registry
            .candidates_for(state, now, failed)
            .into_iter()
            .map(|candidate| candidate.server);
        let mut servers: Vec<_> = candidates
            .filter(|server| {
                self.cluster.registry.get(*server).is_some_and(|known| known.has_space_for_chunk())
            })
            .collect();
        if layout.replicas(chunk).any(|(holder, _)| servers.contains(&holder)) {
            servers.retain(|server| layout.replicas(chunk).any(|(holder, _)| holder == *server));
        }
        // The chunk id spreads the clones over the servers. Without any server there is no remainder.
        let choice = chunk.raw().checked_rem(servers.len() as u64)?;
        servers.get(choice as usize).copied()
    }

    fn begin_private_copy(
        &mut self,
        group: &mut Group,
        Now { mono: now, wall }: Now,
        at: ExtentId,
        failed: &[ServerId],
    ) {
        let state = group.state();
        // A restore can follow a merge but no other kind of copy, so those others are begun only for a waiting writer.
        let has_writer =
            self.parked.requests.iter().any(|request| (request.lease.inode, request.lease.index) == at);
        let begin = match (state.shared_chunks().is_worth_merging(at, wall), has_writer) {
            (true, _) => TreeCommand::BeginMerge,
            (false, true) => TreeCommand::BeginCopy,
            (false, false) => return,
        };
        let urgency = if state.shared_chunks().needs_copy(at) { Urgency::Awaited } else { Urgency::Optional };
        if let Some(servers) = self.copy_targets(state, now, at, failed, urgency) {
            propose(group, begin(at, servers));
        }
    }

    /// Chooses the servers of a private copy or a stand-in, if possible without those that have failed.
    fn copy_targets(
        &mut self,
        state: &MetaState,
        now: Duration,
        at: ExtentId,
        failed: &[ServerId],
        urgency: Urgency,
    ) -> Option<Vec<ServerId>> {
        // Only a waiting caller justifies fewer copies than the goal has, and only once all servers had time to connect.
        let may_degrade = urgency == Urgency::Awaited
            && !(self.cluster.is_young(now) && self.cluster.registry.awaits(failed));
        let (inode, _) = at;
        let mut choices =
            [failed, &[]].into_iter().map(|left_out| place_copy(self.cluster, state, now, inode, left_out));
        let choice =
            choices.find(|choice| !choice.placed.is_empty() && (choice.missing.is_empty() || may_degrade))?;
        for server in choice.servers() {
            self.cluster.registry.record_assignment(server);
        }
        Some(choice.servers())
    }

    /// Orders each server that lacks the new chunk to fill it from the source. Returns `None` while the source cannot
    /// be read.
    fn fill_copy(
        &mut self,
        state: &MetaState,
        now: Now,
        purpose: Purpose,
        at: ExtentId,
        chunk: ChunkId,
    ) -> Option<()> {
        let (source, scope) = source(&self.cluster.registry, state, purpose, at, now.mono)?;
        for Awaited { server, .. } in awaited(&self.cluster.registry, state, chunk, now.mono) {
            let source = source.clone().preferring(&self.cluster.registry.get(server)?.address);
            let clone = CloneChunk {
                chunk,
                version: state.chunk(chunk)?.granted,
                source,
                scope: scope.clone(),
                awaited: purpose != Purpose::Private || state.shared_chunks().needs_copy(at),
                import_rate: None,
                is_remote: false,
                base: None,
            };
            send_command(self.cluster, self.recaller.out, now, ServerCommand::Clone(server, clone));
        }
        Some(())
    }
}
