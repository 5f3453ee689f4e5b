//! The create-intent log: records new copies whose file names and sidecars are not yet durable.
//!
//! If a power cut removed a new copy, the next write under the same lease would recreate it without the earlier data.
//! So the creation is logged durably before the first write is acknowledged. That costs one small overwrite, instead of
//! a sync of the sidecar and one of the directory. Startup restores each logged copy, as an empty one if nothing else
//! is left (`found.rs`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mooseng_env::{Disk, DiskFile, disk::OpenMode};
use mooseng_types::{ChunkId, ChunkVersion, Part};

/// Number of record slots. A copy needs its record until it is idle, about ten seconds, which allows 400 new copies per
/// second. Without a free slot, the files are synced instead.
const NOTES: usize = 4096;
/// Size of a record in bytes; it never crosses a sector boundary.
const NOTE: usize = 32;

/// The create-intent log of a disk.
#[derive(Debug)]
pub(super) struct Births {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Created for the first record.
    file: Option<Arc<dyn DiskFile>>,
    free: Vec<usize>,
    births: BTreeMap<Part, Birth>,
}

#[derive(Debug)]
struct Birth {
    version: ChunkVersion,
    place: usize,
    /// The names of its files are durable.
    named: bool,
}

fn encode(part: Part, version: ChunkVersion) -> [u8; NOTE] {
    let mut note = [0; NOTE];
    note[..8].copy_from_slice(&part.chunk().raw().to_le_bytes());
    note[8..12].copy_from_slice(&version.raw().to_le_bytes());
    note[12] = part.index();
    let crc = crc32c::crc32c(&note[..16]);
    note[16..20].copy_from_slice(&crc.to_le_bytes());
    note
}

/// Returns `None` for a free slot or a torn record, in which case no write was acknowledged.
fn decode(note: &[u8; NOTE]) -> Option<(Part, ChunkVersion)> {
    let (chunk, rest) = note.split_first_chunk()?;
    let (version, rest) = rest.split_first_chunk()?;
    let part = Part::new(ChunkId::from_raw(u64::from_le_bytes(*chunk)), *rest.first()?)?;
    let version = ChunkVersion::from_raw(u32::from_le_bytes(*version));
    (encode(part, version) == *note).then_some((part, version))
}

impl Births {
    /// Creates the log in `directory`, which an earlier release empties at startup. Nothing is read yet.
    pub(super) fn new(disk: Arc<dyn Disk>, directory: PathBuf) -> Self {
        Self { disk, directory, state: Mutex::default() }
    }

    fn path(&self) -> PathBuf {
        self.directory.join("births")
    }

    /// Whether `path` is the log file.
    pub(super) fn are_in(&self, path: &Path) -> bool {
        path == self.path()
    }

    /// Loads the log left by an earlier process and returns the copies in it.
    pub(super) fn resume(&self) -> io::Result<Vec<Part>> {
        let state = &mut *self.lock();
        *state = State::default();
        let file = match self.disk.open(&self.path(), OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            opened => opened?,
        };
        let mut bytes = vec![0; NOTES * NOTE];
        if file.len()? < bytes.len() as u64 {
            // A crash or power cut interrupted the file's creation.
            return Ok(Vec::new());
        }
        file.read_exact_at(&mut bytes, 0)?;
        let (notes, _) = bytes.as_chunks();
        for (place, note) in notes.iter().enumerate().rev() {
            match decode(note) {
                // Of two records for one copy, the older is obsolete; its erasure was not yet durable.
                Some((part, version)) if state.births.get(&part).is_none_or(|it| it.version < version) => {
                    let birth = Birth { version, place, named: true };
                    state.free.extend(state.births.insert(part, birth).map(|older| older.place));
                }
                _ => state.free.push(place),
            }
        }
        if !state.births.is_empty() {
            // A killed process may have left an unsynced record, and later code relies on it.
            file.sync_data()?;
        }
        state.file = Some(file);
        Ok(state.births.keys().copied().collect())
    }

    /// Durably records that a copy was created under the lease of `version`. Returns `false` if there is no space.
    pub(super) fn note(&self, part: Part, version: ChunkVersion) -> io::Result<bool> {
        let (file, place) = {
            let mut state = self.lock();
            if state.file.is_none() {
                state.file = self.make()?;
                state.free = (0..NOTES).rev().collect();
            }
            let Some(file) = state.file.clone() else { return Ok(false) };
            let Some(place) = state.free.pop() else { return Ok(false) };
            let older = state.births.insert(part, Birth { version, place, named: false });
            state.free.extend(older.map(|older| older.place));
            (file, place)
        };
        // Write without the lock so that the disk can handle several records at once.
        let noted = file.write_all_at(&encode(part, version), (place * NOTE) as u64);
        if noted.is_err() {
            self.forget(part);
            return Ok(false);
        }
        file.sync_data()?;
        Ok(true)
    }

