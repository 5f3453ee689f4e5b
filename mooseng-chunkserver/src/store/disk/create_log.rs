//! The create-intent log: records new copies whose file names and sidecars are not yet durable.
//!
//! If a power cut removed a new copy, the next write under the same lease would recreate it without the earlier data.
//! So the creation is logged durably before the first write is acknowledged. That costs one small overwrite, instead of
//! a sync of the sidecar and one of the directory. Startup restores each logged copy, as an empty one if nothing else
//! is left (`recovery/scan.rs`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::{Disk, DiskFile, disk::OpenMode};
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};
use parking_lot::Mutex;

/// The name of the log on disk.
const LOG_FILE: &str = "births";
/// Number of record slots. A copy needs its record until it is idle, about ten seconds, which allows 400 new copies per
/// second. Without a free slot, the files are synced instead.
const SLOTS: usize = 4096;
/// Size of a record in bytes; it never crosses a sector boundary.
const RECORD: usize = 32;
/// The offset in a record of the byte that is set, without a sync, once no power cut can remove the copy's files.
const NAMED: usize = 20;

/// The create-intent log of a disk.
#[derive(Debug)]
pub(in crate::store) struct CreateLog {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Created for the first record.
    file: Option<Arc<dyn DiskFile>>,
    /// The unused slots; the last is taken next.
    free: Vec<usize>,
    records: BTreeMap<ReplicaId, CreateRecord>,
}

#[derive(Debug)]
struct CreateRecord {
    version: ChunkVersion,
    slot: usize,
    /// The names of its files are durable.
    names_durable: bool,
    /// The record's `NAMED` byte was set when the log was loaded, so the names were durable before this process began.
    was_named: bool,
}

fn encode(replica: ReplicaId, version: ChunkVersion) -> [u8; RECORD] {
    let mut record = [0; RECORD];
    record[..8].copy_from_slice(&replica.chunk().raw().to_le_bytes());
    record[8..12].copy_from_slice(&version.raw().to_le_bytes());
    record[12] = replica.index();
    let crc = crc32c::crc32c(&record[..16]);
    record[16..20].copy_from_slice(&crc.to_le_bytes());
    record
}

/// Returns `None` for a free slot or a torn record, in which case no write was acknowledged.
fn decode(record: &[u8; RECORD]) -> Option<(ReplicaId, ChunkVersion)> {
    let (chunk, rest) = record.split_first_chunk()?;
    let (version, rest) = rest.split_first_chunk()?;
    let replica = ReplicaId::new(ChunkId::from_raw(u64::from_le_bytes(*chunk)), *rest.first()?)?;
    let version = ChunkVersion::from_raw(u32::from_le_bytes(*version));
    // Encoding the record again checks its CRC and its padding. The `NAMED` byte is outside the CRC, and is 0 or 1.
    let mut expected = encode(replica, version);
    expected[NAMED] = record[NAMED] & 1;
    (expected == *record).then_some((replica, version))
}

impl CreateLog {
    /// Creates the log in `directory`, without reading it yet. A release that does not know the log empties that
    /// directory at startup, and so leaves no outdated log behind.
    pub(in crate::store) fn new(disk: Arc<dyn Disk>, directory: PathBuf) -> Self {
        Self { disk, directory, state: Mutex::default() }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(LOG_FILE)
    }

    /// Whether `path` is the log file.
    pub(in crate::store) fn is_log_file(&self, path: &Path) -> bool {
        path == self.path()
    }

    /// Loads the log left by an earlier process and returns the copies in it.
    pub(in crate::store) fn resume(&self) -> io::Result<Vec<ReplicaId>> {
        let state = &mut *self.state.lock();
        *state = State::default();
        let file = match self.disk.open(&self.path(), OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            opened => opened?,
        };
        let mut bytes = vec![0; SLOTS * RECORD];
        if file.len()? < bytes.len() as u64 {
            // A crash or power cut interrupted the file's creation.
            return Ok(Vec::new());
        }
        file.read_exact_at(&mut bytes, 0)?;
        let (slots, _) = bytes.as_chunks();
        for (slot, record) in slots.iter().enumerate().rev() {
            match decode(record) {
                // Of two records for one copy, the older is obsolete; its erasure was not yet durable.
                Some((replica, version))
                    if state.records.get(&replica).is_none_or(|record| record.version < version) =>
                {
                    let entry =
                        CreateRecord { version, slot, names_durable: true, was_named: record[NAMED] != 0 };
                    if let Some(older) = state.records.insert(replica, entry) {
                        state.free.push(older.slot);
                    }
                }
                _ => state.free.push(slot),
            }
        }
        if !state.records.is_empty() {
            // A killed process may have left an unsynced record, and later code relies on it.
            file.sync_data()?;
        }
        state.file = Some(file);
        Ok(state.records.keys().copied().collect())
    }

    /// Durably records that a copy was created under the lease of `version`. Returns `false` if there is no space.
    pub(in crate::store) fn record(&self, replica: ReplicaId, version: ChunkVersion) -> io::Result<bool> {
        let (file, slot) = {
            let mut state = self.state.lock();
            if state.file.is_none() {
                state.file = self.create_file()?;
                state.free = (0..SLOTS).rev().collect();
            }
            let Some(file) = state.file.clone() else { return Ok(false) };
            let Some(slot) = state.free.pop() else { return Ok(false) };
            let older = state
                .records
                .insert(replica, CreateRecord { version, slot, names_durable: false, was_named: false });
            state.free.extend(older.map(|older| older.slot));
            (file, slot)
        };
        // Write without the lock so that the disk can handle several records at once.
        let written = file.write_all_at(&encode(replica, version), (slot * RECORD) as u64);
        if written.is_err() {
            self.erase(replica);
            return Ok(false);
        }
        file.sync_data()?;
        Ok(true)
    }

