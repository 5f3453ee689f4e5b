//! Frees the pages of deleted records in place. This is the last resort of a disk that has no space for compaction.

use std::io;
use std::ops::Range;

use super::Packs;
use super::format::{ENTRY_SIZE, Entry};
use super::recover::scan;
use super::table::Container;

/// Holes begin and end at multiples of this, so that no block with a live record is written.
const PAGE: u64 = 4096;
/// The most bytes of one call. A file system without holes writes zeros from a buffer instead.
const PUNCH_BYTES_MAX: u64 = 1 << 20;

impl Packs {
    /// Punches holes into the container with the most new waste that has no reader. Returns whether there was one.
    pub(super) fn punch_deleted(&self) -> io::Result<bool> {
        let mut writer = self.writer()?;
        self.save_deletions(&mut writer)?;
        let table = self.table.lock();
        let new_waste = |container: &&Container| container.waste().saturating_sub(container.punched_waste);
        // A current reader may still hold a deleted record, whereas a later one cannot get any. The active container
        // has one user that is no reader: the writer.
        let is_unread = |container: &&Container| {
            table.users(container.name.number) == usize::from(writer.is_active(container.name.number))
        };
        let candidates =
            table.containers().filter(|container| new_waste(container) >= PAGE).filter(is_unread);
        let Some(chosen) = candidates.max_by_key(new_waste) else { return Ok(false) };
        let name = chosen.name;
        let length = chosen.length;
        let deleted = chosen.deleted.clone();
        drop(table);
        let file = self.file(name);
        // The container is marked in advance, so that a failure below is not retried before its next deletion. Only a
        // failure to open a file that exists is retried.
        let is_retried = file.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        if !is_retried {
            self.table.lock().mark_punched(name.number);
        }
        drop(writer);

        let file = match file {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            other => other?,
        };
        let (mut entries, _) = match scan(&*file, name, length) {
            Ok(scanned) => scanned,
            Err(error) => {
                tracing::error!(%error, path = %self.path(name).display(), "failed to read a container");
                return Ok(true);
            }
        };
        // A torn record may reach beyond the file, or into the index that startup has appended.
        let index_start = length.saturating_sub((entries.len() as u64 + 1) * ENTRY_SIZE as u64);
        entries.retain(|entry| deleted.contains(entry.slot));
        for hole in holes(&entries, index_start) {
            for start in hole.clone().step_by(PUNCH_BYTES_MAX as usize) {
                file.punch_hole(start, (hole.end - start).min(PUNCH_BYTES_MAX) as usize)?;
            }
        }
        Ok(true)
    }
}

/// Returns the whole pages within the runs of adjacent records, up to `limit`. A *receipt*, which proves that the
/// records before it are complete, lies between two such runs, and so stays.
fn holes(entries: &[Entry], limit: u64) -> impl Iterator<Item = Range<u64>> {
    let runs = entries.chunk_by(|one, next| one.end() == u64::from(next.offset));
    runs.filter_map(move |run| {
        let start = u64::from(run.first()?.offset).next_multiple_of(PAGE);
        let end = run.last()?.end().min(limit) / PAGE * PAGE;
        Some(start..end)
    })
}
