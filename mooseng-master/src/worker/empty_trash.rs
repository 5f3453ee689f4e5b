//! Purges expired objects from the trash, and unexpired ones when the chunkservers are nearly full.

use std::time::Duration;

use mooseng_meta::{PURGE_MAX, TrashCommand};
use mooseng_types::{InodeId, TimeNs};

use super::{Round, Worker};
use crate::group::Now;
use crate::registry::Disk;

/// Total chunkserver usage at which the objects next to expire are purged early.
const FULL_PERCENT: u128 = 95;
/// Percentage of total space freed per step.
const STEP_PERCENT: u64 = 1;
/// Pause that allows the purged space to be freed and reported.
const STEP_PAUSE: Duration = Duration::from_secs(30);

/// The trash worker. It reads the expiry order from the state.
#[derive(Debug, Default)]
pub(super) struct EmptyTrash {
    /// Earliest time of the next free-space check.
    next_step: Duration,
}

/// The used and the total bytes of all chunkservers; `None` unless the free space of every disk is known. A server that is down, or a
/// disk that has failed, is read-only or is draining, may be large and empty.
fn cluster_fill(round: &Round<'_>) -> Option<(u64, u64)> {
    // A removed disk has no size.
    let is_unknown = |disk: &Disk| disk.failed || (disk.closed && disk.total_bytes > 0);
    let (mut used, mut total) = (0u64, 0u64);
    for (_, server) in round.registry.of_cell(round.state()) {
        if !server.is_up(round.now) || server.disks.is_empty() || server.disks.iter().any(is_unknown) {
            return None;
        }
        let (server_used, server_total) = server.fill();
        (used, total) = (used.saturating_add(server_used), total.saturating_add(server_total));
    }
    (total > 0).then_some((used, total))
}

impl EmptyTrash {
    /// Returns the objects to purge to free space, in expiry order.
    fn purge_for_space(&mut self, round: &Round<'_>) -> Vec<InodeId> {
        let Some((used, total)) = cluster_fill(round) else { return Vec::new() };
        if round.now < self.next_step || u128::from(used) * 100 < u128::from(total) * FULL_PERCENT {
            return Vec::new();
        }
        let mut wanted = (total / 100 * STEP_PERCENT).max(1);
        let mut going = round.state().trash_ending_by(TimeNs::from_raw(i64::MAX), PURGE_MAX);
        let enough = going.iter().position(|inode| {
            let length = round.state().attributes(*inode).map_or(0, |attr| attr.size);
            wanted = wanted.saturating_sub(length);
            wanted == 0
        });
        going.truncate(enough.map_or(PURGE_MAX, |last| last + 1));
        if !going.is_empty() {
            self.next_step = round.now + STEP_PAUSE;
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
