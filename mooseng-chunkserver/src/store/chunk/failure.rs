//! Handles the errors of a copy: moves it aside if it is damaged, or takes its disk out of service.

use std::sync::Arc;

use super::{Chunk, Phase, State};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;

impl Chunk {
    /// Handles an error: moves a broken copy aside, or takes a failing disk out of service.
    pub(in crate::store) fn handle_error<T>(
        &self,
        state: &mut State,
        result: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match &result {
            Err(StoreError::Broken { why, .. }) if state.phase == Phase::Present => {
                // With the whole disk gone, every copy looks broken.
                if let Err(source) = self.disk.check_mounted() {
                    self.disk.fail(&source);
                    return Err(self.disk_failure(source));
                }
                // Stores the checksums of a dirty copy, without which its intact blocks could not be salvaged.
                let prepared =
                    self.files().make_clean(state).and_then(|()| self.unpacker().unpack_damaged(state));
                if let Err(StoreError::Disk { source, .. }) = prepared {
                    self.disk.fail(&source);
                    return Err(self.disk_failure(source));
                }
                state.phase = Phase::Broken;
                self.close(state);
                self.unpublish();
                self.disk.uncount_copy();
                if state.packed {
                    self.disk.damaged_copies.add(1);
                    self.disk.events.record(self.id, CopyEvent::Lost);
                    tracing::error!(copy = %self.id, why, disk = %self.disk.root().display(), "copy is damaged and reported lost; it stays in its container for lack of space");
                } else {
                    self.disk.move_aside(self.id, why);
                }
            }
            Err(StoreError::Disk { source, .. }) => self.disk.fail(source),
            _ => {}
        }
        result
    }

    /// Handles an error from a read made without the lock. The caller must have released its permit.
    pub(crate) fn read_failed(self: &Arc<Self>, source: std::io::Error) -> StoreError {
        self.handle_error_unlocked(self.disk.classify_error(self.id, source))
    }

    pub(in crate::store) fn handle_error_unlocked(self: &Arc<Self>, error: StoreError) -> StoreError {
        let mut state = match self.lock_for_write() {
            Ok(state) => state,
            // This call leaves the error unhandled. The next read meets it again.
            Err(busy) => return busy,
        };
        match self.handle_error::<()>(&mut state, Err(error)) {
            Err(error) => error,
            // This does not happen: `handle_error` never turns an error into a success.
            Ok(()) => StoreError::NotFound { part: self.id },
        }
    }

    pub(in crate::store) fn io(&self) -> impl Fn(std::io::Error) -> StoreError + '_ {
        |source| self.disk.classify_error(self.id, source)
    }

    /// Builds an error that fails the disk, whatever its kind. A failed sync does, because the on-disk state is then
    /// unknown.
    pub(in crate::store) fn disk_failure(&self, source: std::io::Error) -> StoreError {
        self.disk.failure(self.id, source)
    }
}