    /// Creates the file filled with zeros, so that records are overwrites and need no file system metadata updates.
    /// Returns `None` if the disk is full.
    fn create_file(&self) -> io::Result<Option<Arc<dyn DiskFile>>> {
        match self.disk.remove(&self.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let Ok(file) = self.disk.open(&self.path(), OpenMode::CreateNew) else { return Ok(None) };
        if file.write_all_at(&[0; SLOTS * RECORD], 0).is_err() {
            self.disk.remove(&self.path())?;
            return Ok(None);
        }
        file.sync_data()?;
        self.disk.sync_dir(&self.directory)?;
        Ok(Some(file))
    }

    /// Returns the lease version under which a logged copy was created.
    pub(in crate::store) fn version(&self, replica: ReplicaId) -> Option<ChunkVersion> {
        self.state.lock().records.get(&replica).map(|entry| entry.version)
    }

    /// Whether a power cut could lose the copy's file names.
    pub(in crate::store) fn has_unsynced_names(&self, replica: ReplicaId) -> bool {
        self.state.lock().records.get(&replica).is_some_and(|entry| !entry.names_durable)
    }

    /// Records that the copy's file names are durable.
    pub(in crate::store) fn mark_names_durable(&self, replica: ReplicaId) {
        let state = &mut *self.state.lock();
        if let Some(entry) = state.records.get_mut(&replica)
            && let Some(file) = &state.file
        {
            entry.names_durable = true;
            // The byte is not synced, so startup cannot rely on finding it, and a failed write is ignored too.
            drop(file.write_all_at(&[1], (entry.slot * RECORD + NAMED) as u64));
        }
    }

    /// Whether a copy's file names were durable before this process started.
    pub(in crate::store) fn was_named(&self, replica: ReplicaId) -> bool {
        self.state.lock().records.get(&replica).is_some_and(|entry| entry.was_named)
    }

    /// Erases a copy's record once its files are durable or deleted. The erasure is not synced: at worst a stale record
    /// brings back the name of a deleted copy, as an unsynced deletion does.
    pub(in crate::store) fn erase(&self, replica: ReplicaId) {
        let mut state = self.state.lock();
        let Some(entry) = state.records.remove(&replica) else { return };
        if let Some(file) = &state.file {
            drop(file.write_all_at(&[0; RECORD], (entry.slot * RECORD) as u64));
        }
        state.free.push(entry.slot);
    }

    /// Closes the file when the disk is removed.
    pub(in crate::store) fn close(&self) {
        *self.state.lock() = State::default();
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::MemoryDisk;

    use super::*;

    fn replica(chunk: u64, index: u8) -> ReplicaId {
        ReplicaId::new(ChunkId::from_raw(chunk), index).unwrap()
    }

    fn version(raw: u32) -> ChunkVersion {
        ChunkVersion::from_raw(raw)
    }

    fn log(disk: &MemoryDisk) -> CreateLog {
        disk.create_dir_all(Path::new("/incoming")).unwrap();
        CreateLog::new(Arc::new(disk.clone()), "/incoming".into())
    }

    #[test]
    fn record_format_is_stable() {
        let record = encode(replica(0x0102, 7), version(3));
        assert_eq!(record[..16], [2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!(record[16..20], crc32c::crc32c(&record[..16]).to_le_bytes());
        assert_eq!(record[20..], [0; 12]);
        assert_eq!(decode(&record), Some((replica(0x0102, 7), version(3))));
        assert_eq!(decode(&[0; RECORD]), None);
        assert_eq!(512 % RECORD, 0);
    }

    #[test]
    fn records_survive_power_cut_until_erased() {
        let disk = MemoryDisk::new(1 << 20);
        let first = log(&disk);
        assert_eq!(first.resume().unwrap(), []);
        for at in 1..4 {
            assert!(first.record(replica(at, 0), version(1)).unwrap());
        }
        first.erase(replica(1, 0));
        assert!(first.record(replica(2, 5), version(9)).unwrap());
        disk.power_cut(|| false);
        let next = log(&disk);
        assert_eq!(next.resume().unwrap(), [replica(2, 0), replica(2, 5), replica(3, 0)]);
        assert_eq!((next.version(replica(2, 5)), next.version(replica(1, 0))), (Some(version(9)), None));
        assert!(next.record(replica(4, 0), version(1)).unwrap());
        assert_eq!(log(&disk).resume().unwrap().len(), 4);
    }

    #[test]
    fn record_returns_false_on_full_log_or_disk() {
        let disk = MemoryDisk::new(1 << 20);
        let log = log(&disk);
        disk.set_capacity(RECORD as u64);
        assert!(!log.record(replica(1, 0), version(1)).unwrap());
        disk.set_capacity(1 << 20);
        for at in 0..SLOTS as u64 {
            assert!(log.record(replica(at, 0), version(1)).unwrap());
        }
        assert!(!log.record(replica(1 << 20, 0), version(1)).unwrap());
        log.erase(replica(7, 0));
        assert!(log.record(replica(1 << 20, 0), version(1)).unwrap());
    }
}
