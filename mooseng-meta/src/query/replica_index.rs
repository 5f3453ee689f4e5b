//! Queries for the copies and shards that a chunkserver should have.

use mooseng_types::{ChunkId, FormatVersion, ReplicaId, ServerId};

use crate::key;
use crate::tables::ChunkTable;

impl ChunkTable<'_> {
    /// Returns the chunk at which building the server-to-chunk index resumes, or `None` if the index is complete or the
    /// format version lacks it.
    #[must_use]
    pub fn next_to_index(self) -> Option<ChunkId> {
        if self.tables.format_version < FormatVersion::IDENTITY { None } else { self.tables.indexed_to() }
    }

    /// Whether the server-to-chunk index is complete.
    #[must_use]
    pub fn is_indexed(self) -> bool {
        self.tables.indexed_to().is_none()
    }

    /// Returns up to `limit` copies and shards that a server should have, in ascending order after `after`. Returns
    /// `None` until the index is complete (`is_indexed`).
    #[must_use]
    pub fn replicas_on(
        self,
        server: ServerId,
        after: Option<ReplicaId>,
        limit: usize,
    ) -> Option<Vec<ReplicaId>> {
        if !self.is_indexed() {
            return None;
        }
        // Appending a zero byte gives the next possible key.
        let from =
            after.map_or(Vec::new(), |replica| [&key::server_replica(server, replica)[..], &[0]].concat());
        Some(self.tables.rows.collect(&key::replicas_on(server), &from, limit, |key, _| {
            match key::parse_replica(key) {
                Some((_, replica)) => replica,
                None => crate::damage::stop(key, None, "invalid key"),
            }
        }))
    }
}
