//! Reaps unlinked files that no client has open.

use std::collections::BTreeSet;

use mooseng_meta::RepairCommand;
use mooseng_types::InodeId;

use super::{Round, Worker};

/// Unlinked files reaped by one command.
const REAP_MAX: usize = 512;
/// Unlinked files examined per round; more than this may be held open.
const ORPHANS_MAX: usize = 4096;
/// The most unlinked files of an earlier leader that are tracked one by one.
const INHERITED_MAX: usize = 1 << 16;

/// Nothing is reaped before every active session that can see it has listed its open files.
#[derive(Debug, Default)]
pub(super) struct ReapOrphans {
    /// The unlinked files that the previous leader had not reaped; `None` until the first round has read them. A
    /// session that lapsed without listing its open files to this leader may have any of them open.
    inherited: Option<BTreeSet<InodeId>>,
    /// The inode number at which the next round begins, so that many open files do not hide the others, and no round
    /// passes the deleted rows of the earlier ones.
    next: u64,
    /// The bound of the inode numbers that had been issued when this leader began; `None` before the first round. An
    /// unlisted session may have dirty data for such a file, which a merge may later turn into an orphan although no
    /// user has deleted it.
    horizon: Option<u64>,
}

impl Worker for ReapOrphans {
    fn name(&self) -> &'static str {
        "reap-orphans"
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn deletes(&self) -> bool {
        true
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let horizon = *self.horizon.get_or_insert(round.state().path_table().inode_horizon());
        if round.sessions.all_listed() {
            self.inherited = Some(BTreeSet::new());
        }
        let inherited = self.inherited.get_or_insert_with(|| {
            let orphans = round.state().namespace().orphans(INHERITED_MAX);
            round.sessions.inherit_orphans(&orphans);
            orphans.into_iter().collect()
        });
        // The open files of two kinds of sessions are unknown. An unconfirmed one is active, and may hold any orphan.
        // An unlisted one, possibly lapsed, has never reported to this leader, and may hold the inherited ones. A session that
        // is confined to no export could hold any of those.
        let unconfirmed = round.sessions.unconfirmed();
        let unlisted = round.sessions.unlisted();
        // If the inherited orphans did not all fit, every orphan counts as inherited.
        let is_incomplete = inherited.len() == INHERITED_MAX;
        if unconfirmed.is_unconfined || (is_incomplete && unlisted.is_unconfined) {
            return;
        }
        let orphans = round.state().namespace().orphans_from(InodeId::from_raw(self.next), ORPHANS_MAX);
        let is_inherited = |inode: &InodeId| {
            is_incomplete
                || inherited.contains(inode)
                || round.state().path_table().is_displaced_below(*inode, horizon)
        };
        let may_be_open = |inode: &InodeId| {
            round.sessions.is_open(*inode)
                || round.awaited.contains(inode)
                || unconfirmed.may_hold(round.state(), *inode)
                || (is_inherited(inode) && unlisted.may_hold(round.state(), *inode))
        };
        let is_unused = |inode: &InodeId| {
            !may_be_open(inode)
                && !round.state().imports().is_expected_by_round(*inode)
                && !round.state().path_table().awaits_commit(*inode)
        };
        let inodes: Vec<InodeId> = orphans.iter().copied().filter(is_unused).take(REAP_MAX).collect();
        // If the command or the page is full, orphans may be left, and the next round continues after its last one.
        // Otherwise that round starts again from the lowest number.
        let last = inodes.get(REAP_MAX - 1).or(orphans.get(ORPHANS_MAX - 1));
        self.next = last.map_or(0, |last| last.raw() + 1);
        if !inodes.is_empty() {
            round.propose(RepairCommand::ReapOrphans { inodes });
        }
    }
}
