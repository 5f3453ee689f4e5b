//! Reconciles a chunk: the copy that the masters chose among possibly differing ones becomes authoritative.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::ChunkVersion;

use super::{Chunk, State};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;
use crate::store::sidecar::HeaderFlags;

impl Chunk {
    /// Adopts a version that the masters gave only to this copy, fencing all earlier writers and accepting any lost
    /// data. Reports the copy to the leader, also if it is already as new.
    pub(crate) fn reconcile(
        self: &Arc<Self>,
        now: Duration,
        version: ChunkVersion,
    ) -> Result<(), StoreError> {
        let mut state = self.lock_for_write()?;
        let done = self.reconcile_locked(&mut state, now, version);
        self.handle_error(&mut state, done)
    }

    fn reconcile_locked(
        self: &Arc<Self>,
        state: &mut State,
        now: Duration,
        version: ChunkVersion,
    ) -> Result<(), StoreError> {
        self.check_present(state)?;
        if state.version >= version {
            self.report_again(state);
            return Ok(());
        }
        self.opened(state, now)?;
        self.begin_change(state);
        let flags = HeaderFlags { version, interrupted: false, in_doubt: false };
        let Some(copy) = state.open.as_mut() else { return Err(StoreError::NotFound { part: self.id() }) };
        // Make the copy clean before reporting: a crash would leave a dirty copy in doubt, and the others may be stale
        // by then.
        self.sync_data_file(copy)?;
        self.store_clean(copy, flags)?;
        state.in_doubt = false;
        self.set_version(state, version);
        self.disk.events.record(self.id(), CopyEvent::Present { version, in_doubt: false, verified: false });
        Ok(())
    }
}
