//! Schedules the search for a cell's lost chunks in the other cells of its junction.
//!
//! Each *pass* over the missing chunks asks one cell, and the next pass another, so that a cell which answers but
//! cannot deliver blocks nothing. Only what is found reaches the importer, so chunks that no cell has cost no log
//! entry.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::staged_chunks::Position;
use mooseng_types::ChunkId;

/// The interval between batches.
const BATCH_EVERY: Duration = Duration::from_millis(200);
/// The pause between passes.
const PASS_PAUSE: Duration = Duration::from_secs(2);
/// The number of chunks in a batch.
const BATCH_MAX: usize = 256;
/// A writer waits until all cells have been asked for its chunk this often in vain.
const MISSES_MAX: u32 = 25;
/// The maximum number of extents whose misses are counted. A forgotten one makes its next writer wait again.
const COUNTED_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Search {
    batch_at: Duration,
    pass_at: Duration,
    /// The number of passes that have begun.
    pass: usize,
    /// The last chunk of the previous batch; `None` between passes.
    after: Option<ChunkId>,
    /// For each extent (a file's data at one chunk index), how often all cells were asked for it in vain.
    misses: BTreeMap<Position, u32>,
}

impl Search {
    /// Whether it is time for a batch. If so, the next one is scheduled.
    pub(crate) fn take_turn(&mut self, now: Duration) -> bool {
        let is_due = self.batch_at <= now;
        if is_due {
            self.batch_at = now + BATCH_EVERY;
        }
        is_due
    }

    /// Returns the next chunks to ask for. `missing` lists those after a chunk, in order.
    pub(crate) fn next_batch<I: Iterator<Item = ChunkId>>(
        &mut self,
        now: Duration,
        missing: impl FnOnce(Option<ChunkId>) -> I,
    ) -> Vec<ChunkId> {
        if now < self.pass_at {
            return Vec::new();
        }
        self.pass += usize::from(self.after.is_none());
        let batch: Vec<_> = missing(self.after).take(BATCH_MAX).collect();
        // A batch that is not full ends the pass.
        self.after = batch.get(BATCH_MAX - 1).copied();
        if self.after.is_none() {
            self.pass_at = now + PASS_PAUSE;
        }
        batch
    }

    /// Returns which of this many cells the current pass asks, and which of its copies is tried first.
    pub(crate) fn choice(&self, cells: usize) -> (usize, usize) {
        (self.pass % cells.max(1), self.pass / cells.max(1))
    }

    /// Counts a request to all cells for an extent that a writer waits for.
    pub(crate) fn asked_all(&mut self, at: Position) {
        if self.misses.len() == COUNTED_MAX {
            self.misses.clear();
        }
        *self.misses.entry(at).or_default() += 1;
    }

    pub(crate) fn found(&mut self, at: Position) {
        self.misses.remove(&at);
    }

    /// Whether another cell may still supply an extent.
    pub(crate) fn may_supply(&self, at: Position) -> bool {
        self.misses.get(&at).is_none_or(|misses| *misses < MISSES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mooseng_types::{ChunkIndex, InodeId};

    use super::*;

    #[test]
    fn every_cell_is_asked_for_every_chunk_although_none_is_found() {
        let mut search = Search::default();
        let mut asked = BTreeSet::new();
        for turn in 0..40 {
            let missing = |after| (0..600).map(ChunkId::from_raw).filter(move |chunk| Some(*chunk) > after);
            let batch = search.next_batch(BATCH_EVERY * turn, missing);
            asked.extend(batch.into_iter().map(|chunk| (search.choice(3).0, chunk)));
        }
        assert_eq!(asked.len(), 3 * 600);
    }

    #[test]
    fn writer_waits_only_while_the_chunk_may_be_found() {
        let mut search = Search::default();
        let at = (InodeId::from_raw(2), ChunkIndex::from_raw(0));
        for _ in 0..MISSES_MAX {
            assert!(search.may_supply(at));
            search.asked_all(at);
        }
        assert!(!search.may_supply(at));
        search.found(at);
        assert!(search.may_supply(at));
    }
}
