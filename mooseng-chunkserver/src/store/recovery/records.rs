//! Lists a disk's packed copies at startup, and resolves copies that exist in two forms: as a *record* in a
//! container, and as *files* of their own (data and sidecar).
//!
//! Both exist after a crash during an unpacking or a fetch, or if a power cut has undone the deletion of the files. The
//! higher version wins. With the same version the files win, because only they can have changed.

use std::io;

use mooseng_types::{ChunkVersion, ReplicaId};

use super::scanned::ScannedCopy;
use crate::store::disk::ChunkDisk;
use crate::store::sidecar::HeaderFlags;
use crate::store::sorted::{WALK_STEP, paged};

/// Returns the version of a copy's record, if it has one.
pub(super) fn packed_version(disk: &ChunkDisk, replica: ReplicaId) -> Option<ChunkVersion> {
    if !replica.is_full_copy() {
        return None;
    }
    Some(disk.packs.get()?.get(replica.chunk())?.version)
}

/// Keeps one form of each copy in `found` that also has a record. Outdated files are moved aside and dropped from
/// `found`; an outdated record is deleted.
pub(super) fn resolve_pairs(disk: &ChunkDisk, found: &mut Vec<ScannedCopy>) -> io::Result<()> {
    let Some(packs) = disk.packs.get() else { return Ok(()) };
    let mut outdated = Vec::new();
    found.retain(|files| match packed_version(disk, files.replica) {
        Some(version) if version > files.flags.version => {
            disk.move_duplicate_aside(files.replica);
            false
        }
        Some(_) => {
            outdated.push(files.replica.chunk());
            true
        }
        None => true,
    });
    packs.delete(&outdated)
}

/// Walks over the disk's records. Call this after the scan.
pub(in crate::store) fn records(disk: &ChunkDisk) -> impl Iterator<Item = ScannedCopy> {
    let page = |after| disk.packs.get().map(|packs| packs.list_after(after, WALK_STEP)).unwrap_or_default();
    paged(page, |record| record.chunk).map(|record| ScannedCopy {
        replica: ReplicaId::full_copy(record.chunk),
        flags: HeaderFlags { version: record.version, interrupted: false, in_doubt: false },
        dirty: false,
        packed: true,
    })
}
