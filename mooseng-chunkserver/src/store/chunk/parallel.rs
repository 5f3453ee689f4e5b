//! Lets several writes of one copy be at the disk together.
//!
//! A write releases the copy's mutex while its bytes go to the disk, but [`Chunk::lock`] waits for it, so nothing else sees
//! a write half done. Only another write passes: one that replaces other whole blocks inside the copy, under the same
//! version. Each of the two then changes only its own bytes and checksums.

use std::ops::Range;
use std::sync::Arc;

use mooseng_protocol::token::Token;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkVersion};
use parking_lot::MutexGuard;

use super::{Chunk, State};
use crate::store::error::StoreError;

/// Writes of at least this size bypass the page cache: filling it costs more than the disk write, and such streams are
/// seldom read back at once.
pub(super) const BULK_MIN: usize = 256 << 10;
/// The range of a write beside which no other may run.
pub(super) const WHOLE_COPY: Range<u64> = 0..CHUNK_SIZE;

/// The writes of a copy that are in progress. The threads of its disk bound them.
#[derive(Debug, Default)]
pub(in crate::store) struct Writes {
    /// The ranges of those that are at the disk.
    running: Vec<Range<u64>>,
    /// The threads that wait for the running ones. No further write starts before them, or they would starve.
    awaited_by: u32,
}

impl Writes {
    pub(super) fn is_any_running(&self) -> bool {
        !self.running.is_empty()
    }
}

/// Announces a write of whole blocks to its copy, from when its payload has arrived until it ends.
#[derive(Debug)]
pub(crate) struct QueuedWrite {
    chunk: Arc<Chunk>,
    entry: (Token, Range<u64>),
}

impl Drop for QueuedWrite {
    fn drop(&mut self) {
        remove_one(&mut self.chunk.queued_writes.lock(), &self.entry);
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
        keeps_header
            && blocks.end <= copy.length
            && !self.writes.running.iter().any(|other| overlap(other, blocks))
    }
}

impl Chunk {
    /// Announces a write of whole `blocks`. Never waits for the disk.
    pub(crate) fn announce_write(self: &Arc<Self>, token: &Token, blocks: Range<u64>) -> QueuedWrite {
        let entry = (*token, blocks);
        self.queued_writes.lock().push(entry.clone());
        QueuedWrite { chunk: Arc::clone(self), entry }
    }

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
        self.await_turn(&mut state, version, blocks);
        self.await_readers(&mut state, |state| self.await_turn(state, version, blocks))?;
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

    /// Returns how many threads wait for readers, and how many for the running writes.
    #[cfg(test)]
    pub(in crate::store) fn waiters(&self) -> (u32, u32) {
        let state = self.state.lock();
        (state.writers_waiting, state.writes.awaited_by)
    }
}

pub(super) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

fn remove_one<T: PartialEq>(items: &mut Vec<T>, item: &T) {
    if let Some(position) = items.iter().position(|other| other == item) {
        items.swap_remove(position);
    }
}
