//! Carries out the steps of private copies: for writers of shared patches, and to free the chunks under idle ones.

use std::time::Duration;

use mooseng_meta::command::TreeCommand;
use mooseng_meta::{DETACHED_VERSION, ExtentId, MetaState};
use mooseng_types::{ChunkId, ServerId};

use super::{SnapshotHandler, propose};
use crate::group::{Group, Now};
use crate::registry::Registry;
use crate::service::chunkserver::commands::send_command;
use crate::service::placement::place;
use crate::worker::{CloneChunk, ServerCommand};
use crate::write_lease::NO_SESSION;
use crate::write_lease::copies::{COPIES_MAX, CopyStep, CopyView};

/// The patches that one review examines, and the copies up to which it starts merges.
const EXAMINED_MAX: usize = 128;
const MERGES_MAX: usize = 8;

/// Returns the servers that have not reported a new chunk, each with whether it is up.
fn awaited(registry: &Registry, state: &MetaState, chunk: ChunkId, now: Duration) -> Vec<(ServerId, bool)> {
    let row = state.chunk(chunk);
    let replicas = row.iter().flat_map(|row| row.layout.replicas(chunk));
    replicas
        .filter(|(server, replica)| {
            registry.copy(*server, *replica).is_none_or(|it| it.version != DETACHED_VERSION || it.in_doubt)
        })
        .map(|(server, _)| (server, registry.get(server).is_some_and(|it| it.is_up(now))))
        .collect()
}

fn view(registry: &Registry, state: &MetaState, at: ExtentId, now: Now) -> CopyView {
    match state.pending_copy(at) {
        Some((copy, true)) => CopyView::Pending(copy.chunk, awaited(registry, state, copy.chunk, now.mono)),
        Some((copy, false)) => CopyView::Outdated(copy.chunk),
        None if state.needs_copy(at) && state.idle_patch(at).is_some()
            || state.is_worth_merging(at, now.wall) =>
        {
            CopyView::Needed
        }
        None => CopyView::Needless,
    }
}

impl SnapshotHandler<'_> {
    /// Finds the copies that no parked writer leads to.
    pub(super) fn find_copies(&mut self, state: &MetaState, now: Now) {
        let copier = &mut self.work.copier;
        for at in state.pending_copies(COPIES_MAX) {
            if !copier.has(at) {
                copier.want(at, now.mono);
            }
        }
        for at in state.merge_candidates(self.work.merged_to.take(), EXAMINED_MAX) {
            self.work.merged_to = Some(at);
            if copier.len() >= MERGES_MAX {
                break;
            }
            if state.is_worth_merging(at, now.wall) {
                copier.want(at, now.mono);
            }
        }
    }

    pub(super) fn poll_copies(&mut self, group: &mut Group, now: Now) {
        let (state, copier) = (group.state(), &mut self.work.copier);
        let parked = self.parked.requests.iter().filter(|it| it.lease.holder == NO_SESSION);
        parked
            .map(|it| (it.lease.inode, it.lease.index))
            .filter(|at| state.needs_copy(*at))
            .for_each(|at| copier.want(at, now.mono));
        for (at, step) in copier.turn(now.mono, |at| view(&self.cluster.registry, state, at, now)) {
            match step {
                CopyStep::Begin(failed) => self.begin_copy(group, now.mono, at, &failed),
                CopyStep::Fill(chunk) => drop(self.fill_copy(group.state(), now, at, chunk)),
                CopyStep::End(chunk, is_complete) => {
                    propose(group, TreeCommand::EndCopy(at, chunk, is_complete))
                }
            }
        }
    }

    fn begin_copy(&mut self, group: &mut Group, now: Duration, at: ExtentId, failed: &[ServerId]) {
        let state = group.state();
        // Only a waiting writer justifies fewer copies than the goal has, and only once all servers had time to connect.
        let may_degrade =
            state.needs_copy(at) && !(self.cluster.is_young(now) && self.cluster.registry.awaits(failed));
        let mut choices =
            [failed, &[]].into_iter().map(|left_out| place(self.cluster, state, now, at.0, None, left_out));
        if let Some(choice) =
            choices.find(|it| !it.placed.is_empty() && (it.missing.is_empty() || may_degrade))
        {
            choice.servers().into_iter().for_each(|server| self.cluster.registry.record_assignment(server));
            propose(group, TreeCommand::BeginCopy(at, choice.servers()));
        }
    }

    /// Returns `None` while the source cannot be read.
    fn fill_copy(&mut self, state: &MetaState, now: Now, at: ExtentId, chunk: ChunkId) -> Option<()> {
        let ((copy, _), (patch, mut row)) = (state.pending_copy(at)?, state.idle_patch(at)?);
        row.below.take_if(|_| !copy.merges);
        let source = self.cluster.registry.extent_source(state, patch, &row, now.mono)?;
        for (server, _) in awaited(&self.cluster.registry, state, chunk, now.mono) {
            let source = source.clone().preferring(&self.cluster.registry.get(server)?.address);
            let clone = CloneChunk {
                chunk,
                version: DETACHED_VERSION,
                source,
                awaited: state.needs_copy(at),
                import_rate: None,
                is_remote: false,
                base: None,
            };
            send_command(self.cluster, self.recaller.out, now, ServerCommand::Clone(server, clone));
        }
        Some(())
    }
}
