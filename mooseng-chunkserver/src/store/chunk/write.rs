//! Modifies a copy: write, truncate, sync, mark clean and delete.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::DiskFile;
use mooseng_env::disk::OpenMode;
use mooseng_protocol::checksum;
use mooseng_protocol::token::Token;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ReplicaId};
use parking_lot::MutexGuard;

use super::overwrite::{Section, append_zeros};
use super::parallel::{WHOLE_COPY, whole_blocks};
use super::{Chunk, OpenCopy, Phase, State, WriteDependency, blocks};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;

/// Sequential bytes written before write-back starts: enough for large disk writes, few enough to leave little work for
/// a sync.
const WRITEBACK_BYTES: u64 = 2 << 20;

/// A write whose payload has been verified.
#[derive(Clone, Copy)]
struct Payload<'a> {
    offset: u64,
    bytes: &'a [u8],
    checksums: &'a [u32],
    /// The bytes are zeros that take no space.
    is_hole: bool,
}

impl Payload<'_> {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    /// Returns its range, if it may be written beside other payloads.
    fn whole_blocks(&self) -> Option<Range<u64>> {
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

impl Chunk {
    /// Writes `bytes` at `offset`. `checksums` are those of its sections.
    pub(crate) fn write(
        self: &Arc<Self>,
        now: Duration,
        token: &Token,
        dependency: WriteDependency,
        offset: u64,
        bytes: &[u8],
        checksums: &[u32],
    ) -> Result<(), StoreError> {
        let replica = self.id();
        if offset + bytes.len() as u64 > CHUNK_SIZE {
            return Err(StoreError::Invalid { part: replica, what: "the write reaches beyond the chunk" });
        }
        if !checksum::matches(replica, offset, bytes, checksums) {
            return Err(StoreError::DamagedOnTheWay { part: replica });
        }
        self.disk.ensure_space(bytes.len() as u64);
        let payload = Payload { offset, bytes, checksums, is_hole: false };
        let mut state = self.lock_for_data(token.version, payload.whole_blocks().as_ref())?;
        let done = self.write_locked(&mut state, now, token, dependency, payload);
        self.handle_error(&mut state, done)
    }

    /// Like a write of `length` zeros, but frees their space. The caller limits the length.
    pub(crate) fn punch(
        self: &Arc<Self>,
        now: Duration,
        token: &Token,
        dependency: WriteDependency,
        offset: u64,
        length: usize,
    ) -> Result<(), StoreError> {
        if offset + length as u64 > CHUNK_SIZE {
            return Err(StoreError::Invalid { part: self.id(), what: "the hole reaches beyond the chunk" });
        }
        let bytes = &vec![0; length];
        let checksums = &checksum::of_range(self.id(), offset, bytes);
        let mut state = self.lock_for_data(token.version, None)?;
        let hole = Payload { offset, bytes, checksums, is_hole: true };
        let done = self.write_locked(&mut state, now, token, dependency, hole);
        self.handle_error(&mut state, done)
    }

    fn write_locked(
        self: &Arc<Self>,
        state: &mut MutexGuard<'_, State>,
        now: Duration,
        token: &Token,
        dependency: WriteDependency,
        payload: Payload<'_>,
    ) -> Result<(), StoreError> {
        self.admit_change(state, token, dependency, now)?;
        if state.in_doubt && token.base_version.raw() == 0 && dependency == WriteDependency::Nothing {
            // None of the chunk was ever committed, and the writer resends all of it.
            self.truncate_locked(state, now, token, 0)?;
        }
        let have = state.version;
        let copy = self.opened(state, now)?;
        if copy.is_sealed && token.version == have {
            return Err(StoreError::Fenced { part: self.id(), have, lease: have });
        }
        if let Some(blocks) = payload.whole_blocks() {
            self.extend_for_queued_writes(state, now, token, &blocks)?;
        }
        let copy = self.opened(state, now)?;
        let Payload { offset, bytes, checksums, is_hole } = payload;
        let end = payload.end();
        // A gap before the write stays a hole, and takes no space.
        let growth = if is_hole { 0 } else { end.saturating_sub(copy.length.max(offset)) };
        if growth > 0 && self.disk.free_space() < growth {
            return Err(self.disk.no_space(self.id()));
        }
        let mut table = copy.table.clone();
        extend_with_zeros(self.id(), &mut table, copy.length, offset);
        for ((index, bytes), &crc) in checksum::sections(offset, bytes).zip(checksums) {
            let from = offset.saturating_sub(u64::from(index) * BLOCK_SIZE) as usize;
            let old_crc = table.get(index as usize).copied().unwrap_or_default();
            let crc = self.merged_checksum(copy, now, old_crc, Section { index, from, bytes, crc })?;
            set(&mut table, index as usize, crc);
        }
        self.make_dirty(state, token.version)?;
        self.store_payload(state, now, payload, table)?;
        let copy = self.opened(state, now)?;
        copy.length = copy.length.max(end);
        self.changed(copy, now, growth);
        begin_writeback(copy, offset, end);
        Ok(())
    }

    /// Writes a payload, after which the blocks have the checksums in `table`.
    fn store_payload(
        self: &Arc<Self>,
        state: &mut MutexGuard<'_, State>,
        now: Duration,
        payload: Payload<'_>,
        table: Vec<u32>,
    ) -> Result<(), StoreError> {
        let copy = self.opened(state, now)?;
        copy.write_running_checksums(&table);
        // A write that starts beside this one builds on the new table.
        let previous = std::mem::replace(&mut copy.table, table);
        let data = Arc::clone(&copy.data);
        let length = copy.length;
        let shared_range = payload.whole_blocks().filter(|blocks| blocks.end <= length);
        let range = shared_range.as_ref().unwrap_or(&WHOLE_COPY);
        let written = self.transfer_unlocked(state, range, || payload.write_to(&*data, length));

        // The failure of a write beside this one may have closed the copy.
        let Some(copy) = state.open.as_deref_mut() else {
            return Err(StoreError::Broken { part: self.id(), why: "another write failed half-way".into() });
        };
        let Err(error) = written else { return Ok(()) };
        let intended = copy.table.clone();
        if shared_range.is_none() {
            copy.table = previous;
        }
        self.undo_partial_write(copy, payload, &intended)?;
        Err(self.disk.classify_error(self.id(), error))
    }

    /// Recovers from a possibly partial write by truncating to the old length. Bytes inside the written range are
    /// accepted as they are; those around it must be unchanged. `intended` holds the checksums of the complete write.
    fn undo_partial_write(
        &self,
        copy: &mut OpenCopy,
        payload: Payload<'_>,
        intended: &[u32],
    ) -> Result<(), StoreError> {
        let broken = |why: String| StoreError::Broken { part: self.id(), why };
        copy.changes += 1;
        copy.data.set_len(copy.length).map_err(|_| broken("a write failed half-way".into()))?;
        let mut block = vec![0; BLOCK_SIZE as usize];
        for (index, section) in checksum::sections(payload.offset, payload.bytes) {
            let start = u64::from(index) * BLOCK_SIZE;
            let from = payload.offset.max(start) - start;
            if start + from >= copy.length {
                break;
            }
            let length = self.read_block(copy, index as usize, &mut block)?;
            let found = checksum::of_section(self.id(), index, &block[..length]);
            if found != copy.table[index as usize] && (from > 0 || section.len() < length) {
                // With the whole section applied, the block must match the intended checksum.
                let mut patched = block[..length].to_vec();
                let end = (from as usize + section.len()).max(length);
                patched.resize(end, 0);
                patched[from as usize..from as usize + section.len()].copy_from_slice(section);
                if checksum::of_section(self.id(), index, &patched) != intended[index as usize] {
                    return Err(broken(format!("block {index} changed around a write that failed")));
                }
            }
            copy.table[index as usize] = found;
        }
        copy.write_running_checksums(&copy.table);
        Ok(())
    }

    /// Truncates or zero-extends the copy to `length` bytes. Shrinking is synced, because a later committed write past
    /// the cut makes the masters count the gap as file data.
    pub(crate) fn truncate(
        self: &Arc<Self>,
        now: Duration,
        token: &Token,
        length: u64,
    ) -> Result<(), StoreError> {
        if length > CHUNK_SIZE {
            return Err(StoreError::Invalid { part: self.id(), what: "the length is beyond the chunk" });
        }
        let mut state = self.lock_for_write()?;
        let done = self.truncate_locked(&mut state, now, token, length);
        let shrank = self.handle_error(&mut state, done)?;
        drop(state);
        if shrank { self.sync(now, token) } else { Ok(()) }
    }

    /// Returns whether the copy shrank.
    pub(super) fn truncate_locked(
        self: &Arc<Self>,
        state: &mut State,
        now: Duration,
        token: &Token,
        length: u64,
    ) -> Result<bool, StoreError> {
        self.admit_change(state, token, WriteDependency::Nothing, now)?;
        let copy = self.opened(state, now)?;
        let shrank = length < copy.length;
        let mut table = copy.table.clone();
        if length > copy.length {
            extend_with_zeros(self.id(), &mut table, copy.length, length);
        } else {
            table.truncate(blocks(length));
            let kept = length % BLOCK_SIZE;
            let block_start = length - kept;
            let old_length = (copy.length - block_start).min(BLOCK_SIZE);
            if kept > 0 && kept < old_length {
                let index = blocks(length) - 1;
                let mut block = vec![0; BLOCK_SIZE as usize];
                let read = self.read_block(copy, index, &mut block)?;
                if checksum::of_section(self.id(), index as u32, &block[..read]) != copy.table[index] {
                    let why = format!("block {index} does not match its checksum");
                    return Err(StoreError::Broken { part: self.id(), why });
                }
                table[index] = checksum::of_section(self.id(), index as u32, &block[..kept as usize]);
            }
        }
        self.make_dirty(state, token.version)?;
        let copy = self.opened(state, now)?;
        copy.write_running_checksums(&table);
        if let Err(error) = copy.data.set_len(length) {
            copy.write_running_checksums(&copy.table);
            return Err(self.disk.classify_error(self.id(), error));
        }
        copy.table = table;
        copy.length = length;
        copy.writeback_range = (0, 0);
        self.changed(copy, now, 0);
        if length == 0 {
            self.clear_in_doubt(state)?;
        }
        Ok(shrank)
    }

    /// Checks the lease, and creates the copy if the token allows it.
    fn admit_change(
        self: &Arc<Self>,
        state: &mut State,
        token: &Token,
        dependency: WriteDependency,
        now: Duration,
    ) -> Result<(), StoreError> {
        match self.check_present(state) {
            Err(StoreError::NotFound { .. }) if token.create && dependency == WriteDependency::Nothing => {
                self.create(state, token.version, now)
            }
            other => other.and_then(|()| self.check_lease(state, token, dependency)),
        }
    }

    fn changed(&self, copy: &mut OpenCopy, now: Duration, growth: u64) {
        copy.changes += 1;
        copy.last_write = now;
        self.disk.consume_space(growth);
    }

    /// Makes all writes under the token's version durable; fails if the copy has not adopted that version. The copy
    /// stays dirty: after a crash, stored checksums are needed only to avoid rereading durable data.
    pub(crate) fn sync(self: &Arc<Self>, now: Duration, token: &Token) -> Result<(), StoreError> {
        let state = self.lock();
        self.check_present(&state)?;
        self.check_lease(&state, token, WriteDependency::Nothing)?;
        if state.version != token.version {
            let replica = self.id();
            let have = state.version;
            let need = token.version;
            return Err(StoreError::Stale { part: replica, have, need });
        }
        self.touch(now);
        let has_unsynced_names = self.disk.create_log.has_unsynced_names(self.id());
        let (data, covered) = match state.open.as_ref() {
            Some(copy) if copy.synced < copy.changes || has_unsynced_names => {
                (Arc::clone(&copy.data), copy.changes)
            }
            _ => return Ok(()),
        };
        drop(state);
        // Sync without the lock, so that reads continue, and writes that this sync need not cover.
        let synced = data.sync_data().and_then(|()| self.disk.sync_names(self.id()));
        let synced = synced.map_err(|source| self.disk_failure(source));
        let mut state = self.lock();
        // A copy that was replaced or reopened meanwhile counts its changes from zero.
        if let (Ok(()), Some(copy)) = (&synced, state.open.as_mut())
            && Arc::ptr_eq(&copy.data, &data)
        {
            copy.synced = copy.synced.max(covered);
        }
        self.handle_error(&mut state, synced)
    }

    /// Whether the copy is dirty and has not been written for `idle`.
    pub(in crate::store) fn is_idle(&self, now: Duration, idle: Duration) -> bool {
        // A locked copy is in use.
        let Some(state) = self.try_lock() else { return false };
        state.open.as_ref().is_some_and(|copy| copy.dirty && now.saturating_sub(copy.last_write) >= idle)
    }

    /// Makes a dirty copy clean if it has not been written for `idle`.
    pub(crate) fn clean_if_idle(self: &Arc<Self>, now: Duration, idle: Duration) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        if self.disk.failed() {
            return Ok(());
        }
        let flags = state.flags();
        let done = match state.open.as_mut() {
            Some(copy) if copy.dirty && now.saturating_sub(copy.last_write) >= idle => {
                self.sync_data_file(copy).and_then(|()| self.store_clean(copy, flags))
            }
            _ => Ok(()),
        };
        self.handle_error(&mut state, done)
    }

    /// Syncs the copy, and durably refuses further writes under its version.
    pub(crate) fn seal(self: &Arc<Self>) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        self.check_present(&state)?;
        let sealed = self.open_unused(&mut state).map(drop).and_then(|()| {
            let flags = state.flags();
            let copy = self.open_unused(&mut state)?;
            copy.is_sealed = true;
            self.sync_data_file(copy).and_then(|()| self.store_clean(copy, flags))
        });
        match self.handle_error(&mut state, sealed) {
            // The file must stay deletable, and a full disk takes no appends.
            Err(StoreError::NoSpace { .. }) => Ok(()),
            sealed => sealed,
        }
    }

    pub(in crate::store) fn sync_data_file(&self, copy: &mut OpenCopy) -> Result<(), StoreError> {
        if copy.synced < copy.changes {
            copy.data.sync_data().map_err(|source| self.disk_failure(source))?;
            copy.synced = copy.changes;
        }
        Ok(())
    }

    /// Deletes the copy on the leader's command.
    pub(crate) fn delete(&self) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        if matches!(state.phase, Phase::Absent | Phase::Gone) {
            state.phase = Phase::Gone;
            return Ok(());
        }
        if self.disk.failed() {
            // The disk may return with the copy, so the leader must not consider it deleted.
            return Err(self.disk_failure(std::io::Error::other("out of use since an earlier error")));
        }
        self.drop_record(&mut state)?;
        let was_present = state.phase == Phase::Present;
        state.phase = Phase::Gone;
        self.close(&mut state);
        self.unpublish();
        if was_present {
            self.disk.uncount_copy();
        }
        self.disk.create_log.erase(self.id());
        // A refused write leaves an empty copy, for whose deletion the next writer must not wait.
        let is_empty = || self.disk.disk.open(&self.disk.data_path(self.id()), OpenMode::Read)?.is_empty();
        if self.disk.is_short_of_space() && matches!(is_empty(), Ok(false)) {
            self.disk.note_freeing();
        }
        let removed = self.disk.delete_files(self.id()).map_err(self.io());
        self.disk.damaged().unmark(self.id());
        self.disk.events.record(self.id(), CopyEvent::Lost);
        self.handle_error(&mut state, removed)
    }
}

