//! The invariants of a copy. They hold whenever its lock is free, and debug builds assert them on taking it.

use std::sync::atomic::Ordering;

use mooseng_types::validate::Violation;
use mooseng_types::{CHUNK_SIZE, invariant};

use super::{Chunk, Phase, State, blocks};

impl Chunk {
    pub(in crate::store) fn validate(&self, state: &State) -> Result<(), Violation> {
        let is_present = state.phase == Phase::Present;
        let expected = if is_present { state.to_published() } else { 0 };
        invariant!(self.published.load(Ordering::Acquire) == expected, "reports would misstate the copy");
        let Some(copy) = &state.open else { return Ok(()) };
        invariant!(is_present, "a damaged or removed copy is open");
        invariant!(!state.packed, "a packed copy could change in place");
        invariant!(copy.length <= CHUNK_SIZE, "the copy is longer than a chunk");
        invariant!(copy.table.len() == blocks(copy.length), "the checksums do not cover the blocks");
        invariant!(copy.synced <= copy.changes, "future changes count as synced");
        invariant!(copy.dirty || copy.synced == copy.changes, "a clean copy has unsynced changes");
        Ok(())
    }
}
