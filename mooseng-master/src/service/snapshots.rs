//! Cuts snapshots, and has pinned chunks cloned before they are written (docs/design/mirrors.md).
//!
//! A snapshot that is cut for a mirror's round *pins* its chunks until the subscriber has fetched them. A *clone*
//! preserves the old content of a pinned chunk, so that its writer can go on. If that fails or takes too much space,
//! the snapshot is *abandoned*, and the round with it.

mod copies;
mod jobs;
pub(super) mod pinned;
#[cfg(test)]
mod tests;
pub(super) mod trees;
mod voiding;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_meta::snapshot::KEY_LIMIT_DEFAULT;
use mooseng_meta::{
    ClusterCommand, Command, LeaseChanges, LeaseConflict, PinCommand, Reply, SnapshotCommand, SnapshotId,
};
use mooseng_protocol::recall::Recalled;
use mooseng_types::{CellId, FormatVersion, FsError};

use super::cluster::Cluster;
use super::timelines::Timelines;
use super::write_leases::Parking;
use super::write_leases::recall::Recaller;
use crate::group::{Group, Now, Proposal, Ticket};
use crate::lease::{LeaseTable, Waits};
use crate::multiregion::importer::Search;
use crate::repair::Ledger;
use crate::write_lease::Parked;
use crate::write_lease::copies::{COPIES_MAX, Copier, Purpose};
use crate::write_lease::cut::Cutter;
use crate::write_lease::recalls::RECALLS_MAX;
use crate::write_lease::stalls::Stalls;
use crate::write_lease::voiding::Voider;

/// The interval at which budgets are checked, and leftovers of ended snapshots are looked for.
const REVIEW_EVERY: Duration = Duration::from_millis(250);

/// Why a subscriber's last round was abandoned in favor of writers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Abandonment {
    /// The cause, for display.
    pub(crate) reason: String,
    /// The rounds abandoned under this leader since the subscriber last completed one.
    pub(crate) count: u32,
    snapshot: SnapshotId,
}

/// A leader's work for the snapshots of its cell.
#[derive(Debug, Default)]
pub(crate) struct SnapshotWork {
    pub(super) cutter: Cutter,
    pub(super) copier: Copier,
    /// Whether a copy has a step to take that should not wait for the next tick.
    pub(super) is_copy_due: bool,
    pub(super) voider: Voider,
    pub(super) jobs: jobs::JobWork,
    /// The new snapshots of trees whose absence some clients may still cache.
    pub(super) unseen: BTreeMap<u64, Waits>,
    stalls: Stalls,
    /// When the schedules and the patches are examined next.
    trees_due: Duration,
    /// The last patch that was examined for a merge. The next review continues after it.
    merged_to: Option<mooseng_meta::ExtentId>,
    /// Each subscriber's last abandoned round, which is kept until the subscriber completes one.
    pub(super) abandonments: BTreeMap<CellId, Abandonment>,
    review_at: Duration,
    /// Whether the last review found no open snapshot, pin or clone.
    is_clean: bool,
}

/// Returns the bytes that one snapshot may preserve, not counting redundancy, given the cell's raw capacity.
fn budget(total_bytes: u64, free_bytes: u64) -> u64 {
    (total_bytes / 20).min(free_bytes / 4)
}

fn propose(group: &mut Group, command: impl Into<Command>) {
    group.enqueue(Proposal::own(command.into(), Ticket::UNAWAITED));
}

/// Cuts a cell's snapshots and preserves their chunks, while holding back its writers.
pub(super) struct SnapshotHandler<'a> {
    pub(super) work: &'a mut SnapshotWork,
    pub(super) cluster: &'a mut Cluster,
    pub(super) parked: &'a mut Parked,
    pub(super) recaller: Recaller<'a>,
    pub(super) ledger: &'a mut Ledger,
    pub(super) leases: &'a mut LeaseTable,
    pub(super) search: Option<&'a Search>,
    pub(super) leads: bool,
}

