//! Writes or truncates a locked copy under a write lease.
//!
//! The order of the steps keeps a crash from leaving wrong data that looks valid: first the header is durably marked
//! dirty, with the lease's version, then the running checksums are written, and only then does the data file change.
//!
//! The *table* has the checksum of each block. The *running checksums* are the table as the sidecar records it while
//! the copy is dirty.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::DiskFile;
use mooseng_protocol::checksum;
use mooseng_protocol::token::Token;
use mooseng_types::{BLOCK_SIZE, ReplicaId};
use parking_lot::MutexGuard;

use super::overwrite::{Section, append_zeros, merged_checksum};
use super::parallel::{BULK_MIN, WHOLE_COPY, overlap, whole_blocks};
use super::{Chunk, OpenCopy, State, WriteDependency, blocks};
use crate::store::error::StoreError;

/// Sequential bytes written before write-back starts: enough for large disk writes, few enough to leave little work for
/// a sync.
const WRITEBACK_BYTES: u64 = 2 << 20;

/// A write whose payload has been verified.
#[derive(Clone, Copy)]
pub(super) struct Payload<'a> {
    pub(super) offset: u64,
    pub(super) bytes: &'a [u8],
    pub(super) checksums: &'a [u32],
    /// The bytes are zeros that take no space.
    pub(super) is_hole: bool,
}

impl Payload<'_> {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    /// Returns its range, if it may be written beside other payloads.
    pub(super) fn whole_blocks(&self) -> Option<Range<u64>> {
        if self.is_hole { None } else { whole_blocks(self.offset, self.bytes.len()) }
    }

    /// Writes it to a data file that has `length` bytes.
    fn write_to(&self, data: &dyn DiskFile, length: u64) -> io::Result<()> {
        if self.bytes.is_empty() && self.end() > length {
            // A shard gets no bytes of a short last row, which may follow a hole.
            data.set_len(self.end())
        } else if self.is_hole {
            data.punch_hole(self.offset, self.bytes.len())
        } else if self.bytes.len() >= BULK_MIN {
            data.write_bulk_at(self.bytes, self.offset)
        } else {
            data.write_all_at(self.bytes, self.offset)
        }
    }
}

/// One change of a copy by the holder of a write lease. The caller has locked the copy, and handles the errors.
#[derive(Clone, Copy)]
pub(super) struct LeasedChange<'a> {
    pub(super) chunk: &'a Arc<Chunk>,
    pub(super) token: &'a Token,
    pub(super) now: Duration,
}

