//! Purges expired objects from the trash, and unexpired ones when the chunkservers are nearly full or a writer waits.

use std::time::Duration;

use mooseng_meta::{PURGE_MAX, TrashCommand};

use super::{Round, Worker};
use crate::group::Now;
use crate::repair::Ledger;

/// Total chunkserver usage at which the objects next to expire are purged early.
const FULL_PERCENT: u128 = 95;
/// Pause that allows the purged space to be freed and reported.
const PURGE_PAUSE: Duration = Duration::from_secs(30);
/// The pause grows by the duration of the last search times this factor, so that repeated searches of a huge trash that
/// holds no data take little of the leader's time.
const PAUSE_PER_SEARCH: u32 = 10;

/// The trash worker. It reads the expiry order from the state.
#[derive(Debug, Default)]
pub(super) struct EmptyTrash {
    /// When it began the running search for a nearly full cluster.
    search_begun: Option<Duration>,
    /// When it may begin another.
    next_search: Duration,
}

impl EmptyTrash {
    /// Starts a search of the trash for a hundredth of the total space, if the chunkservers are nearly full.
    fn follow_usage(&mut self, round: &mut Round<'_>) {
        let state = round.group.state();
        let search = &mut round.ledger.trash_search;
        if search.is_running() || search.has_found() {
            return;
        }
        if let Some(begun) = self.search_begun.take() {
            self.next_search = round.now + PURGE_PAUSE + round.now.saturating_sub(begun) * PAUSE_PER_SEARCH;
        }
        if round.now < self.next_search || search.has_purged_within(PURGE_PAUSE, round.now) {
            return;
        }
        let Some((used, total)) = round.registry.fill_of_cell(state, round.now) else { return };
        if u128::from(used) * 100 >= u128::from(total) * FULL_PERCENT {
            search.want(round.registry.of_cell(state).map(|(id, _)| id), total / 100);
            self.search_begun = Some(round.now);
        }
    }
}

impl Worker for EmptyTrash {
    fn name(&self) -> &'static str {
        "empty-trash"
    }

    fn deletes(&self) -> bool {
        true
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let steady = round.group.steady_time(Now { mono: round.now, wall: round.wall });
        let expired = round.state().namespace().trash_ending_by(steady, PURGE_MAX);
        if !expired.is_empty() {
            round.propose(TrashCommand::Purge { inodes: expired });
        }
        self.follow_usage(round);
        self.catch_up(round);
        let inodes = round.ledger.trash_search.take_found(round.now);
        if !inodes.is_empty() {
            tracing::warn!(
                objects = inodes.len(),
                "the chunkservers are nearly full: purging the oldest files in the trash early"
            );
            round.propose(TrashCommand::Purge { inodes });
        }
    }

    fn has_spare_work(&self, ledger: &Ledger) -> bool {
        ledger.trash_search.is_running() && !ledger.holds_deletions
    }

    fn catch_up(&mut self, round: &mut Round<'_>) {
        round.ledger.trash_search.step(round.group.state(), round.now);
    }
}