impl SnapshotHandler<'_> {
    /// Asks for one snapshot for subscribers. The result is each one's open snapshot in the state. The request
    /// must be repeated until then, and is ignored while the subscriber has an open snapshot.
    pub(crate) fn request_cut(&mut self, group: &mut Group, subscribers: &[CellId], now: Now) {
        if self.leads && group.state().format_version() >= FormatVersion::CELLS {
            for subscriber in subscribers {
                self.work.cutter.request(*subscriber, now.mono);
            }
            self.poll_cut(group, now.mono);
        }
    }

    /// Advances the cut, the clones and the release of pins.
    pub(super) fn poll_snapshots(&mut self, timelines: &Timelines, group: &mut Group, now: Now) {
        if self.leads && group.state().format_version() >= FormatVersion::CELLS {
            self.poll_cut(group, now.mono);
            self.review_snapshots(group, now.mono);
            // A clone's id must exceed every id that its server stores. After a restore, ids do so only once a new
            // timeline has begun.
            if group.must_serve_reads(now.mono).is_ok() && !timelines.awaits_timeline(group, now.mono) {
                self.poll_clones(group, now);
                self.poll_trees(group, now);
                self.poll_jobs(group, now.mono);
            }
        }
    }

    /// Continues at once after a command on snapshots or pins, since writers may be waiting.
    pub(super) fn snapshot_applied(
        &mut self,
        timelines: &Timelines,
        group: &mut Group,
        now: Now,
        command: &Command,
        response: &Reply,
    ) {
        if self.leads && voiding::has_shared(command, response) {
            self.protect_shared(group.state(), now);
        }
        if let Command::Cluster(ClusterCommand::Tree(command)) = command {
            self.tree_applied(group, now.mono, command, response);
            if self.leads {
                self.job_applied(group.state(), now.mono, command, response);
            }
            return self.poll_snapshots(timelines, group, now);
        }
        let Command::Cluster(command @ (ClusterCommand::Snapshot(_) | ClusterCommand::Pin(_))) = command
        else {
            return;
        };
        let work = &mut *self.work;
        work.is_clean = false;
        match (command, response) {
            (
                ClusterCommand::Snapshot(SnapshotCommand::Cut { .. } | SnapshotCommand::CutDespite { .. }),
                Reply::Refused(FsError::LeaseHeld),
            ) => {
                work.cutter.overtaken();
            }
            (
                ClusterCommand::Snapshot(
                    SnapshotCommand::Acknowledge { subscriber, .. }
                    | SnapshotCommand::Unsubscribe { subscriber },
                ),
                Reply::Done,
            ) => {
                work.abandonments.remove(subscriber);
            }
            _ => {}
        }
        self.poll_snapshots(timelines, group, now);
    }

    fn poll_cut(&mut self, group: &mut Group, now: Duration) {
        let session_timeout = self.cluster.config.session_timeout;
        let state = group.state();
        let cutter = &mut self.work.cutter;
        if !cutter.is_active() || !cutter.is_due(now) {
            return;
        }
        let was_holding = cutter.is_holding();
        // Writers must not be held for a cut that would be refused, so a request is dropped while a large rename is
        // being recorded, or if its subscriber has an open snapshot.
        let may_cut = !state.path_table().is_moving_paths();
        cutter.retain(now, |cell| {
            may_cut
                && state
                    .cuts()
                    .snapshots()
                    .subscriber(cell)
                    .is_none_or(|subscriber| subscriber.open.is_none())
        });
        let mut stalled = BTreeSet::new();
        if cutter.is_active() {
            let blockers = state.cuts().cut_blockers(RECALLS_MAX);
            if state.format_version() >= FormatVersion::RESILIENCE {
                let held = blockers
                    .iter()
                    .filter_map(|blocker| Some((blocker.chunk, state.chunk(blocker.chunk)?.committed)));
                stalled = self.work.stalls.turn(now, session_timeout, held);
            }
            // The cut does not wait for stalled leases, whose holders make no progress. They are still recalled.
            let (skipped, awaited): (Vec<_>, Vec<_>) =
                blockers.into_iter().partition(|blocker| stalled.contains(&blocker.chunk));
            let recalled = cutter.turn(now, group.rtt_max(), &awaited);
            for LeaseConflict { inode, index, holder } in
                recalled.into_iter().chain(skipped.iter().map(|blocker| blocker.lease))
            {
                if !self.recaller.sessions.is_lapsed(holder) {
                    self.recaller.recalls.request(Recalled::Chunk { inode, index }, holder, now);
                }
            }
        }
        let frees_writers = (was_holding && !cutter.is_holding()) || cutter.has_exemptions();
        if let Some(subscribers) = cutter.take_proposal(now) {
            let with_base = |cell| {
                (cell, state.cuts().snapshots().subscriber(cell).and_then(|subscriber| subscriber.base))
            };
            let subscribers = subscribers.into_iter().map(with_base).collect();
            let key_limit = KEY_LIMIT_DEFAULT;
            let stalled = Vec::from_iter(stalled);
            let cut = if stalled.is_empty() {
                SnapshotCommand::Cut { subscribers, key_limit }
            } else {
                SnapshotCommand::CutDespite { subscribers, key_limit, stalled }
            };
            propose(group, cut);
        }
        self.recaller.send_recalls(now);
        if frees_writers {
            self.release_writers(group, now);
        }
    }

    fn release_writers(&mut self, group: &mut Group, now: Duration) {
        let Self { work, parked, recaller, ledger, search, .. } = self;
        Parking { parked, recaller: recaller.reborrow(), ledger, cutter: &work.cutter, search: *search }
            .leases_moved(group, LeaseChanges::Any, now);
    }

    /// Abandons the snapshots that exceed their budget. Also resumes the pending clones and sweeps the pins, which no
    /// waiting writer may be left to trigger.
    fn review_snapshots(&mut self, group: &mut Group, now: Duration) {
        let work = &mut *self.work;
        if work.is_clean || now < work.review_at {
            return;
        }
        let state = group.state();
        let open: Vec<_> = state.cuts().snapshots().open().collect();
        let must_sweep = state.cuts().has_pins_to_sweep();
        let pending = state.cuts().pending_clones(COPIES_MAX);
        work.is_clean = open.is_empty() && pending.is_empty() && !must_sweep;
        work.review_at = now + REVIEW_EVERY;
        for (extent, _) in pending {
            work.copier.want(Purpose::Clone, extent, now);
        }
        if must_sweep {
            propose(group, PinCommand::Sweep);
        }
        if open.is_empty() || self.cluster.is_young(now) {
            return;
        }
        let (total, free) =
            self.cluster.registry.last_known_capacity_in(group.state().cells().home_region(), now);
        for snapshot in open {
            let bytes = group.state().cuts().preserved_bytes(snapshot);
            let limit = budget(total, free);
            if bytes > limit {
                let [bytes, limit] = [bytes, limit].map(|count| count.div_ceil(1 << 20));
                let reason = format!(
                    "{bytes} MiB of its data was overwritten or deleted before it was fetched, and the free space allows \
                     keeping {limit} MiB; add space, or raise the mirror's bandwidth limit"
                );
                self.abandon_snapshot(group, snapshot, &reason);
            }
        }
    }

    /// Ends the rounds on a snapshot, so that writers may continue or space is freed.
    fn abandon_snapshot(&mut self, group: &mut Group, snapshot: SnapshotId, reason: &str) {
        let abandonments = &mut self.work.abandonments;
        let subscribers = group.state().cuts().snapshots().subscribers.iter();
        for (subscriber, _) in subscribers.filter(|(_, subscriber)| subscriber.open == Some(snapshot)) {
            let last = abandonments.get(subscriber);
            if last.is_none_or(|last| last.snapshot != snapshot) {
                let count = last.map_or(1, |last| last.count.saturating_add(1));
                tracing::warn!(cell = %group.cell(), %subscriber, count, reason, "abandoning a replication round");
                abandonments.insert(*subscriber, Abandonment { reason: reason.to_owned(), count, snapshot });
            }
        }
        propose(group, SnapshotCommand::Abandon { subscriber: None, snapshot });
    }
}
