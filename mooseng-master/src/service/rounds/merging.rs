//! What only a member of a shared directory does: it recalls delegations before a merge, updates outdated names,
//! completes renames, collects tombstones, and reports.

use std::time::Duration;

use mooseng_meta::crdt::PathKey;
use mooseng_meta::{Command, MERGE_PATHS_MAX, MergeCommand, MetaState, RoleStage};
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId, TimeNs};
use prost::Message as _;

use super::{Rounds, may_log, propose_for_round};
use crate::group::{CellReports, Group, Now, Proposal};
use crate::multiregion::crdt::{Collector, Peer, Tombstone, largest_skew, stable_vector};
use crate::multiregion::replication::{MergeGate, Subject};
use crate::service::leases::invalidate::Invalidator;
use crate::service::pending::{PendingProposals, Proposer, Purpose};

/// A name stays outdated for at least this time, so that a conflict file does not move during `rm -r`, or between an
/// editor's rename and create.
const MATERIALIZE_AFTER: Duration = Duration::from_secs(2);
/// The maximum number of paths that wait for that time together.
const OUTDATED_MAX: usize = 16 * MERGE_PATHS_MAX;
/// The interval at which idle members look for outdated names and for tombstones.
const SCAN_EVERY: Duration = Duration::from_millis(250);

/// A leader's soft state as a member.
#[derive(Debug, Default)]
pub(super) struct Merging {
    pub(super) gate: MergeGate,
    /// Paths with outdated names, and when they may be updated.
    outdated: (Vec<PathKey>, Duration),
    /// The path after which the next scan for them starts.
    cursor: Option<PathKey>,
    /// The applied index at which a whole scan found none.
    clean_at: Option<u64>,
    collector: Collector,
    /// When the next search for tombstones is due.
    collect_at: Duration,
    /// Whether a proposal that removes tombstones is pending.
    pub(super) is_collecting: bool,
}

/// Changes the tree of a shared directory.
pub(in crate::service) struct MemberHandler<'a> {
    pub(in crate::service) invalidator: Invalidator<'a>,
    pub(in crate::service) pending: &'a mut PendingProposals,
}

