//! Queries for the copies and shards that a chunkserver should have.

use mooseng_types::{ChunkId, Level, Part, ServerId};

use crate::key;
use crate::state::MetaState;

impl MetaState {
    /// Returns the chunk at which building the server-to-chunk index resumes, or `None` if the index is complete or the
    /// format level lacks it.
    #[must_use]
    pub fn next_to_index(&self) -> Option<ChunkId> {
        if self.level() < Level::IDENTITY { None } else { self.tables.indexed_to() }
    }

    /// Whether the server-to-chunk index is complete.
    #[must_use]
    pub fn is_indexed(&self) -> bool {
        self.tables.indexed_to().is_none()
    }

    /// Returns up to `limit` copies and shards that a server should have, in ascending order after `after`. Returns
    /// `None` until the index is [complete](MetaState::is_indexed).
    #[must_use]
    pub fn held_by(&self, server: ServerId, after: Option<Part>, limit: usize) -> Option<Vec<Part>> {
        if !self.is_indexed() {
            return None;
        }
        // Appending a zero byte gives the next possible key.
        let from = after.map_or(Vec::new(), |part| [&key::held(server, part)[..], &[0]].concat());
        Some(self.tables.rows.collect(&key::held_by(server), &from, limit, |key, _| {
            match key::held_at(key) {
                Some((_, part)) => part,
                None => panic!("metadata row {} is damaged", key.escape_ascii()),
            }
        }))
    }
}
