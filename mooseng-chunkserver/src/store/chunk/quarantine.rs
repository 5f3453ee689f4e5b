//! Moves copies into quarantine on the leader's command, and restores them.

use std::path::Path;
use std::sync::Arc;

use mooseng_env::disk::OpenMode;
use mooseng_types::ChunkVersion;
use parking_lot::MutexGuard;

use super::{Chunk, Phase, State};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;
use crate::store::quarantine::{MoveError, QuarantineEntry};
use crate::store::recovery::scanned::ScannedCopy;
use crate::store::sidecar::Header;

impl Chunk {
    /// Quarantines the copy unless it is newer than `max_version`. The outcome is reported to the leader either way.
    pub(crate) fn quarantine(&self, max_version: ChunkVersion, until_unix_s: u64) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        match self.check_present(&state) {
            // There is nothing to keep; a broken copy stays in `damaged/`.
            Err(StoreError::NotFound { .. } | StoreError::Broken { .. } | StoreError::Busy { .. }) => {
                self.disk.events.record(self.id(), CopyEvent::Lost);
                Ok(())
            }
            Err(failed) => Err(failed),
            Ok(()) if state.version > max_version => {
                self.report_again(&state);
                Ok(())
            }
            Ok(()) => self.quarantine_and_report(&mut state, until_unix_s),
        }
    }

    /// Prepares to restore `version` by quarantining an older copy. If there is no usable copy, returns the lock to
    /// hold during the restore.
    pub(in crate::store) fn prepare_restore(
        &self,
        version: ChunkVersion,
        until_unix_s: u64,
    ) -> Result<Option<MutexGuard<'_, State>>, StoreError> {
        let mut state = self.lock_for_write()?;
        let replica = self.id();
        match state.phase {
            Phase::Broken if self.disk.failed() => Ok(Some(state)),
            Phase::Broken => self.drop_record(&mut state).map(|()| Some(state)),
            Phase::Absent | Phase::Gone => {
                Err(StoreError::Busy { part: replica, why: "the copy is being created or removed" })
            }
            Phase::Present if self.disk.failed() => Ok(Some(state)),
            Phase::Present if state.version >= version => {
                Err(StoreError::NotOlder { part: replica, have: state.version })
            }
            Phase::Present => self.quarantine_and_report(&mut state, until_unix_s).map(|()| None),
        }
    }

    /// Quarantines the copy after `install` has installed its replacement. Writes are blocked meanwhile. The copy
    /// stays if its version or change count differs from `snapshot`.
    pub(in crate::store) fn replace_with(
        &self,
        snapshot: (ChunkVersion, u64),
        until_unix_s: u64,
        install: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        self.check_present(&state)?;
        if (state.version, state.changes) != snapshot {
            return Err(StoreError::Busy { part: self.id(), why: "written while it was fetched" });
        }
        install()?;
        self.quarantine_replaced(&mut state, until_unix_s);
        Ok(())
    }

    /// Quarantines a copy whose replacement is in use.
    pub(in crate::store) fn quarantine_replaced(&self, state: &mut State, until_unix_s: u64) {
        if let Err(error) = self.move_to_quarantine(state, until_unix_s) {
            tracing::warn!(%error, "failed to quarantine a replaced copy; the next start moves it aside");
            state.phase = Phase::Gone;
            self.close(state);
            self.unpublish();
            self.disk.uncount_copy();
        }
    }

    /// Quarantines a duplicate on this server, if `loses` accepts its version. The other copy has the same name, so
    /// no loss is reported.
    pub(in crate::store) fn quarantine_duplicate(
        &self,
        loses: impl FnOnce(ChunkVersion) -> bool,
        until_unix_s: u64,
    ) {
        if let Ok(mut state) = self.lock_for_write()
            && self.check_present(&state).is_ok()
            && loses(state.version)
        {
            self.quarantine_replaced(&mut state, until_unix_s);
        }
    }

    fn quarantine_and_report(&self, state: &mut State, until_unix_s: u64) -> Result<(), StoreError> {
        self.move_to_quarantine(state, until_unix_s)?;
        self.disk.events.record(self.id(), CopyEvent::Lost);
        Ok(())
    }

    fn move_to_quarantine(&self, state: &mut State, until_unix_s: u64) -> Result<(), StoreError> {
        let has_files = self.unpack_or_delete(state);
        if self.handle_error(state, has_files)? {
            let length = self.prepare_move(state);
            let length = self.handle_error(state, length)?;
            let entry = QuarantineEntry { until_unix_s, replica: self.id(), version: state.version };
            let moved = self.disk.quarantine.move_in(&self.disk.paths(self.id()), entry, length);
            let moved = moved.map_err(|error| self.move_error(error));
            self.handle_error(state, moved)?;
        }
        self.disk.create_log.erase(self.id());
        state.phase = Phase::Gone;
        self.close(state);
        self.unpublish();
        self.disk.uncount_copy();
        Ok(())
    }

    /// Releases the copy because its disk is being removed, and returns its previous phase. Its files stay, closed, and
    /// clean if the disk works. Later users see the copy as gone.
    pub(in crate::store) fn release(&self) -> Result<Phase, StoreError> {
        let mut state = self.lock_for_write()?;
        let was = state.phase;
        if was == Phase::Present {
            if !self.disk.failed()
                && let Err(error) = self.make_clean(&mut state)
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

    /// Makes the copy clean, so that it can be restored unchanged. On a full disk it stays dirty and is recovered when
    /// restored.
    pub(super) fn make_clean(&self, state: &mut State) -> Result<(), StoreError> {
        let flags = state.flags();
        let Some(copy) = state.open.as_mut().filter(|copy| copy.dirty) else { return Ok(()) };
        self.sync_data_file(copy)?;
        match self.store_clean(copy, flags) {
            Err(StoreError::NoSpace { .. }) => Ok(()),
            stored => stored,
        }
    }

    /// Makes the copy clean and durable, and returns its data length.
    fn prepare_move(&self, state: &mut State) -> Result<u64, StoreError> {
        self.make_clean(state)?;
        let paths = self.disk.paths(self.id());
        let open = |path: &Path| self.disk.disk.open(path, OpenMode::Read).map_err(self.io());
        let data = open(&paths.data)?;
        let meta = open(&paths.meta)?;
        if state.untouched || self.disk.create_log.version(self.id()).is_some() {
            data.sync_data().and_then(|()| meta.sync_data()).map_err(|source| self.disk_failure(source))?;
            state.untouched = false;
        }
        data.len().map_err(self.io())
    }

    fn move_error(&self, error: MoveError) -> StoreError {
        if error.incomplete {
            self.disk_failure(error.source)
        } else {
            self.disk.classify_error(self.id(), error.source)
        }
    }

    /// Restores the copy `entry`, whose sidecar holds `header`. `insert` adds this chunk to the index; other users block
    /// until this returns.
    pub(in crate::store) fn restore(
        self: &Arc<Self>,
        entry: &QuarantineEntry,
        header: &Header,
        insert: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.disk.change_log.record(self.id()).map_err(self.io())?;
        insert()?;
        let moved = self.disk.quarantine.move_out(&self.disk.paths(self.id()), entry);
        if let Err(error) = moved {
            state.phase = Phase::Gone;
            let error = self.move_error(error);
            return self.handle_error(&mut state, Err(error));
        }
        self.disk.count_copy();
        self.disk.damaged().unmark(self.id());
        // If the copy was quarantined dirty, its unsynced data may be gone.
        self.adopt(&mut state, &ScannedCopy::new(header), true)?;
        self.report_again(&state);
        Ok(())
    }
}
