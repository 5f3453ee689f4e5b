//! Moves copies into quarantine on the leader's command, and restores them.

use std::sync::Arc;

use mooseng_types::ChunkVersion;
use parking_lot::MutexGuard;

use super::packed::{Content, Packing, pack};
use super::{Chunk, Phase, State};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;
use crate::store::pack::NewCopy;
use crate::store::quarantine::{MoveError, QuarantineEntry};
use crate::store::recovery::scanned::ScannedCopy;
use crate::store::sidecar::Header;

/// Moves one copy into its disk's quarantine, or out of it.
pub(crate) struct QuarantineHandler<'a> {
    chunk: &'a Arc<Chunk>,
}

impl Chunk {
    pub(crate) fn quarantine_handler(self: &Arc<Self>) -> QuarantineHandler<'_> {
        QuarantineHandler { chunk: self }
    }
}

impl<'a> QuarantineHandler<'a> {
    /// Quarantines the copy unless it is newer than `max_version`. The outcome is reported to the leader either way.
    pub(crate) fn quarantine(&self, max_version: ChunkVersion, until_unix_s: u64) -> Result<(), StoreError> {
        let mut state = self.chunk.lock_for_write()?;
        match self.chunk.check_present(&state) {
            // There is nothing to keep; a broken copy stays in `damaged/`.
            Err(StoreError::NotFound { .. } | StoreError::Broken { .. } | StoreError::Busy { .. }) => {
                self.chunk.disk.events.record(self.chunk.id(), CopyEvent::Lost);
                Ok(())
            }
            Err(failed) => Err(failed),
            Ok(()) if state.version > max_version => {
                self.chunk.report_again(&state);
                Ok(())
            }
            Ok(()) => self.quarantine_and_report(&mut state, until_unix_s),
        }
    }

    /// Prepares to restore `version`. Returns `None` after it has quarantined an older copy. If there is no usable
    /// copy, returns the lock to hold during the restore.
    pub(in crate::store) fn prepare_restore(
        &self,
        version: ChunkVersion,
        until_unix_s: u64,
    ) -> Result<Option<MutexGuard<'a, State>>, StoreError> {
        let mut state = self.chunk.lock_for_write()?;
        let replica = self.chunk.id();
        match state.phase {
            Phase::Broken if self.chunk.disk.failed() => Ok(Some(state)),
            Phase::Broken => self.chunk.unpacker().drop_record(&mut state).map(|()| Some(state)),
            Phase::Absent | Phase::Gone => {
                Err(StoreError::Busy { part: replica, why: "the copy is being created or removed" })
            }
            Phase::Present if self.chunk.disk.failed() => Ok(Some(state)),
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
        let mut state = self.chunk.lock_for_write()?;
        self.chunk.check_present(&state)?;
        if (state.version, state.changes) != snapshot {
            return Err(StoreError::Busy { part: self.chunk.id(), why: "written while it was fetched" });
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
            self.chunk.close(state);
            self.chunk.unpublish();
            self.chunk.disk.uncount_copy();
        }
    }

    /// Quarantines one of two copies of a chunk on this server, if `loses` accepts its version. The leader knows both
    /// by the same id, so no loss is reported.
    pub(in crate::store) fn quarantine_duplicate(
        &self,
        loses: impl FnOnce(ChunkVersion) -> bool,
        until_unix_s: u64,
    ) {
        if let Ok(mut state) = self.chunk.lock_for_write()
            && self.chunk.check_present(&state).is_ok()
            && loses(state.version)
        {
            self.quarantine_replaced(&mut state, until_unix_s);
        }
    }

    fn quarantine_and_report(&self, state: &mut State, until_unix_s: u64) -> Result<(), StoreError> {
        self.move_to_quarantine(state, until_unix_s)?;
        self.chunk.disk.events.record(self.chunk.id(), CopyEvent::Lost);
        Ok(())
    }

    fn move_to_quarantine(&self, state: &mut State, until_unix_s: u64) -> Result<(), StoreError> {
        let has_files = self.chunk.unpacker().unpack_or_delete(state);
        // A packed copy that cannot be unpacked for lack of space has been deleted instead, and leaves nothing to move.
        let has_files = self.chunk.handle_error(state, has_files)?;
        if has_files {
            let length = self.chunk.files().prepare_move(state);
            let length = self.chunk.handle_error(state, length)?;
            let entry = QuarantineEntry { until_unix_s, replica: self.chunk.id(), version: state.version };
            let moved = self.chunk.disk.quarantine.move_in(
                &self.chunk.disk.layout().paths(self.chunk.id()),
                entry,
                length,
            );
            let moved = moved.map_err(|error| self.move_error(error));
            self.chunk.handle_error(state, moved)?;
        }
        self.chunk.disk.create_log.erase(self.chunk.id());
        state.phase = Phase::Gone;
        self.chunk.close(state);
        self.chunk.unpublish();
        self.chunk.disk.uncount_copy();
        Ok(())
    }

    fn move_error(&self, error: MoveError) -> StoreError {
        if error.incomplete {
            self.chunk.disk_failure(error.source)
        } else {
            self.chunk.disk.classify_error(self.chunk.id(), error.source)
        }
    }

    /// Restores the copy `entry`, whose sidecar holds `header`. `insert` adds this chunk to the index; other users block
    /// until this returns.
    pub(in crate::store) fn restore(
        &self,
        entry: &QuarantineEntry,
        header: &Header,
        insert: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.chunk.lock();
        self.chunk.disk.change_log.record(self.chunk.id()).map_err(self.chunk.io())?;
        insert()?;
        let moved =
            self.chunk.disk.quarantine.move_out(&self.chunk.disk.layout().paths(self.chunk.id()), entry);
        if let Err(error) = moved {
            state.phase = Phase::Gone;
            let error = self.move_error(error);
            return self.chunk.handle_error(&mut state, Err(error));
        }
        self.chunk.disk.count_copy();
        self.chunk.disk.damaged().unmark(self.chunk.id());
        // If the copy was quarantined dirty, its unsynced data may be gone.
        self.chunk.adopt(&mut state, &ScannedCopy::new(header), true)?;
        self.chunk.report_again(&state);
        Ok(())
    }

    /// Like [`Self::restore`], for a copy from a *bundle*, in which packed copies are quarantined together. It becomes
    /// a record in a container again, with its stored checksums.
    pub(in crate::store) fn restore_bundled(
        &self,
        entry: &QuarantineEntry,
        copy: &NewCopy,
        insert: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let content = Content { version: copy.version, bytes: &copy.data, checksums: &copy.checksums };
        let mut packing = [Packing { chunk: self.chunk, state: self.chunk.lock(), content }];
        insert()?;
        let packed = pack(&self.chunk.disk, &mut packing);
        let [Packing { mut state, .. }] = packing;
        if state.phase != Phase::Present {
            state.phase = Phase::Gone;
            return packed;
        }
        self.chunk.disk.damaged().unmark(self.chunk.id());
        self.chunk.report_again(&state);
        if let Err(error) = self.chunk.disk.quarantine.bundles.remove(entry) {
            tracing::warn!(copy = %self.chunk.id(), %error, "a restored copy also stays in quarantine until it expires");
        }
        Ok(())
    }
}
