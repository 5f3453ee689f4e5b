//! Lets several writes of one copy be at the disk together.
//!
//! A write releases the copy's mutex while its bytes go to the disk, but [`Chunk::lock`] waits for it, so nothing else sees
//! a write half done. Only another write passes: one that replaces other whole blocks inside the copy, under the same
//! version. Each of the two then changes only its own bytes and checksums.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::token::Token;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkVersion};
use parking_lot::MutexGuard;

use super::write::BULK_MIN;
use super::{Chunk, State};
use crate::store::error::StoreError;

/// The range of a write beside which no other may run.
pub(super) const WHOLE_COPY: Range<u64> = 0..CHUNK_SIZE;

/// The writes of a copy that are in progress. The threads of its disk bound them.
#[derive(Debug, Default)]
pub(in crate::store) struct Writes {
    /// The ranges of those that are at the disk.
    running: Vec<Range<u64>>,
    /// The writes of whole blocks that wait for their turn.
    waiting: Vec<(ChunkVersion, Range<u64>)>,
    /// The threads that wait for the running ones. No further write starts before them, or they would starve.
    awaited_by: u32,
}

impl Writes {
    pub(super) fn is_any_running(&self) -> bool {
        !self.running.is_empty()
    }
}

/// Returns the range of a write if it may run beside others: it is long, and consists of whole blocks.
pub(crate) fn whole_blocks(offset: u64, length: usize) -> Option<Range<u64>> {
    let end = offset + length as u64;
    let is_aligned = offset.is_multiple_of(BLOCK_SIZE) && end.is_multiple_of(BLOCK_SIZE);
    (is_aligned && length >= BULK_MIN).then_some(offset..end)
}

impl State {
    /// Whether a write of these blocks changes neither the header, the length nor a block of a running write.
    fn admits_beside_running(&self, version: ChunkVersion, blocks: &Range<u64>) -> bool {
        let Some(copy) = &self.open else { return false };
        let keeps_header = copy.sidecar.is_some() && self.version == version && !self.in_doubt;
        let overlaps = |other: &Range<u64>| other.start < blocks.end && blocks.start < other.end;
        keeps_header && blocks.end <= copy.length && !self.writes.running.iter().any(overlaps)
    }
}

impl Chunk {
    /// Waits until no write is at the disk.
    pub(super) fn await_writes(&self, state: &mut MutexGuard<'_, State>) {
        if !state.writes.is_any_running() {
            return;
        }
        state.writes.awaited_by += 1;
        self.idle.wait_while(state, |state| state.writes.is_any_running());
        state.writes.awaited_by -= 1;
        if state.writes.awaited_by == 0 {
            self.idle.notify_all();
        }
    }

    /// Like [`Self::lock_for_write`], but a write of whole `blocks` does not wait for those that it may run beside.
    pub(super) fn lock_for_data(
        &self,
        version: ChunkVersion,
        blocks: Option<&Range<u64>>,
    ) -> Result<MutexGuard<'_, State>, StoreError> {
        let mut state = self.state.lock();
        let entry = blocks.map(|blocks| (version, blocks.clone()));
        state.writes.waiting.extend(entry.clone());
        self.await_turn(&mut state, version, blocks);
        let admitted = self.await_readers(&mut state, |state| self.await_turn(state, version, blocks));
        if let Some(entry) = &entry {
            remove_one(&mut state.writes.waiting, entry);
        }
        admitted?;
        Ok(state)
    }

    /// Waits until no write is at the disk, or a write of `blocks` may run beside those that are.
    fn await_turn(
        &self,
        state: &mut MutexGuard<'_, State>,
        version: ChunkVersion,
        blocks: Option<&Range<u64>>,
    ) {
        loop {
            self.idle.wait_while(state, |state| state.writes.awaited_by > 0);
            if !state.writes.is_any_running() {
                debug_assert_eq!(self.validate(state), Ok(()), "{}", self.id);
                return;
            }
            if blocks.is_some_and(|blocks| state.admits_beside_running(version, blocks)) {
                return;
            }
            self.await_writes(state);
        }
    }

    /// Runs the `transfer` of a write without the mutex. Other writes keep out of `range` meanwhile.
    pub(super) fn transfer_unlocked<T>(
        &self,
        state: &mut MutexGuard<'_, State>,
        range: &Range<u64>,
        transfer: impl FnOnce() -> T,
    ) -> T {
        state.writes.running.push(range.clone());
        let result = MutexGuard::unlocked(state, transfer);
        remove_one(&mut state.writes.running, range);
        if !state.writes.is_any_running() {
            self.idle.notify_all();
        }
        result
    }

    /// Extends the copy with zeros for a write of `blocks` and those that wait, because ext4 runs extending writes one at a
    /// time.
    ///
    /// A single write extends the copy with its own bytes instead. The masters may take the length of a synced append
    /// from the copy, so a crash must not leave zeros there.
    pub(super) fn extend_for_waiting_writes(
        self: &Arc<Self>,
        state: &mut State,
        now: Duration,
        token: &Token,
        blocks: &Range<u64>,
    ) -> Result<(), StoreError> {
        let length = self.opened(state, now)?.length;
        if blocks.end <= length {
            return Ok(());
        }
        let mut added = vec![blocks.clone()];
        for (version, other) in &state.writes.waiting {
            if *version == token.version && other.end > length {
                added.push(other.clone());
            }
        }
        for range in &mut added {
            range.start = range.start.max(length);
        }
        let growth: u64 = added.iter().map(|range| range.end - range.start).sum();
        if added.len() == 1 || self.disk.free_space() < growth {
            return Ok(());
        }
        let end = added.iter().map(|range| range.end).max().unwrap_or(length);
        self.truncate_locked(state, now, token, end)?;
        self.disk.consume_space(growth);
        let copy = self.opened(state, now)?;
        for range in added {
            // Writes into holes may also run one at a time. The write itself reports a full or failed disk.
            drop(copy.data.allocate(range.start, range.end - range.start));
        }
        Ok(())
    }

    /// Returns how many writes of whole blocks wait for their turn, and how many threads wait for the running writes.
    #[cfg(test)]
    pub(in crate::store) fn waiters(&self) -> (usize, u32) {
        let state = self.state.lock();
        (state.writes.waiting.len(), state.writes.awaited_by)
    }
}

fn remove_one<T: PartialEq>(items: &mut Vec<T>, item: &T) {
    if let Some(position) = items.iter().position(|other| other == item) {
        items.swap_remove(position);
    }
}
