//! Lists the quarantined copies of all disks, and restores one on an administrator's request.

use std::sync::Arc;

use mooseng_types::{ChunkVersion, ReplicaId};

use super::Store;
use super::chunk::{Chunk, Phase};
use super::disk::ChunkDisk;
use super::error::StoreError;
use super::pack::NewCopy;
use super::quarantine::{ListKey, QuarantineEntry};
use super::sidecar::Header;

/// What the quarantine has of a copy.
enum QuarantinedCopy {
    Files(Header),
    Bundled(NewCopy),
}

impl Store {
    /// Lists each disk's first `max` quarantined copies from `from` on, with their data length and disk.
    pub(crate) fn in_quarantine(
        &self,
        from: Option<ListKey>,
        max: usize,
    ) -> Vec<(QuarantineEntry, u64, &ChunkDisk)> {
        let disks = self.disks.iter().filter(|disk| !disk.failed());
        disks
            .flat_map(|disk| {
                let copies = disk.quarantine().list_from(from, max);
                copies.into_iter().map(|(entry, length)| (entry, length, &**disk))
            })
            .collect()
    }

    /// Finds the quarantined copy to restore, and the index of its disk in [`Store::disks`].
    pub(crate) fn find_quarantined(
        &self,
        replica: ReplicaId,
        version: ChunkVersion,
    ) -> Result<(usize, QuarantineEntry), StoreError> {
        let disks = self.disks.iter().enumerate().filter(|(_, disk)| !disk.failed());
        let entry =
            disks.filter_map(|(index, disk)| Some((index, disk.quarantine().find(replica, version)?)));
        entry
            .max_by_key(|(_, entry)| entry.until_unix_s)
            .ok_or(StoreError::NotKept { part: replica, version })
    }

    /// Restores a copy from quarantine, replacing an older one if present.
    pub(crate) fn restore(&self, replica: ReplicaId, version: ChunkVersion) -> Result<(), StoreError> {
        let (index, entry) = self.find_quarantined(replica, version)?;
        let disk = self.disks.get(index).ok_or(StoreError::NotKept { part: replica, version })?;
        let kept = read_kept(disk, &entry)?;
        let before = self.find(replica);
        // An older usable copy is quarantined first. For an unusable one, `guard` holds its lock until the restore
        // ends.
        let guard = before
            .as_ref()
            .map(|chunk| chunk.quarantine_handler().prepare_restore(version, entry.until_unix_s));
        let guard = guard.transpose()?.flatten();
        let chunk = Arc::new(Chunk::absent(replica, Arc::clone(disk), Arc::clone(&self.open_copies)));
        let insert = || self.insert(&chunk, before.as_ref());
        let restored = match &kept {
            QuarantinedCopy::Files(header) => chunk.quarantine_handler().restore(&entry, header, insert),
            QuarantinedCopy::Bundled(copy) => {
                chunk.quarantine_handler().restore_bundled(&entry, copy, insert)
            }
        };
        match (restored, guard, &before) {
            // The restored copy has replaced an unusable one.
            (Ok(()), Some(mut gone), Some(before)) => {
                gone.phase = Phase::Gone;
                before.disk().damaged().unmark(replica);
                Ok(())
            }
            // The restore has failed, so the unusable copy gets its place in the index back.
            (Err(error), Some(_), Some(before)) => {
                self.insert(before, Some(&chunk))?;
                Err(error)
            }
            (restored, ..) => {
                self.remove_if_gone(&chunk);
                restored
            }
        }
    }
}

fn read_kept(disk: &ChunkDisk, entry: &QuarantineEntry) -> Result<QuarantinedCopy, StoreError> {
    let broken = |why| StoreError::Broken { part: entry.replica, why };
    let failed = |source| disk.classify_error(entry.replica, source);
    match disk.quarantine.bundles.read(entry) {
        Ok(Some(copy)) => Ok(QuarantinedCopy::Bundled(copy)),
        Ok(None) => {
            disk.quarantined_header(entry).map_err(failed)?.map(QuarantinedCopy::Files).map_err(broken)
        }
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(broken(error.to_string())),
        Err(error) => Err(failed(error)),
    }
}
