//! Releases what removed snapshots hold, and removes the temporary ones of commands that have died.

use std::collections::VecDeque;
use std::time::Duration;

use mooseng_meta::command::TreeCommand;

use super::{Round, Worker};
use crate::group::Now;

/// The time between a snapshot's removal and its sweep, which is longer than a read lease. After the sweep a file may
/// overwrite a chunk that it shared with the snapshot, so no reader of the snapshot may still have that chunk's
/// location cached.
const DELAY: Duration = Duration::from_secs(3);
/// The snapshots that wait out one delay together.
const BATCH_MAX: usize = 1024;

/// The sweeping worker.
#[derive(Debug, Default)]
pub(super) struct SweepSnapshots {
    /// The numbers of the removed snapshots that are swept, one at a time, from `due` on.
    batch: VecDeque<u64>,
    due: Duration,
}

impl Worker for SweepSnapshots {
    fn name(&self) -> &'static str {
        "sweep-snapshots"
    }

    fn deletes(&self) -> bool {
        true
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let removed = round.group.state().trees().removed_snapshots();
        self.batch.retain(|number| removed.contains(number));
        match self.batch.front() {
            None => {
                self.batch = removed.iter().take(BATCH_MAX).copied().collect();
                self.due = round.now + DELAY;
            }
            Some(number) if self.due <= round.now => round.propose(TreeCommand::Sweep(*number)),
            Some(_) => {}
        }
        if let Some(number) = round
            .state()
            .trees()
            .expired_snapshot(round.group.steady_time(Now { mono: round.now, wall: round.wall }))
        {
            round.propose(TreeCommand::Remove(number));
        }
    }
}
