//! The blocks that were written and punched under a lease and that no commit has reported yet. Pure.
//!
//! A block counts as written as soon as a request may have reached a copy, and as punched only when the zeros are on
//! the disks of all copies. The masters therefore never take data for a hole.

use std::ops::Range;

use mooseng_types::allocation::{BlockChanges, blocks_touching};
use mooseng_types::{BLOCK_SIZE, ByteRanges, CHUNK_SIZE};

/// The unreported block changes of one chunk.
#[derive(Debug, Default)]
pub(crate) struct BlockLog {
    written: ByteRanges,
    /// The written blocks of the last commit, until it succeeds.
    reported: ByteRanges,
    /// The first byte that was written in each of those two.
    written_from: Option<u32>,
    reported_from: Option<u32>,
    punched: ByteRanges,
    /// The whole blocks that commits have reported as data.
    stored: ByteRanges,
    /// The number of the last punch. A lease numbers the changes that its chain has acknowledged.
    last_punch: u64,
    /// The same number, if the last commit included the punched ranges.
    reported_punch: Option<u64>,
}

fn range(offset: u64, length: u64) -> Range<u32> {
    offset.min(CHUNK_SIZE) as u32..(offset + length).min(CHUNK_SIZE) as u32
}

impl BlockLog {
    /// Records a write into the chunk. Called when it is sent, and again when it is confirmed.
    pub(crate) fn write(&mut self, offset: u64, length: u64) {
        let blocks = blocks_touching(range(offset, length));
        if !blocks.is_empty() {
            self.punched.remove(blocks.clone());
            self.written.insert(blocks);
            self.written_from = self.written_from.into_iter().chain([range(offset, length).start]).min();
        }
    }

    /// Records that every copy has acknowledged a punch, as the lease's change `number`.
    pub(crate) fn punch(&mut self, offset: u64, length: u64, number: u64) {
        let end = offset + length;
        let whole = offset.next_multiple_of(BLOCK_SIZE) as u32..(end - end % BLOCK_SIZE) as u32;
        if !whole.is_empty() {
            self.written.remove(whole.clone());
            self.reported.remove(whole);
        }
        self.punched.insert(range(offset, length));
        self.stored.clear();
        self.last_punch = number;
    }

    /// Whether a punch is not among the changes up to number `synced`.
    pub(crate) fn awaits_sync(&self, synced: u64) -> bool {
        !self.punched.is_empty() && self.last_punch > synced
    }

    /// Whether a commit would leave the masters' map of data and holes as it is. Unless the file `has_holes`, all of it
    /// is data.
    pub(crate) fn changes_no_allocation(&self, has_holes: bool) -> bool {
        let is_stored = |blocks: &Range<u32>| self.stored.gaps(blocks).next().is_none();
        self.punched.is_empty() && (!has_holes || self.unreported().all(is_stored))
    }

    /// Drops the punches, which the copies may have lost. Another client may have punched the stored blocks.
    pub(crate) fn drop_punches(&mut self) {
        self.stored.clear();
        self.punched.clear();
        self.reported_punch = None;
    }

    /// Returns the changes for a commit, when the changes up to number `synced` are on disk.
    pub(crate) fn report(&mut self, synced: u64) -> BlockChanges {
        self.reported.extend(std::mem::take(&mut self.written));
        self.reported_punch = (!self.awaits_sync(synced)).then_some(self.last_punch);
        let punched = self.reported_punch.map(|_| self.punched.clone()).unwrap_or_default();
        self.reported_from = self.reported_from.into_iter().chain(self.written_from.take()).min();
        let mut written = self.reported.clone();
        // The ranges are whole blocks, but the masters need the exact first byte to distinguish an append from an
        // overwrite. For their map of holes, they round it down to its block again.
        if let Some(first) = self.reported_from.filter(|first| first % BLOCK_SIZE as u32 > 0) {
            written.remove(first - first % BLOCK_SIZE as u32..first);
        }
        BlockChanges::new(written, punched)
    }

    /// Records that the masters have applied the last report to the first `length` bytes of the chunk. Blocks beyond
    /// the end of the file are reported again.
    pub(crate) fn committed(&mut self, length: u64) {
        self.reported_from = None;
        if self.punched.is_empty() {
            self.stored.extend(self.reported.iter().cloned());
            // Only the whole blocks within `length` count as stored.
            self.stored.remove(range(0, length - length % BLOCK_SIZE).end..u32::MAX);
        }
        if length > 0 {
            self.reported.remove(blocks_touching(range(0, length)));
        }
        if self.reported_punch.take() == Some(self.last_punch) {
            self.punched.clear();
        }
    }

    /// Returns the blocks with data that the masters may not know of. They may overlap.
    pub(crate) fn unreported(&self) -> impl Iterator<Item = &Range<u32>> {
        self.written.iter().chain(self.reported.iter())
    }

    /// Returns an upper bound of the number of ranges in the next report.
    pub(crate) fn range_count(&self) -> usize {
        self.written.len() + self.reported.len() + self.punched.len()
    }
}
