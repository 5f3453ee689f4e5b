//! Modifies a copy: write, truncate, sync, mark clean and delete. `change.rs` has the steps of a write under the lock.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::checksum;
use mooseng_protocol::token::Token;
use mooseng_types::CHUNK_SIZE;

use super::change::{LeasedChange, Payload};
use super::{Chunk, Phase, WriteDependency};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;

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
        // Bytes that were damaged on the way must not replace good ones.
        if !checksum::matches(replica, offset, bytes, checksums) {
            return Err(StoreError::DamagedOnTheWay { part: replica });
        }

        self.disk.space().ensure(bytes.len() as u64);
        let payload = Payload { offset, bytes, checksums, is_hole: false };
        let mut state = self.lock_for_data(token.version, payload.whole_blocks().as_ref())?;
        let written = LeasedChange { chunk: self, token, now }.write(&mut state, dependency, payload);
        self.handle_error(&mut state, written)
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
        let written = LeasedChange { chunk: self, token, now }.write(&mut state, dependency, hole);
        self.handle_error(&mut state, written)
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
        let truncated = LeasedChange { chunk: self, token, now }.truncate(&mut state, length);
        let shrank = self.handle_error(&mut state, truncated)?;
        drop(state);
        if shrank { self.sync(now, token) } else { Ok(()) }
    }

    /// Makes all writes under the token's version durable; fails if the copy has not adopted that version. The copy
    /// stays dirty: after a crash, stored checksums are needed only to avoid rereading durable data.
    pub(crate) fn sync(self: &Arc<Self>, now: Duration, token: &Token) -> Result<(), StoreError> {
        let state = self.lock();
        self.check_present(&state)?;
        self.check_lease(&state, token, WriteDependency::Nothing)?;
        // The client commits the token's version next. A copy that has no write of that lease must not count for it.
        if state.version != token.version {
            return Err(StoreError::Stale { part: self.id(), have: state.version, need: token.version });
        }

        self.touch(now);
        let has_unsynced_names = self.disk.create_log.has_unsynced_names(self.id());
        // A dirty copy stays open, so a closed one has nothing to sync.
        let Some(copy) = &state.open else { return Ok(()) };
        if copy.synced >= copy.changes && !has_unsynced_names {
            return Ok(());
        }
        let data = Arc::clone(&copy.data);
        let covered_changes = copy.changes;

        // Sync without the lock, so that reads continue, and writes that this sync need not cover.
        drop(state);
        // A power cut could take the files of a new copy, synced data included, until their names are durable too.
        let synced = data.sync_data().and_then(|()| self.disk.sync_names(self.id()));
        // A failure takes the disk out of service, because a second sync could succeed although the data is lost.
        let synced = synced.map_err(|source| self.disk_failure(source));

        let mut state = self.lock();
        // A copy that was replaced or reopened meanwhile counts its changes from zero.
        if synced.is_ok()
            && let Some(copy) = &mut state.open
            && Arc::ptr_eq(&copy.data, &data)
        {
            copy.synced = copy.synced.max(covered_changes);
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
                self.files().sync_data_file(copy).and_then(|()| self.files().store_clean(copy, flags))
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
            self.files().sync_data_file(copy).and_then(|()| self.files().store_clean(copy, flags))
        });
        match self.handle_error(&mut state, sealed) {
            // A full disk may have no room for the seal, but it takes no appends either. The call succeeds, because the
            // chunk's file must stay deletable.
            Err(StoreError::NoSpace { .. }) => Ok(()),
            sealed => sealed,
        }
    }

    /// Releases the copy because its disk is being removed, and returns its previous phase. Its files stay, closed, and
    /// clean if the disk works. Later users see the copy as gone.
    pub(in crate::store) fn release(&self) -> Result<Phase, StoreError> {
        let mut state = self.lock_for_write()?;
        let was = state.phase;
        if was == Phase::Present {
            if !self.disk.failed()
                && let Err(error) = self.files().make_clean(&mut state)
            {
                tracing::warn!(%error, "failed to mark a copy clean; it will be in doubt if its disk is enabled again");
            }
            self.disk.events.record(self.id(), CopyEvent::Lost);
        }
        state.phase = Phase::Gone;
        self.close(&mut state);
        self.unpublish();
        Ok(was)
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
        self.unpacker().drop_record(&mut state)?;
        let was_present = state.phase == Phase::Present;
        state.phase = Phase::Gone;
        self.close(&mut state);
        self.unpublish();
        if was_present {
            self.disk.uncount_copy();
        }
        self.disk.create_log.erase(self.id());
        // Writers may wait while a full disk reports that it is freeing space. A refused write leaves an empty copy,
        // whose deletion frees none, so the next writer must not wait for it.
        let is_empty = || self.files().open_data(OpenMode::Read)?.is_empty();
        if self.disk.space().is_short() && matches!(is_empty(), Ok(false)) {
            self.disk.space().note_freeing();
        }
        let removed = self.disk.layout().delete_files(self.id()).map_err(self.io());
        self.disk.damaged().unmark(self.id());
        self.disk.events.record(self.id(), CopyEvent::Lost);
        self.handle_error(&mut state, removed)
    }
}