impl LeasedChange<'_> {
    /// Writes a payload, without syncing it.
    pub(super) fn write(
        self,
        state: &mut MutexGuard<'_, State>,
        dependency: WriteDependency,
        payload: Payload<'_>,
    ) -> Result<(), StoreError> {
        let Self { chunk, token, now } = self;
        self.admit(state, dependency)?;
        if state.in_doubt && token.base_version.raw() == 0 && dependency == WriteDependency::Nothing {
            // A base version of 0 means that none of the chunk was ever committed, and the writer relies on no earlier
            // data. It resends all of it, so the content in doubt can be discarded.
            self.truncate(state, 0)?;
        }

        // A copy is sealed once the leader has taken its length, so a late write under the same lease must not change
        // it.
        let have = state.version;
        if chunk.opened(state, now)?.is_sealed && token.version == have {
            return Err(StoreError::Fenced { part: chunk.id(), have, lease: have });
        }

        if let Some(blocks) = payload.whole_blocks() {
            self.extend_for_queued_writes(state, &blocks)?;
        }
        let copy = chunk.opened(state, now)?;
        // A gap before the write stays a hole, and takes no space.
        let growth =
            if payload.is_hole { 0 } else { payload.end().saturating_sub(copy.length.max(payload.offset)) };
        if growth > 0 && chunk.disk.space().usable_bytes() < growth {
            return Err(chunk.disk.space().refusal(chunk.id()));
        }

        let table = self.checksums_after_write(copy, payload)?;
        // Without this, a crash could leave the new bytes under the old version.
        chunk.make_dirty(state, token.version)?;
        self.store_payload(state, payload, table)?;

        let copy = chunk.opened(state, now)?;
        copy.length = copy.length.max(payload.end());
        self.record_change(copy, growth);
        begin_writeback(copy, payload.offset..payload.end());
        Ok(())
    }

    /// Checks the lease, and creates the copy if the token allows it.
    fn admit(self, state: &mut State, dependency: WriteDependency) -> Result<(), StoreError> {
        let Self { chunk, token, now } = self;
        // A writer that relies on earlier data must learn that the copy is missing, or that data would become a hole.
        let may_create = token.create && dependency == WriteDependency::Nothing;
        match chunk.check_present(state) {
            Ok(()) => chunk.check_lease(state, token, dependency),
            Err(StoreError::NotFound { .. }) if may_create => chunk.create(state, token.version, now),
            Err(error) => Err(error),
        }
    }

    /// Returns the checksums that all blocks will have after a write.
    fn checksums_after_write(
        self,
        copy: &mut OpenCopy,
        payload: Payload<'_>,
    ) -> Result<Vec<u32>, StoreError> {
        let Payload { offset, bytes, checksums, .. } = payload;
        let mut table = copy.table.clone();
        extend_with_zeros(self.chunk.id(), &mut table, copy.length, offset);
        for ((index, bytes), &crc) in checksum::sections(offset, bytes).zip(checksums) {
            let from = offset.saturating_sub(u64::from(index) * BLOCK_SIZE) as usize;
            let section = Section { index, from, bytes, crc };
            let old_crc = table.get(index as usize).copied().unwrap_or_default();
            let new_crc = merged_checksum(self.chunk, copy, self.now, old_crc, section)?;
            set_checksum(&mut table, index as usize, new_crc);
        }
        Ok(table)
    }

    /// Writes a payload, after which the blocks have the checksums in `table`.
    fn store_payload(
        self,
        state: &mut MutexGuard<'_, State>,
        payload: Payload<'_>,
        table: Vec<u32>,
    ) -> Result<(), StoreError> {
        let chunk = self.chunk;
        let copy = chunk.opened(state, self.now)?;
        // If the process is killed during the write, these show at the next start that the data is incomplete.
        copy.write_running_checksums(&table);
        // A write that starts beside this one builds on the new table.
        let previous_table = std::mem::replace(&mut copy.table, table);

        let data = Arc::clone(&copy.data);
        let length = copy.length;
        // A write of whole blocks within the copy may run beside others, and reserves only its range. Any other write
        // reserves the whole copy.
        let shared_range = payload.whole_blocks().filter(|blocks| blocks.end <= length);
        let reserved_range = shared_range.as_ref().unwrap_or(&WHOLE_COPY);
        let written = chunk.transfer_unlocked(state, reserved_range, || payload.write_to(&*data, length));

        // The failure of a write beside this one may have closed the copy.
        let Some(copy) = state.open.as_deref_mut() else {
            return Err(StoreError::Broken { part: chunk.id(), why: "another write failed half-way".into() });
        };
        let Err(error) = written else { return Ok(()) };

        let intended = copy.table.clone();
        // If other writes may have run meanwhile, the previous table would lack their checksums.
        if shared_range.is_none() {
            copy.table = previous_table;
        }
        self.undo_partial_write(copy, payload, &intended)?;
        Err(chunk.disk.classify_error(chunk.id(), error))
    }

    /// Recovers from a possibly partial write by truncating to the old length. Bytes inside the written range are
    /// accepted as they are; those around it must be unchanged. `intended` holds the checksums of the complete write.
    fn undo_partial_write(
        self,
        copy: &mut OpenCopy,
        payload: Payload<'_>,
        intended: &[u32],
    ) -> Result<(), StoreError> {
        let replica = self.chunk.id();
        let broken = |why: String| StoreError::Broken { part: replica, why };
        copy.changes += 1;
        copy.data.set_len(copy.length).map_err(|_| broken("a write failed half-way".into()))?;
        let mut block = vec![0; BLOCK_SIZE as usize];
        for (index, section) in checksum::sections(payload.offset, payload.bytes) {
            let start = u64::from(index) * BLOCK_SIZE;
            let from = payload.offset.max(start) - start;
            if start + from >= copy.length {
                break;
            }
            let length = self.chunk.files().read_block(copy, index as usize, &mut block)?;
            let found = checksum::of_section(replica, index, &block[..length]);
            // If the block has changed and the write covers only a part of it, the rest must be proved unchanged.
            if found != copy.table[index as usize] && (from > 0 || section.len() < length) {
                // With the whole section applied, the block must match the intended checksum.
                let mut patched = block[..length].to_vec();
                let end = (from as usize + section.len()).max(length);
                patched.resize(end, 0);
                patched[from as usize..from as usize + section.len()].copy_from_slice(section);
                if checksum::of_section(replica, index, &patched) != intended[index as usize] {
                    return Err(broken(format!("block {index} changed around a write that failed")));
                }
            }
            copy.table[index as usize] = found;
        }
        copy.write_running_checksums(&copy.table);
        Ok(())
    }

    /// Extends the copy with zeros for a write of `blocks` and the queued ones of its token, because ext4 runs extending
    /// writes one at a time.
    ///
    /// A single write extends the copy with its own bytes instead, also if it is repeated. The masters may take the length
    /// of a synced append from the copy, so a crash must not leave zeros there.
    fn extend_for_queued_writes(self, state: &mut State, blocks: &Range<u64>) -> Result<(), StoreError> {
        let Self { chunk, token, now } = self;
        let length = chunk.opened(state, now)?.length;
        if blocks.end <= length {
            return Ok(());
        }
        let mut ranges = Vec::new();
        for (other_token, other) in chunk.queued_writes.lock().iter() {
            if other_token == token && other.end > length && !overlap(other, blocks) {
                ranges.push(other.clone());
            }
        }
        if ranges.is_empty() {
            return Ok(());
        }
        ranges.push(blocks.clone());
        let added = union_beyond(length, ranges);
        let growth: u64 = added.iter().map(|range| range.end - range.start).sum();
        // This step only saves time, so a lack of space is left for the writes to report.
        if chunk.disk.space().usable_bytes() < growth {
            return Ok(());
        }
        self.truncate(state, added.last().map_or(length, |last| last.end))?;
        chunk.disk.space().consume(growth);
        let copy = chunk.opened(state, now)?;
        for range in added {
            // Writes into holes may also run one at a time. The write itself reports a full or failed disk.
            drop(copy.data.allocate(range.start, range.end - range.start));
        }
        Ok(())
    }

    /// Truncates or zero-extends the copy, without syncing it. Returns whether it shrank.
    pub(super) fn truncate(self, state: &mut State, length: u64) -> Result<bool, StoreError> {
        let Self { chunk, token, now } = self;
        self.admit(state, WriteDependency::Nothing)?;
        let copy = chunk.opened(state, now)?;
        let shrank = length < copy.length;
        let table = self.checksums_after_truncation(copy, length)?;

        chunk.make_dirty(state, token.version)?;
        let copy = chunk.opened(state, now)?;
        copy.write_running_checksums(&table);
        if let Err(error) = copy.data.set_len(length) {
            copy.write_running_checksums(&copy.table);
            return Err(chunk.disk.classify_error(chunk.id(), error));
        }

        copy.table = table;
        copy.length = length;
        copy.writeback_range = 0..0;
        self.record_change(copy, 0);
        if length == 0 {
            chunk.clear_in_doubt(state)?;
        }
        Ok(shrank)
    }

    /// Returns the checksums that all blocks will have once the copy has `length` bytes.
    fn checksums_after_truncation(self, copy: &OpenCopy, length: u64) -> Result<Vec<u32>, StoreError> {
        let replica = self.chunk.id();
        let mut table = copy.table.clone();
        if length > copy.length {
            extend_with_zeros(replica, &mut table, copy.length, length);
            return Ok(table);
        }

        table.truncate(blocks(length));
        let kept = length % BLOCK_SIZE;
        let block_start = length - kept;
        let old_length = (copy.length - block_start).min(BLOCK_SIZE);
        // A cut within a block needs a new checksum for the part that is kept.
        if kept > 0 && kept < old_length {
            let index = blocks(length) - 1;
            let mut block = vec![0; BLOCK_SIZE as usize];
            let read = self.chunk.files().read_block(copy, index, &mut block)?;
            // Without this check, damage in the rest of the block would get a valid checksum.
            if checksum::of_section(replica, index as u32, &block[..read]) != copy.table[index] {
                let why = format!("block {index} does not match its checksum");
                return Err(StoreError::Broken { part: replica, why });
            }
            table[index] = checksum::of_section(replica, index as u32, &block[..kept as usize]);
        }
        Ok(table)
    }

    /// Counts a change, so that the next sync covers it, and the bytes that it has added to the disk.
    fn record_change(self, copy: &mut OpenCopy, growth: u64) {
        copy.changes += 1;
        copy.last_write = self.now;
        self.chunk.disk.space().consume(growth);
    }
}

