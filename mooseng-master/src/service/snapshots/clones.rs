//! Carries out the steps of clones, and locates extents as of a snapshot.

use std::time::Duration;

use mooseng_meta::{
    Command, ContentCommand, DETACHED_VERSION, DetachedGoal, ExtentId, MetaState, PinCommand, PinnedExtent,
    SnapshotId,
};
use mooseng_types::{ChunkId, ReplicaId, ServerId};

use super::{SnapshotHandler, propose};
use crate::group::{Group, Now};
use crate::multiregion::extent_source::ExtentSource;
use crate::registry::Registry;
use crate::repair::{Ledger, Readability};
use crate::service::chunkserver::commands::send_command;
use crate::service::cluster::Cluster;
use crate::worker::{CloneChunk, ServerCommand};
use crate::write_lease::NO_SESSION;
use crate::write_lease::clones::{CloneStep, CloneView};
use crate::write_lease::parked::blocking_pin;

fn source(
    registry: &Registry,
    state: &MetaState,
    extent: &PinnedExtent,
    now: Duration,
) -> Option<ExtentSource> {
    let row = extent.apply_to(state.chunk(extent.chunk)?);
    let mut source = registry.extent_source(state, extent.chunk, &row, now)?;
    if let (Some(patch), Some((_, length))) = (&mut source.patch, &extent.below) {
        patch.below_length = *length;
    }
    Some(source)
}

fn view(registry: &Registry, state: &MetaState, extent: ExtentId, now: Duration) -> CloneView {
    let server_of = |chunk| Some((chunk, state.chunk(chunk)?.layout.replicas(chunk).next()?.0));
    let pending = state.pending_clone(extent).and_then(|clone| server_of(clone.chunk));
    let server = pending.and_then(|(_, server)| registry.get(server));
    let copy = pending.and_then(|(chunk, server)| registry.copy(server, ReplicaId::full_copy(chunk)));
    CloneView {
        is_pinned: state.extent_to_clone(extent).is_some(),
        pending,
        is_up: server.is_some_and(|server| server.is_up(now)),
        is_reported: copy.is_some_and(|copy| copy.version == DETACHED_VERSION && !copy.in_doubt),
    }
}

/// Locates an extent as of an open snapshot; `Some(None)` while it cannot be read. Returns `None` if
/// the round cannot be completed. That includes an unavailable clone, since a later round does not need it.
pub(crate) fn locate_pinned(
    cluster: &Cluster,
    ledger: &Ledger,
    state: &MetaState,
    now: Duration,
    snapshot: SnapshotId,
    extent: ExtentId,
) -> Option<Option<ExtentSource>> {
    let pinned = state.pinned_extent(snapshot, extent)?;
    let is_readable =
        Readability::of(pinned.chunk, state, &cluster.registry, ledger, now) == Readability::Readable;
    let source = source(&cluster.registry, state, &pinned, now).filter(|_| is_readable);
    let is_lost = source.is_none() && !cluster.is_young(now) && state.chunk(pinned.chunk)?.is_detached();
    (!is_lost).then_some(source)
}

impl SnapshotHandler<'_> {
    /// Starts clones for the parked writers of pinned extents, and advances those in progress.
    pub(super) fn poll_clones(&mut self, group: &mut Group, now: Now) {
        let (state, work) = (group.state(), &mut *self.work);
        if state.snapshots().open().next().is_some() {
            // A holder that retries an unreadable chunk gains nothing from the end of the round. Each retry postpones
            // the verdict on the copies, so it waits for that too.
            let is_futile = |command: &Command| {
                let Command::Content(ContentCommand::GrantWrite { inode, index, .. }) = *command else {
                    return false;
                };
                state.placed_chunk((inode, index)).is_some_and(|(chunk, row)| {
                    row.lease.is_some()
                        && (self.ledger.awaits_report(chunk, now.mono)
                            || Readability::of(chunk, state, &self.cluster.registry, self.ledger, now.mono)
                                != Readability::Readable)
                })
            };
            let parked = self
                .parked
                .requests
                .iter()
                .filter(|it| it.lease.holder == NO_SESSION && !is_futile(&it.proposal.command));
            let pinned = parked.filter_map(|it| blocking_pin(state, &it.proposal.command));
            pinned.for_each(|it| work.cloner.want((it.inode, it.index), now.mono));
        }
        if work.cloner.is_idle() {
            return;
        }
        let abandoned = work.abandonments.values().map(|it| it.count).max().unwrap_or(0);
        for (extent, step) in
            work.cloner.turn(now.mono, abandoned, |it| view(&self.cluster.registry, state, it, now.mono))
        {
            if let Err(why) = self.take_clone_step(group, now, extent, step) {
                let reason =
                    format!("a writer of {} could not wait for a chunk to be preserved: {why}", extent.0);
                for snapshot in group.state().snapshots_pinning(extent) {
                    self.abandon_snapshot(group, snapshot, &reason);
                }
            }
        }
    }

    fn take_clone_step(
        &mut self,
        group: &mut Group,
        now: Now,
        extent: ExtentId,
        step: CloneStep,
    ) -> Result<(), &'static str> {
        match step {
            CloneStep::Begin(failed) => {
                let server = self.clone_target(group.state(), extent, &failed, now.mono);
                let server =
                    server.ok_or("no chunkserver has made a copy, and no other has space for one")?;
                self.cluster.registry.record_assignment(server);
                // The loss of a mirror's clone only costs a round.
                propose(group, PinCommand::BeginClone { extent, server, goal: DetachedGoal::OneCopy });
            }
            CloneStep::Copy(chunk, server) => {
                let clone = self.clone_chunk(group.state(), extent, chunk, server, now.mono);
                send_command(
                    self.cluster,
                    self.recaller.out,
                    now,
                    ServerCommand::Clone(server, clone.ok_or("its servers are down")?),
                );
            }
            CloneStep::End(chunk, server) => propose(group, PinCommand::EndClone { extent, chunk, server }),
            CloneStep::Abandon(why) => return Err(why),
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
        let chunk = state.extent_to_clone(extent)?.chunk;
        let layout = state.chunk(chunk)?.layout;
        let candidates =
            self.cluster.registry.candidates_for(state, now, failed).into_iter().map(|it| it.server);
        let mut servers: Vec<_> = candidates
            .filter(|it| self.cluster.registry.get(*it).is_some_and(|it| it.has_space_for_chunk()))
            .collect();
        if layout.replicas(chunk).any(|(holder, _)| servers.contains(&holder)) {
            servers.retain(|server| layout.replicas(chunk).any(|(holder, _)| holder == *server));
        }
        servers.get(chunk.raw().checked_rem(servers.len() as u64)? as usize).copied()
    }

    fn clone_chunk(
        &self,
        state: &MetaState,
        extent: ExtentId,
        chunk: ChunkId,
        server: ServerId,
        now: Duration,
    ) -> Option<CloneChunk> {
        let source = source(&self.cluster.registry, state, &state.extent_to_clone(extent)?, now)?
            .preferring(&self.cluster.registry.get(server)?.address);
        Some(CloneChunk {
            chunk,
            version: DETACHED_VERSION,
            source,
            awaited: true,
            import_rate: None,
            is_remote: false,
            base: None,
        })
    }
}
