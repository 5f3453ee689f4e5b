//! Moves a copy from a draining or fuller disk to another disk of the same server. The copy is fetched again from any
//! server that has it, and the old one is quarantined.

use std::sync::Arc;

use mooseng_types::ChunkVersion;

use super::Store;
use super::chunk::staging::StagedCopy;
use super::chunk::{Chunk, State};
use super::error::StoreError;
use crate::placement;

/// A copy that is leaving its disk, with its state at the start of the move.
#[derive(Debug)]
pub(crate) struct Relocation {
    pub(super) chunk: Arc<Chunk>,
    version: ChunkVersion,
    /// The copy's change counter, which reveals a write during the move.
    changes: u64,
    /// When the quarantine of the old copy ends.
    pub(super) until_unix_s: u64,
}

impl Relocation {
    /// Starts moving this version of a copy, to be quarantined until `until_unix_s`. Fails instead of waiting if the
    /// copy is in use, because its disk may hang.
    pub(crate) fn new(
        chunk: &Arc<Chunk>,
        version: ChunkVersion,
        until_unix_s: u64,
    ) -> Result<Self, StoreError> {
        let busy = StoreError::Busy { part: chunk.id(), why: "the copy to relocate is in use" };
        let changes = chunk.try_lock().ok_or(busy)?.changes;
        Ok(Self { chunk: Arc::clone(chunk), version, changes, until_unix_s })
    }

    /// Whether the copy, which has this state, is usable and as it was at the start of the move.
    pub(super) fn is_unchanged(&self, state: &State) -> bool {
        self.chunk.check_present(state).is_ok()
            && (state.version, state.changes) == (self.version, self.changes)
    }
}

impl Store {
    /// Chooses another disk for a leaving copy. The new copy is not in the index until [`Self::relocate`].
    pub(crate) fn place_on_other_disk(&self, chunk: &Chunk) -> Result<Arc<Chunk>, StoreError> {
        let replica = chunk.id();
        let place = placement::choose_target(self.disk_index(chunk), &self.spaces());
        let disk =
            place.and_then(|place| self.disks.get(place)).ok_or(StoreError::NoSpace { part: replica })?;
        Ok(Arc::new(Chunk::absent(replica, Arc::clone(disk), Arc::clone(&self.open_copies))))
    }

    /// Replaces a leaving copy with `incoming`, received at `new`, unless it was written meanwhile. A crash in between
    /// leaves both; the next start uses one and moves the other aside.
    pub(crate) fn relocate(
        &self,
        old: Relocation,
        new: &Arc<Chunk>,
        incoming: StagedCopy,
        new_version: ChunkVersion,
    ) -> Result<(), StoreError> {
        let Relocation { chunk, version, changes, until_unix_s } = old;
        chunk.quarantine_handler().replace_with((version, changes), until_unix_s, || {
            incoming.publish(new_version, false)?;
            self.insert(new, Some(&chunk))?;
            // An earlier report found the old copy in the index and showed it as still leaving.
            new.report();
            Ok(())
        })
    }
}