/// Updates the table for growth by zeros from `from` to `to`, if any.
fn extend_with_zeros(replica: ReplicaId, table: &mut Vec<u32>, from: u64, to: u64) {
    let mut at = from;
    while at < to {
        let index = at / BLOCK_SIZE;
        let end = ((index + 1) * BLOCK_SIZE).min(to);
        // A partly filled block continues its checksum, and a new block starts from its seed.
        let begun = match table.get(index as usize) {
            Some(crc) if !at.is_multiple_of(BLOCK_SIZE) => *crc,
            _ => checksum::seed(replica, index as u32),
        };
        set_checksum(table, index as usize, append_zeros(begun, (end - at) as usize));
        at = end;
    }
}

/// Sets the checksum of an existing block or appends the next one.
fn set_checksum(table: &mut Vec<u32>, index: usize, crc: u32) {
    match table.get_mut(index) {
        Some(old) => *old = crc,
        None => {
            debug_assert_eq!(table.len(), index, "blocks are added in order");
            table.push(crc);
        }
    }
}

/// Returns the bytes from `from` on that are in any of the ranges, as separate ranges in ascending order.
fn union_beyond(from: u64, mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut union: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match union.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => union.push(range.start.max(from)..range.end),
        }
    }
    union
}

/// Starts the kernel's write-back once enough bytes have been written sequentially.
fn begin_writeback(copy: &mut OpenCopy, written: Range<u64>) {
    let pending = &mut copy.writeback_range;
    if written.start == pending.end {
        pending.end = written.end;
    } else {
        *pending = written;
    }
    let length = pending.end - pending.start;
    if length >= WRITEBACK_BYTES {
        copy.data.start_writeback(pending.start, length);
        pending.start = pending.end;
    }
}
