//! Ends a turn: does background work, proposes what has accumulated, and applies committed entries for a limited time.
//!
//! A *turn* is one iteration of the event loop.

use std::cell::Cell;
use std::time::Duration;

use mooseng_types::validate::Validate as _;
use mooseng_types::{CellId, MasterId};

use super::{Group, MasterCore, Now};
use crate::group::PeerMessages;
use crate::lease::WaitingRequest;
use crate::raft::{BacklogWork, Block};

/// How long a group applies entries in one turn. It applies at least one.
const APPLY_SLICE: Duration = Duration::from_millis(10);

impl MasterCore {
    /// Processes the results of this turn's events. All proposals of the turn become one batch.
    pub fn end_turn(&mut self, now: Now) {
        self.end_timed_turn(now, &|| now.mono);
    }

    /// Like [`MasterCore::end_turn`], but leaves entries for later turns once `clock` shows that a group has used its time.
    pub(crate) fn end_timed_turn(&mut self, now: Now, clock: &dyn Fn() -> Duration) {
        let now = self.groups.root().agreed(now);
        for WaitingRequest { conn, header, payload: (from, body), .. } in
            self.service.cells.take_ready(now.mono)
        {
            self.request(now, &from, conn, header, body);
        }
        self.route_cell_messages(now);
        for group in self.groups.iter_mut() {
            if self.service.poll_due_copies(group, now) {
                self.touched.insert(group.cell());
            }
        }
        let due = |group: &&Group| {
            group.has_unapplied() || group.node().deferred_until().is_some_and(|until| until <= now.mono)
        };
        self.touched.extend(self.groups.iter().filter(due).map(Group::cell));
        while let Some(cell) = self.touched.pop_first() {
            let Some(group) = self.groups.get_mut(cell) else { continue };
            // The group's time starts with the first call of `has_time`.
            let begun = Cell::new(None);
            let has_time = || {
                let now = clock();
                let since = begun.get().unwrap_or(now);
                begun.set(Some(since));
                now < since + APPLY_SLICE
            };
            loop {
                let more = group.advance_while(now, &has_time);
                for events in group.take_events() {
                    self.service.handle_event(group, now, events);
                }
                if !more {
                    break;
                }
            }
            group.debug_validate();
            debug_assert_eq!(self.service.validate_cell(group), Ok(()));
            self.drain(cell);
        }
        self.stop_failed_groups(now);
        // The events above may have caused further messages.
        self.route_cell_messages(now);
    }

    /// Whether background work is left that should not wait for the next tick, such as the count of all chunks after an
    /// election.
    #[must_use]
    #[doc(hidden)]
    pub fn has_spare_work(&self, now: Duration) -> bool {
        self.groups.iter().any(|group| self.service.cells.has_spare_work(group, now))
    }

    /// Takes one short step of that work. The caller decides how much of its time that work gets.
    #[doc(hidden)]
    pub fn catch_up(&mut self, now: Now) {
        let agreed = self.groups.root().agreed(now);
        let reports = self.groups.reports().clone();
        self.groups.each_with_root(|group, root| {
            if self.service.cells.has_spare_work(group, now.mono) {
                self.service.catch_up(group, root, &reports, agreed);
                self.touched.insert(group.cell());
            }
        });
    }

    /// Whether an applied entry has woken a waiting lock request, which the next turn must serve.
    pub(crate) fn has_woken_standby(&self, now: Duration) -> bool {
        self.groups.iter().any(|group| self.service.cells.has_woken_standby(group.cell(), now))
    }

    /// Whether committed entries wait for the next turn.
    pub(crate) fn has_unapplied(&self) -> bool {
        self.groups.iter().any(Group::has_unapplied)
    }

    /// Whether committed entries are unapplied in a group that this master leads. Clients must then wait too, since a
    /// follower may already have shown them these changes.
    pub(crate) fn leads_with_unapplied(&self) -> bool {
        self.groups.iter().any(|group| group.has_unapplied() && group.leads())
    }

    /// Whether this master leads a group without a valid lease.
    pub(crate) fn leads_without_lease(&self, now: Duration) -> bool {
        self.groups.iter().any(|group| group.leads() && !group.node().may_serve_reads(now))
    }

    /// Returns what the heartbeat thread sends while this core is blocked, with the recipients.
    #[doc(hidden)]
    #[must_use]
    pub fn pulses(&self) -> Vec<(MasterId, PeerMessages)> {
        self.groups.iter().flat_map(Group::pulses).map(|pulse| pulse.batch()).collect()
    }

    /// Reports whether the disk has space for backlogs of purged entries.
    #[doc(hidden)]
    pub fn set_backlog_space(&mut self, has_space: bool) {
        for group in self.groups.iter_mut() {
            group.backlog().set_space(has_space);
        }
    }

    /// Returns the work on the cells' backlogs since the last call, in order.
    #[doc(hidden)]
    pub fn take_backlog_work(&mut self, now: Duration) -> Vec<(CellId, BacklogWork)> {
        let mut all = Vec::new();
        for group in self.groups.iter_mut() {
            all.extend(group.backlog().take_work(now).into_iter().map(|work| (group.cell(), work)));
        }
        all
    }

    /// Sends a block of a cell's backlog to the master for which it was read. `None` means that the block is lost.
    #[doc(hidden)]
    pub fn backlog_read(&mut self, cell: CellId, peer: MasterId, block: Option<Block>) {
        if let Some(group) = self.touch(cell) {
            group.backlog_read(peer, block);
        }
    }
}