    /// Creates the file filled with zeros, so that records are overwrites and need no file system metadata updates.
    /// Returns `None` if the disk is full.
    fn make(&self) -> io::Result<Option<Arc<dyn DiskFile>>> {
        match self.disk.remove(&self.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let Ok(file) = self.disk.open(&self.path(), OpenMode::CreateNew) else { return Ok(None) };
        if file.write_all_at(&[0; NOTES * NOTE], 0).is_err() {
            self.disk.remove(&self.path())?;
            return Ok(None);
        }
        file.sync_data()?;
        self.disk.sync_dir(&self.directory)?;
        Ok(Some(file))
    }

    /// Returns the lease version under which a logged copy was created.
    pub(super) fn version(&self, part: Part) -> Option<ChunkVersion> {
        self.lock().births.get(&part).map(|birth| birth.version)
    }

    /// Whether a power cut could lose the copy's file names.
    pub(super) fn is_unnamed(&self, part: Part) -> bool {
        self.lock().births.get(&part).is_some_and(|birth| !birth.named)
    }

    /// Records that the copy's file names are durable.
    pub(super) fn named(&self, part: Part) {
        self.lock().births.get_mut(&part).into_iter().for_each(|birth| birth.named = true);
    }

    /// Erases a copy's record once its files are durable or deleted. The erasure is not synced: at worst a stale record
    /// brings back the name of a deleted copy, as an unsynced deletion does.
    pub(super) fn forget(&self, part: Part) {
        let mut state = self.lock();
        let Some(birth) = state.births.remove(&part) else { return };
        if let Some(file) = &state.file {
            drop(file.write_all_at(&[0; NOTE], (birth.place * NOTE) as u64));
        }
        state.free.push(birth.place);
    }

    /// Closes the file when the disk is removed.
    pub(super) fn close(&self) {
        *self.lock() = State::default();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::MemoryDisk;

    use super::*;

    fn part(chunk: u64, index: u8) -> Part {
        Part::new(ChunkId::from_raw(chunk), index).unwrap()
    }

    fn version(raw: u32) -> ChunkVersion {
        ChunkVersion::from_raw(raw)
    }

    fn births(disk: &MemoryDisk) -> Births {
        disk.create_dir_all(Path::new("/incoming")).unwrap();
        Births::new(Arc::new(disk.clone()), "/incoming".into())
    }

    #[test]
    fn record_format_is_stable() {
        let note = encode(part(0x0102, 7), version(3));
        assert_eq!(note[..16], [2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(note[16..20], crc32c::crc32c(&note[..16]).to_le_bytes());
        assert_eq!(note[20..], [0; 12]);
        assert_eq!(decode(&note), Some((part(0x0102, 7), version(3))));
        assert_eq!(decode(&[0; NOTE]), None);
        assert_eq!(512 % NOTE, 0);
    }

    #[test]
    fn records_survive_power_cut_until_erased() {
        let disk = MemoryDisk::new(1 << 20);
        let first = births(&disk);
        assert_eq!(first.resume().unwrap(), []);
        for at in 1..4 {
            assert!(first.note(part(at, 0), version(1)).unwrap());
        }
        first.forget(part(1, 0));
        assert!(first.note(part(2, 5), version(9)).unwrap());
        disk.power_cut(|| false);
        let next = births(&disk);
        assert_eq!(next.resume().unwrap(), [part(2, 0), part(2, 5), part(3, 0)]);
        assert_eq!((next.version(part(2, 5)), next.version(part(1, 0))), (Some(version(9)), None));
        assert!(next.note(part(4, 0), version(1)).unwrap());
        assert_eq!(births(&disk).resume().unwrap().len(), 4);
    }

    #[test]
    fn record_returns_false_on_full_log_or_disk() {
        let disk = MemoryDisk::new(1 << 20);
        let births = births(&disk);
        disk.set_capacity(NOTE as u64);
        assert!(!births.note(part(1, 0), version(1)).unwrap());
        disk.set_capacity(1 << 20);
        for at in 0..NOTES as u64 {
            assert!(births.note(part(at, 0), version(1)).unwrap());
        }
        assert!(!births.note(part(1 << 20, 0), version(1)).unwrap());
        births.forget(part(7, 0));
        assert!(births.note(part(1 << 20, 0), version(1)).unwrap());
    }
}
