//! Moves copies into quarantine on the leader's command, and restores them.

use std::path::Path;
use std::sync::{Arc, MutexGuard};

use mooseng_env::disk::OpenMode;
use mooseng_types::ChunkVersion;

use super::chunk::{Chunk, Phase, State};
use super::error::StoreError;
use super::found::Found;
use super::quarantine::{Kept, NotMoved};
use super::sidecar::Header;
use crate::copy_events::CopyEvent;

impl Chunk {
    /// Quarantines the copy unless it is newer than `condemned`. The outcome is reported to the leader either way.
    pub(crate) fn quarantine(&self, condemned: ChunkVersion, until_unix_s: u64) -> Result<(), StoreError> {
        let mut state = self.lock_to_change()?;
        match self.admit_present(&state) {
            // There is nothing to keep; a broken copy stays in `damaged/`.
            Err(StoreError::NotFound { .. } | StoreError::Broken { .. } | StoreError::Busy { .. }) => {
                self.disk.events.note(self.id(), CopyEvent::Lost);
                Ok(())
            }
            Err(failed) => Err(failed),
            Ok(()) if state.version > condemned => {
                self.remind(&state);
                Ok(())
            }
            Ok(()) => self.put_away(&mut state, until_unix_s),
        }
    }

    /// Prepares to restore `version` by quarantining an older copy. If there is no usable copy, returns the lock to
    /// hold during the restore.
    pub(super) fn make_way(
        &self,
        version: ChunkVersion,
        until_unix_s: u64,
    ) -> Result<Option<MutexGuard<'_, State>>, StoreError> {
        let mut state = self.lock_to_change()?;
        let part = self.id();
        match state.phase {
            Phase::Broken => Ok(Some(state)),
            Phase::Absent | Phase::Gone => {
                Err(StoreError::Busy { part, why: "a copy is just being made or removed" })
            }
            Phase::Present if self.disk.failed() => Ok(Some(state)),
            Phase::Present if state.version >= version => {
                Err(StoreError::NotOlder { part, have: state.version })
            }
            Phase::Present => self.put_away(&mut state, until_unix_s).map(|()| None),
        }
    }

    /// Quarantines the copy after `take_place` has installed its replacement. Writes are blocked meanwhile. The copy
    /// stays if its version or change count differs from `seen`.
    pub(super) fn give_way(
        &self,
        seen: (ChunkVersion, u64),
        until_unix_s: u64,
        take_place: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.lock_to_change()?;
        self.admit_present(&state)?;
        if (state.version, state.changes) != seen {
            return Err(StoreError::Busy { part: self.id(), why: "written while it was fetched" });
        }
        take_place()?;
        if let Err(error) = self.set_aside(&mut state, until_unix_s) {
            // The replacement is in use. The next start moves this copy aside.
            tracing::warn!(%error, "a copy that was replaced does not go into quarantine");
            state.phase = Phase::Gone;
            self.close(&mut state);
            self.unpublish();
            self.disk.uncount_copy();
        }
        Ok(())
    }

    fn put_away(&self, state: &mut State, until_unix_s: u64) -> Result<(), StoreError> {
        self.set_aside(state, until_unix_s)?;
        self.disk.events.note(self.id(), CopyEvent::Lost);
        Ok(())
    }

    fn set_aside(&self, state: &mut State, until_unix_s: u64) -> Result<(), StoreError> {
        let length = self.make_ready(state);
        let length = self.conclude(state, length)?;
        let kept = Kept { until_unix_s, part: self.id(), version: state.version };
        let moved = self.disk.quarantine.take_in(&self.disk.home(self.id()), kept, length);
        let moved = moved.map_err(|error| self.not_moved(error));
        self.conclude(state, moved)?;
        self.disk.births.forget(self.id());
        state.phase = Phase::Gone;
        self.close(state);
        self.unpublish();
        self.disk.uncount_copy();
        Ok(())
    }

    /// Releases the copy because its disk is being removed, and returns its previous phase. Its files stay, closed, and
    /// clean if the disk works. Later users see the copy as gone.
    pub(super) fn let_go(&self) -> Result<Phase, StoreError> {
        let mut state = self.lock_to_change()?;
        let was = state.phase;
        if was == Phase::Present {
            if !self.disk.failed()
                && let Err(error) = self.make_clean(&mut state)
            {
                tracing::warn!(%error, "copy not made clean: it is in doubt if its disk comes back");
            }
            self.disk.events.note(self.id(), CopyEvent::Lost);
        }
        state.phase = Phase::Gone;
        self.close(&mut state);
        self.unpublish();
        Ok(was)
    }

    /// Makes the copy clean, so that it can be restored unchanged. On a full disk it stays dirty and is recovered when
    /// restored.
    pub(super) fn make_clean(&self, state: &mut State) -> Result<(), StoreError> {
        let marks = state.marks();
        let Some(copy) = state.open.as_mut().filter(|copy| copy.dirty) else { return Ok(()) };
        self.clean(copy)?;
        match self.store_clean(copy, marks) {
            Err(StoreError::NoSpace { .. }) => Ok(()),
            stored => stored,
        }
    }

    /// Makes the copy clean and durable, and returns its data length.
    fn make_ready(&self, state: &mut State) -> Result<u64, StoreError> {
        self.make_clean(state)?;
        let home = self.disk.home(self.id());
        let open = |path: &Path| self.disk.disk.open(path, OpenMode::Read).map_err(self.io());
        let (data, meta) = (open(&home.data)?, open(&home.meta)?);
        if state.untouched || self.disk.births.version(self.id()).is_some() {
            data.sync_data().and_then(|()| meta.sync_data()).map_err(|source| self.disk_fails(source))?;
            state.untouched = false;
        }
        data.len().map_err(self.io())
    }

    fn not_moved(&self, error: NotMoved) -> StoreError {
        if error.half_way {
            self.disk_fails(error.source)
        } else {
            self.disk.trouble(self.id(), error.source)
        }
    }

    /// Restores the copy `kept`, whose sidecar holds `header`. `enter` adds this chunk to the index; other users block
    /// until this returns.
    pub(super) fn come_back(
        self: &Arc<Self>,
        kept: &Kept,
        header: &Header,
        enter: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.lock();
        self.disk.changes.note(self.id()).map_err(self.io())?;
        enter()?;
        let moved = self.disk.quarantine.give_back(&self.disk.home(self.id()), kept);
        if let Err(error) = moved {
            state.phase = Phase::Gone;
            let error = self.not_moved(error);
            return self.conclude(&mut state, Err(error));
        }
        self.disk.count_copy();
        self.disk.damaged().forget(self.id());
        // If the copy was quarantined dirty, its unsynced data may be gone.
        self.take_over(&mut state, &Found::new(header), true)?;
        self.remind(&state);
        Ok(())
    }
}
