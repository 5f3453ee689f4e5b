//! Queries over all copies in a disk's quarantine, in files and in bundles. They do no I/O.

use std::collections::BTreeMap;

use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};

use super::{Quarantine, QuarantineEntry};

/// The order of a listing: by copy, version and expiry time.
pub(crate) type ListKey = (ReplicaId, ChunkVersion, u64);

impl Quarantine {
    /// Returns the total bytes and copies.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let (bytes, copies) = self.bundles.totals();
        let state = self.lock();
        (state.bytes + bytes, state.entries.len() as u64 + copies)
    }

    /// Returns the highest expiry time; 0 if the quarantine is empty.
    pub(crate) fn last_expiry(&self) -> u64 {
        let of_files = self.lock().entries.last_key_value().map(|(entry, _)| entry.until_unix_s);
        of_files.max(self.bundles.last_expiry()).unwrap_or(0)
    }

    /// Lists the copies in files of their own with their data lengths, except those being moved or deleted.
    pub(crate) fn list_files(&self) -> Vec<(QuarantineEntry, u64)> {
        let state = self.lock();
        state
            .entries
            .iter()
            .filter(|(_, quarantined)| !quarantined.claimed)
            .map(|(entry, quarantined)| (*entry, quarantined.length))
            .collect()
    }

    /// Lists the first `max` copies from `from` on, with their data lengths.
    pub(crate) fn list_from(&self, from: Option<ListKey>, max: usize) -> Vec<(QuarantineEntry, u64)> {
        let mut first = BTreeMap::new();
        // Adds a copy, and drops the highest once there are more than `max`. Returns `false` if that was the new one,
        // so that no higher copy can be among the first either.
        let mut add = |entry: QuarantineEntry, length| {
            let key = (entry.replica, entry.version, entry.until_unix_s);
            if from.is_none_or(|from| key >= from) {
                first.insert(key, (entry, length));
            }
            if first.len() <= max {
                return true;
            }
            let dropped = first.pop_last();
            dropped.is_some_and(|(dropped_key, _)| dropped_key != key)
        };
        for (entry, length) in self.list_files() {
            add(entry, length);
        }
        self.bundles.visit(from.map_or(ChunkId::from_raw(0), |(replica, ..)| replica.chunk()), add);
        first.into_values().collect()
    }

    /// Finds the copy of this version that expires last.
    pub(crate) fn find(&self, replica: ReplicaId, version: ChunkVersion) -> Option<QuarantineEntry> {
        let fits = |entry: &QuarantineEntry| entry.replica == replica && entry.version == version;
        let mut found = self.list_files().into_iter().map(|(entry, _)| entry).rfind(fits);
        // A bundle is visited from this chunk on, so only its first copy can match, and `false` moves to the next
        // bundle.
        self.bundles.visit(replica.chunk(), |entry, _| {
            if fits(&entry) {
                found = found.max(Some(entry));
            }
            false
        });
        found
    }
}
