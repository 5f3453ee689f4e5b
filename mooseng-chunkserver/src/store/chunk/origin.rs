//! Keeps an existing copy from standing for a new chunk that restored masters gave the same id.
//!
//! Versions cannot distinguish the two, because both begin at 1. The tokens of an uncommitted chunk therefore carry a
//! number, its *origin*, which the copies that they create keep in their sidecars.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mooseng_protocol::token::Token;

use super::{Chunk, Phase};
use crate::store::error::StoreError;

impl Chunk {
    /// Precedes each change under a token that has an origin. Fails if the copy has another one, and leaves it intact.
    pub(crate) fn claim(self: &Arc<Self>, token: &Token, origin: u32) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        // A copy that is being written is open, so its origin is known. Waiting would let only one write run at a time.
        if state.writes.is_any_running() && self.origin.load(Ordering::Relaxed) == origin {
            return Ok(());
        }
        self.await_writes(&mut state);
        if state.phase == Phase::Absent {
            self.origin.store(origin, Ordering::Relaxed);
        }
        // The change that follows creates a missing copy, or reports an unusable copy or an outdated token itself.
        if self.check_present(&state).is_err() || state.version > token.version {
            return Ok(());
        }
        if !state.packed {
            let opened = self.open_unused(&mut state).map(drop);
            self.handle_error(&mut state, opened)?;
            let found = self.origin.load(Ordering::Relaxed);
            // A power cut may take a new copy's header, and with it the origin. Such a copy is in doubt, so the first
            // write empties it, and it may take this origin.
            if found == origin || (found == 0 && state.in_doubt) {
                self.origin.store(origin, Ordering::Relaxed);
                return Ok(());
            }
        }
        tracing::warn!(copy = %self.id, "refused to write a new chunk into an existing copy; the writer will use another server");
        Err(StoreError::Stale { part: self.id, have: state.version, need: token.version })
    }
}
