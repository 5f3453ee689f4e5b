//! Counters that change with nearly every command. They are kept in memory, and written as one row at each *freeze*,
//! when the changed rows are handed to the store.

use crate::settings::Totals;

/// The next ids and the totals. Inode, chunk and session numbers are relative to the cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Counters {
    pub(crate) next_inode: u64,
    pub(crate) next_chunk: u64,
    pub(crate) next_session: u64,
    pub(crate) next_server: u32,
    pub(crate) totals: Totals,
}

impl Default for Counters {
    /// Returns the counters of an empty namespace; inode 1 is the cell's root.
    fn default() -> Self {
        Self { next_inode: 2, next_chunk: 1, next_session: 1, next_server: 1, totals: Totals::default() }
    }
}

/// Inode, chunk and session ids skipped on forced recovery; more than lost entries can have issued.
const IDS_SKIPPED: u64 = 1 << 32;
/// Chunkserver ids skipped on forced recovery; these ids have only 32 bits.
const SERVERS_SKIPPED: u32 = 1 << 12;

impl Counters {
    /// Skips all ids that lost entries may have issued.
    pub(crate) fn skip_ids(&mut self) {
        self.next_inode += IDS_SKIPPED;
        self.next_chunk += IDS_SKIPPED;
        self.next_session += IDS_SKIPPED;
        self.next_server += SERVERS_SKIPPED;
    }
}