impl MemberHandler<'_> {
    /// Proposes a change of the tree once no client has buffered changes of the inodes that `touches` lists. Returns
    /// whether it did; if not, call again.
    pub(super) fn propose_merge(
        &mut self,
        gate: &mut MergeGate,
        subject: Subject,
        group: &mut Group,
        now: Now,
        command: Command,
        touches: impl FnOnce(&MetaState) -> Vec<InodeId>,
    ) -> bool {
        if !gate.is_due(subject, now.mono) || group.state().path_table().is_moving_paths() {
            return false;
        }
        let cell = group.cell();
        let inodes = touches(group.state());
        let must_wait = self.invalidator.leases.recall_all(&inodes, now.mono);
        self.invalidator.send_invalidations(now.mono);
        if !gate.admits(subject, must_wait, now.mono) {
            return false;
        }
        let purpose = match subject {
            Subject::Round(source) => Purpose::Merge(source),
            Subject::Names => Purpose::Materialize,
        };
        let ticket = self.pending.enter(Proposer::Round((cell, group.node().term()), purpose));
        self.pending.track_objects(ticket, &inodes);
        group.enqueue(Proposal::own(command, ticket));
        true
    }

    /// Completes renames, updates outdated names and collects tombstones.
    pub(in crate::service) fn tick_member(
        &mut self,
        rounds: &mut Rounds,
        group: &mut Group,
        reports: &CellReports,
        now: Now,
    ) {
        if group.state().path_table().is_moving_paths() {
            let gate = &mut rounds.merging.gate;
            let has_room = may_log(group) && !group.storage().refuses_growth();
            if has_room
                && gate.is_due(Subject::Names, now.mono)
                && gate.admits(Subject::Names, false, now.mono)
            {
                propose_for_round(self.pending, group, Purpose::Materialize, MergeCommand::MovePaths);
            }
            return;
        }
        // A member that leaves must stop changing.
        if group.state().is_shared() && rounds.role.stage != RoleStage::Frozen && may_log(group) {
            self.materialize(&mut rounds.merging, group, now);
            self.collect(&mut rounds.merging, group, reports, now.mono);
        }
    }

    /// Updates outdated names. One call either scans for a batch of them, or proposes a part of the batch that is due.
    fn materialize(&mut self, merging: &mut Merging, group: &mut Group, now: Now) {
        let (paths, due) = &mut merging.outdated;
        let applied = Some(group.state().applied_index());
        if now.mono < *due || merging.clean_at == applied {
            return;
        }
        if paths.is_empty() {
            *paths = group.state().path_table().paths_to_materialize(merging.cursor.as_ref(), OUTDATED_MAX);
            let is_clean = paths.is_empty() && merging.cursor.is_none();
            merging.clean_at = if is_clean { applied } else { None };
            merging.cursor = if paths.len() == OUTDATED_MAX { paths.last().cloned() } else { None };
            *due = now.mono + if paths.is_empty() { SCAN_EVERY } else { MATERIALIZE_AFTER };
            return;
        }
        let batch = &paths[..paths.len().min(MERGE_PATHS_MAX)];
        let command = MergeCommand::Materialize { paths: batch.to_vec() }.into();
        let is_proposed =
            self.propose_merge(&mut merging.gate, Subject::Names, group, now, command, |state| {
                state.imports().materialize_touches(batch)
            });
        if is_proposed {
            paths.drain(..batch.len());
        }
    }

    /// Proposes the removal of the tombstones that no member needs any more.
    fn collect(&mut self, merging: &mut Merging, group: &mut Group, reports: &CellReports, now: Duration) {
        if merging.is_collecting || now < merging.collect_at {
            return;
        }
        merging.collect_at = now + SCAN_EVERY;
        let state = group.state();
        let Some(members) = state.members() else { return };
        if state.path_table().shared_counts().tombstones == 0 {
            return;
        }
        let peer = |cell| Peer {
            acknowledged: state.imports().acknowledged(cell),
            peers: reported(reports, cell).map(|status| {
                status.peers.into_iter().filter_map(|id| crate::wire::read_cell(id).ok()).collect()
            }),
        };
        // The stable vector covers the changes that every member has. Without it, no tombstone is known to be needless.
        let Ok(stable) = stable_vector(group.cell(), &state.path_table().known_vector(), members, peer)
        else {
            return;
        };
        let tombstone = |key: PathKey| Tombstone {
            entry: state.path_table().path_row(&key).entry,
            has_entries_below: state.path_table().has_paths_below(&key),
            key,
        };
        let paths = merging.collector.step(&stable, |after, limit| {
            state.path_table().tombstone_paths(after, limit).into_iter().map(tombstone).collect()
        });
        if !paths.is_empty() {
            merging.is_collecting = true;
            merging.collect_at = now;
            propose_for_round(self.pending, group, Purpose::Collect, MergeCommand::Collect { stable, paths });
        }
    }
}

/// Returns a member's latest report, however old.
fn reported(reports: &CellReports, cell: CellId) -> Option<pb::SharedStatus> {
    pb::SharedStatus::decode(reports.latest(cell)?.shared.clone()?).ok()
}

/// Builds the report of a member; `None` for any other cell.
pub(in crate::service) fn shared_status(
    state: &MetaState,
    reports: &CellReports,
    now: Now,
) -> Option<pb::SharedStatus> {
    let peers = &state.members()?.peers;
    let counts = state.path_table().shared_counts();
    let stamps =
        peers.iter().filter_map(|&cell| Some((cell, TimeNs::from_raw(reported(reports, cell)?.clock_ns))));
    let skew = largest_skew(stamps, now.wall).map(|skew| pb::ClockSkew {
        cell: skew.cell.raw().into(),
        ahead_ms: skew.ahead.as_millis().try_into().unwrap_or(u64::MAX),
    });
    Some(pb::SharedStatus {
        peers: peers.iter().map(|peer| peer.raw().into()).collect(),
        conflicts: counts.conflicts,
        tombstones: counts.tombstones,
        skew: skew.into_iter().collect(),
        clock_ns: now.wall.max(state.clock().last).raw(),
    })
}
