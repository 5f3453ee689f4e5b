//! Purges expired objects from the trash, and unexpired ones when the chunkservers are nearly full or a writer waits.

use std::time::Duration;

use mooseng_meta::{PURGE_MAX, TrashCommand};
use mooseng_types::{CHUNK_SIZE, InodeId, TimeNs};

use super::{Round, Worker};
use crate::group::Now;

/// Total chunkserver usage at which the objects next to expire are purged early.
const FULL_PERCENT: u128 = 95;
/// Percentage of total space freed per step.
const STEP_PERCENT: u64 = 1;
/// Pause that allows the purged space to be freed and reported.
const STEP_PAUSE: Duration = Duration::from_secs(30);
/// The same while a writer waits. It asks for space only when no deletion is pending.
const DEMAND_PAUSE: Duration = Duration::from_secs(1);

/// The trash worker. It reads the expiry order from the state.
#[derive(Debug, Default)]
pub(super) struct EmptyTrash {
    /// When it last purged for space.
    last_step: Option<Duration>,
}

impl EmptyTrash {
    /// Returns the objects to purge to free space, in expiry order.
    fn purge_for_space(&mut self, round: &mut Round<'_>) -> Vec<InodeId> {
        let (demand, state) = (std::mem::take(&mut round.ledger.trash_in_demand), round.state());
        let Some((used, total)) = round.registry.fill_of_cell(state, round.now) else { return Vec::new() };
        let is_nearly_full = u128::from(used) * 100 >= u128::from(total) * FULL_PERCENT;
        let step = (total / 100 * STEP_PERCENT).max(1);
        let has_paused = |pause| self.last_step.is_none_or(|last| round.now >= last + pause);
        let (mut going, mut wanted) = if !demand.is_empty() && has_paused(DEMAND_PAUSE) {
            (demand, step.max(2 * CHUNK_SIZE))
        } else if is_nearly_full && has_paused(STEP_PAUSE) {
            (state.trash_ending_by(TimeNs::from_raw(i64::MAX), PURGE_MAX), step)
        } else {
            return Vec::new();
        };
        let enough = going.iter().position(|inode| {
            wanted = wanted.saturating_sub(state.attributes(*inode).map_or(0, |attr| attr.size));
            wanted == 0
        });
        going.truncate(enough.map_or(PURGE_MAX, |last| last + 1));
        if !going.is_empty() {
            self.last_step = Some(round.now);
            tracing::warn!(
                objects = going.len(),
                "the chunkservers are nearly full: purging the oldest objects in the trash early"
            );
        }
        going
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
        let due = round.state().trash_ending_by(steady, PURGE_MAX);
        let inodes = if due.is_empty() { self.purge_for_space(round) } else { due };
        if !inodes.is_empty() {
            round.propose(TrashCommand::Purge { inodes });
        }
    }
}
