//! Takes the snapshots of trees that were asked for, or are due by their schedules.
//!
//! 1. The administrator repeats the request until the snapshot exists (`admin::snapshots`).
//! 2. `TreeCuts` recalls the delegations in the tree, and then its write leases while it holds back new ones.
//! 3. [`SnapshotHandler::poll_trees`] proposes the snapshot, and [`SnapshotHandler::tree_applied`] lets the writers continue.
//! 4. The reply waits until no client can have cached that the snapshot's name does not exist.

use std::time::Duration;

use mooseng_meta::command::TreeCommand;
use mooseng_meta::tree_snapshot::{NewSnapshot, Origin, dated_name};
use mooseng_meta::{ClusterCommand, Command, LeaseConflict, MetaState, Reply};
use mooseng_protocol::recall::Recalled;
use mooseng_types::{FileName, FormatVersion, FsError, InodeId};

use super::{SnapshotHandler, SnapshotWork, propose};
use crate::group::{Group, Now};
use crate::lease::{LeaseTable, Waits};
use crate::write_lease::copies::Purpose;
use crate::write_lease::tree_cuts::Delegations;

/// The interval at which schedules and patches are examined.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// The scheduled snapshots that one review starts. Many fall due on the hour.
const STARTED_MAX: usize = 16;

/// Whether a command may remove snapshots.
pub(in crate::service) fn may_remove(state: &MetaState, command: &Command) -> bool {
    let Command::Cluster(ClusterCommand::Tree(command)) = command else { return false };
    match **command {
        // A step of a job counts only if the job has ended, and so is no longer among the running ones.
        TreeCommand::AdvanceJob(token) => !state.trees().running_jobs().contains_key(&token),
        _ => matches!(**command, TreeCommand::Create(_) | TreeCommand::Remove(_)),
    }
}

/// Whether an applied command has taken a snapshot.
pub(in crate::service) fn has_created(command: &Command, response: &Reply) -> bool {
    let Command::Cluster(ClusterCommand::Tree(command)) = command else { return false };
    matches!(**command, TreeCommand::Create(_)) && *response == Reply::Done
}

impl Delegations for LeaseTable {
    fn known(&mut self, now: Duration) -> Option<impl Iterator<Item = InodeId>> {
        if self.awaits_inherited(now) { None } else { Some(self.delegated()) }
    }

    fn is_awaited(&mut self, inode: InodeId, now: Duration) -> bool {
        self.recall_all(&[inode], now)
    }
}

impl SnapshotWork {
    /// Records the invalidations that the creator of the newest snapshot has to wait for.
    pub(in crate::service) fn record_new_snapshot(
        &mut self,
        state: &MetaState,
        leases: &LeaseTable,
        waits: &Waits,
        now: Duration,
    ) {
        let Some(&newest) = state.trees().tree_snapshots().keys().next_back() else { return };
        self.unseen.retain(|_, earlier| !leases.is_satisfied(earlier, now));
        self.unseen.insert(newest, waits.clone());
    }

    /// Returns the invalidations that must still be acknowledged before all clients see the snapshot with this number,
    /// or `None` if there are none. If this leader has no record of the snapshot, any client with a lease from an
    /// earlier leader may have missed it.
    pub(in crate::service) fn awaited(
        &self,
        leases: &LeaseTable,
        number: u64,
        now: Duration,
    ) -> Option<Waits> {
        let waits = self.unseen.get(&number).cloned().unwrap_or_else(|| leases.waits_for_inherited(now));
        if leases.is_satisfied(&waits, now) { None } else { Some(waits) }
    }
}

impl SnapshotHandler<'_> {
    /// Advances the snapshots that are being taken.
    pub(super) fn poll_trees(&mut self, group: &mut Group, now: Now) {
        if group.state().format_version() < FormatVersion::RESILIENCE {
            return;
        }
        self.void_tokens(group.state(), now);
        // Scheduled snapshots and copies of patches both lead to deletions, so neither starts while a restore is
        // unconfirmed.
        if self.work.trees_due <= now.mono && !self.ledger.holds_deletions {
            self.work.trees_due = now.mono + REVIEW_EVERY;
            self.request_scheduled(group.state(), now);
            self.find_copies(group.state(), now);
        }
        self.poll_copies(group, now);

        let work = self.parked.tree_cuts.turn(group.state(), self.leases, now.mono, group.rtt_max());
        for &LeaseConflict { inode, index, holder } in &work.recalls {
            // A lapsed session cannot answer. It keeps its chunk, and the snapshot gets a copy.
            if !self.recaller.sessions.is_lapsed(holder) {
                self.recaller.recalls.request(Recalled::Chunk { inode, index }, holder, now.mono);
            }
        }
        if !work.recalls.is_empty() {
            self.recaller.send_recalls(now.mono);
        }

        for at in work.stand_ins {
            self.work.copier.want(Purpose::StandIn, at, now.mono);
        }
        for new in work.proposals {
            propose(group, TreeCommand::Create(new));
        }
        if work.releases_writers {
            self.release_writers(group, now.mono);
        }
    }

    /// Ends a snapshot's cut, during which new write leases in its tree are held back. If a write lease was granted
    /// before the snapshot's entry, the entry is refused with `LeaseHeld`. The cut then continues, and recalls that
    /// lease too.
    pub(super) fn tree_applied(
        &mut self,
        group: &mut Group,
        now: Duration,
        command: &TreeCommand,
        response: &Reply,
    ) {
        if let TreeCommand::Create(new) = command
            && *response != Reply::Refused(FsError::LeaseHeld)
        {
            self.parked.tree_cuts.end(new);
            self.release_writers(group, now);
        }
    }

    /// Requests the snapshots whose schedules are due.
    fn request_scheduled(&mut self, state: &MetaState, now: Now) {
        let cuts = &mut self.parked.tree_cuts;
        let mut started = 0;
        for (&root, schedule) in state.trees().snapshot_schedules() {
            if !schedule.is_due(now.wall) {
                continue;
            }

            // A request for a cut expires unless it is repeated, so that of a running one is renewed.
            let running = cuts
                .wanted()
                .find(|wanted| wanted.root == root && wanted.origin == Origin::Scheduled)
                .cloned();
            if let Some(running) = running {
                cuts.request(running, now.mono);
                continue;
            }

            let Ok(name) = FileName::parse(dated_name("auto-", now.wall).as_bytes()) else { continue };
            let path = schedule.path.clone().into();
            let new = NewSnapshot { root, path, name, origin: Origin::Scheduled, token: 0 };
            if started < STARTED_MAX && state.trees().check_snapshot(&new).is_ok() {
                started += 1;
                cuts.request(new, now.mono);
            }
        }
    }
}