/// Updates the table for growth by zeros from `from` to `to`, if any.
fn extend_with_zeros(replica: ReplicaId, table: &mut Vec<u32>, from: u64, to: u64) {
    let mut at = from;
    while at < to {
        let index = at / BLOCK_SIZE;
        let end = ((index + 1) * BLOCK_SIZE).min(to);
        let begun = match table.get(index as usize) {
            Some(crc) if !at.is_multiple_of(BLOCK_SIZE) => *crc,
            _ => checksum::seed(replica, index as u32),
        };
        set(table, index as usize, append_zeros(begun, (end - at) as usize));
        at = end;
    }
}

/// Sets the checksum of an existing block or appends the next one.
fn set(table: &mut Vec<u32>, index: usize, crc: u32) {
    match table.get_mut(index) {
        Some(old) => *old = crc,
        None => {
            debug_assert_eq!(table.len(), index, "blocks are added in order");
            table.push(crc);
        }
    }
}

fn begin_writeback(copy: &mut OpenCopy, offset: u64, end: u64) {
    let (from, to) = copy.writeback_range;
    copy.writeback_range = if offset == to { (from, end) } else { (offset, end) };
    let (from, to) = copy.writeback_range;
    if to - from >= WRITEBACK_BYTES {
        copy.data.start_writeback(from, to - from);
        copy.writeback_range = (to, to);
    }
}
