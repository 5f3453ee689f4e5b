//! Passes the extents of the staged records to the importer, while further records arrive, and checks before
//! publication that none of their chunks has been lost since.

use std::collections::VecDeque;

use mooseng_meta::staged_chunks::{Position, WantedExtent};

use super::Importer;

/// The maximum number of extents that are read in one tick.
const READ_MAX: usize = 512;
/// The maximum number of extents that are checked in one tick.
pub(super) const CHECK_MAX: usize = 2048;
/// The maximum number of extents that wait for the importer. Reading ahead shows how much data remains.
const BACKLOG_MAX: usize = 1 << 16;

/// The extents of a round.
pub(crate) trait RoundExtents {
    /// Returns up to `limit` of them in order of position, following `after`.
    fn wanted(&self, after: Option<Position>, limit: usize) -> Vec<WantedExtent>;
    /// Whether an extent has a committed chunk that is not known to be lost, or needs none.
    fn is_staged(&self, wanted: &WantedExtent) -> bool;
}

/// The progress through the extents of one round.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    /// The last extent that was read.
    after: Option<Position>,
    /// The number of staged records when a read last reached the end of the extents. There is no more to read until
    /// that number changes.
    exhausted_at: Option<u64>,
    backlog: VecDeque<WantedExtent>,
    /// Where the current check continues; `None` between checks.
    checked: Option<Position>,
    /// Whether the current check has found a lost chunk.
    has_found_loss: bool,
    /// The bytes of all extents that were read, and of those that were passed on. A lost one counts again.
    pub(crate) read_bytes: u64,
    pub(crate) passed_bytes: u64,
}

impl Feed {
    /// Does a bounded amount of work on the `records` staged records, which are all of the round's if `is_complete`.
    /// Returns whether the round may be published now: a check has just ended, and found every chunk.
    pub(crate) fn advance(
        &mut self,
        round: &impl RoundExtents,
        records: u64,
        is_complete: bool,
        importer: &mut Importer,
    ) -> bool {
        if self.exhausted_at != Some(records) && self.backlog.len() + READ_MAX <= BACKLOG_MAX {
            let wanted = round.wanted(self.after, READ_MAX);
            self.exhausted_at = (wanted.len() < READ_MAX).then_some(records);
            self.after = wanted.last().map(WantedExtent::position).or(self.after);
            self.add(wanted);
        }
        for wanted in self.backlog.drain(..importer.room().min(self.backlog.len())) {
            self.passed_bytes += u64::from(wanted.valid_length);
            importer.want(wanted);
        }
        let is_fed = self.exhausted_at == Some(records) && self.backlog.is_empty();
        let is_all_imported = is_complete && is_fed && importer.jobs.is_empty();
        if !is_all_imported {
            return false;
        }
        self.check(round)
    }

    fn add(&mut self, wanted: Vec<WantedExtent>) {
        self.read_bytes += wanted.iter().map(|extent| u64::from(extent.valid_length)).sum::<u64>();
        self.backlog.extend(wanted);
    }

    /// Checks the next extents, and queues those with a lost chunk again. Returns whether that has ended a pass over
    /// all extents which found no loss.
    fn check(&mut self, round: &impl RoundExtents) -> bool {
        let mut wanted = round.wanted(self.checked, CHECK_MAX);
        // A page that is not full is the last one, and leaves `None` here.
        self.checked = wanted.get(CHECK_MAX - 1).map(WantedExtent::position);
        wanted.retain(|extent| !round.is_staged(extent));
        self.has_found_loss |= !wanted.is_empty();
        self.add(wanted);
        if self.checked.is_some() {
            return false;
        }
        let has_found_loss = std::mem::take(&mut self.has_found_loss);
        !has_found_loss
    }
}
