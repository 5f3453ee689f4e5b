//! Logs which copies may have changed since a disk's catalogue was written. A change is logged durably before a sidecar
//! is created or modified, so the catalogue stays valid for all other copies after any crash.
//!
//! The log records *ranges* of chunk ids. Ids are assigned sequentially, so many new chunks need few records, and
//! changes to old chunks log each range once.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mooseng_env::{Disk, DiskFile, disk::OpenMode};
use mooseng_types::ReplicaId;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The name of the catalogue on disk.
const CATALOGUE_FILE: &str = "catalogue";
/// The name of a change log on disk, before its generation.
const LOG_PREFIX: &str = "changes";
/// Log2 of the number of chunks in a range.
const RANGE_BITS: u32 = 12;
/// The number of a range (u64), a CRC-32C of that (u32), and zeros.
const RECORD: usize = 16;

/// The change logs of a disk.
#[derive(Debug)]
pub(in crate::store) struct ChangeLog {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// One log per catalogue that startup may find: two during a rewrite, none without a catalogue.
    logs: RwLock<Vec<Log>>,
    /// Serializes appends.
    appending: Mutex<()>,
}

/// What has changed since one catalogue.
#[derive(Debug)]
struct Log {
    /// The catalogue's generation.
    generation: u64,
    file: Arc<dyn DiskFile>,
    ranges: BTreeSet<u64>,
}

fn range(replica: ReplicaId) -> u64 {
    replica.chunk().raw() >> RANGE_BITS
}

fn encode(range: u64) -> [u8; RECORD] {
    let mut record = [0; RECORD];
    record[..8].copy_from_slice(&range.to_le_bytes());
    let crc = crc32c::crc32c(&record[..8]);
    record[8..12].copy_from_slice(&crc.to_le_bytes());
    record
}

/// Returns `None` if a record is damaged.
fn decode(bytes: &[u8]) -> Option<BTreeSet<u64>> {
    let (records, []) = bytes.as_chunks::<RECORD>() else { return None };
    let range = |record: &[u8; RECORD]| {
        let (range, _) = record.split_first_chunk()?;
        let range = u64::from_le_bytes(*range);
        (encode(range) == *record).then_some(range)
    };
    records.iter().map(range).collect()
}

impl ChangeLog {
    /// Creates the state for logs in `directory`, which startup empties. Nothing is logged until a catalogue exists.
    pub(in crate::store) fn new(disk: Arc<dyn Disk>, directory: PathBuf) -> Self {
        Self { disk, directory, logs: RwLock::default(), appending: Mutex::default() }
    }

    /// Returns the path of the catalogue.
    pub(in crate::store) fn catalogue(&self) -> PathBuf {
        self.directory.join(CATALOGUE_FILE)
    }

    /// Returns the path of a generation's change log.
    pub(in crate::store) fn path(&self, generation: u64) -> PathBuf {
        self.directory.join(format!("{LOG_PREFIX}.{generation}"))
    }

    /// Resumes the change log of this generation. Returns `false` if it is missing or damaged, which invalidates the
    /// catalogue too.
    pub(in crate::store) fn resume(&self, generation: u64) -> bool {
        let read = self.read_log(generation);
        let exists = read.is_some();
        *self.write() = read.into_iter().collect();
        exists
    }

    fn read_log(&self, generation: u64) -> Option<Log> {
        let file = self.disk.open(&self.path(generation), OpenMode::Write).ok()?;
        let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
        file.read_exact_at(&mut bytes, 0).ok()?;
        Some(Log { generation, file, ranges: decode(&bytes)? })
    }

    /// Whether a copy may have changed since the catalogue read at startup. Without a catalogue, every copy may have.
    pub(in crate::store) fn contains(&self, replica: ReplicaId) -> bool {
        self.read().first().is_none_or(|log| log.ranges.contains(&range(replica)))
    }

    /// Starts an additional log for a catalogue that is about to be written.
    pub(in crate::store) fn begin(&self, generation: u64) -> io::Result<()> {
        let path = self.path(generation);
        let file = self.disk.open(&path, OpenMode::CreateNew)?;
        file.sync_data()?;
        self.disk.sync_dir(&self.directory)?;
        let _guard = self.appending.lock();
        self.write().push(Log { generation, file, ranges: BTreeSet::new() });
        Ok(())
    }

    /// Drops the logs of all other generations and returns their paths.
    pub(in crate::store) fn keep_only(&self, generation: u64) -> Vec<PathBuf> {
        let mut logs = self.write();
        let (kept, gone): (Vec<_>, Vec<_>) = logs.drain(..).partition(|log| log.generation == generation);
        *logs = kept;
        gone.into_iter().map(|log| self.path(log.generation)).collect()
    }

    /// Returns the number of ranges changed since the catalogue, or `None` if there is no catalogue.
    pub(in crate::store) fn range_count(&self) -> Option<usize> {
        self.read().first().map(|log| log.ranges.len())
    }

    /// Durably logs that a copy is about to change. If the disk is full, the catalogue is deleted instead, so that the
    /// change can proceed.
    pub(in crate::store) fn record(&self, replica: ReplicaId) -> io::Result<()> {
        let range = range(replica);
        // This also holds if there is no log, because there is then no catalogue to keep valid.
        if self.read().iter().all(|log| log.ranges.contains(&range)) {
            return Ok(());
        }
        let _guard = self.appending.lock();
        let files: Vec<_> = self
            .read()
            .iter()
            .filter(|log| !log.ranges.contains(&range))
            .map(|log| (Arc::clone(&log.file), log.ranges.len() as u64))
            .collect();
        for (file, records) in files {
            let written =
                file.write_all_at(&encode(range), records * RECORD as u64).and_then(|()| file.sync_data());
            if let Err(error) = written {
                tracing::debug!(directory = %self.directory.display(), %error, "failed to log a change; deleting the chunk catalogue");
                return self.drop_catalogue();
            }
        }
        for log in self.write().iter_mut() {
            log.ranges.insert(range);
        }
        Ok(())
    }

    /// Closes the logs of a disk that accepts no more changes.
    pub(in crate::store) fn close(&self) {
        self.write().clear();
    }

    fn drop_catalogue(&self) -> io::Result<()> {
        match self.disk.remove(&self.catalogue()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.disk.sync_dir(&self.directory)?,
        }
        self.write().clear();
        Ok(())
    }

    fn read(&self) -> RwLockReadGuard<'_, Vec<Log>> {
        self.logs.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Vec<Log>> {
        self.logs.write()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mooseng_env::MemoryDisk;
    use mooseng_types::ChunkId;

    use super::*;

    fn replica(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    #[test]
    fn record_format_is_stable() {
        let record = encode(0x0102);
        assert_eq!(record[..8], [2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(record[8..12], crc32c::crc32c(&record[..8]).to_le_bytes());
        assert_eq!(decode(&record), Some([0x0102].into()));
        assert_eq!(decode(&record[1..]), None);
        assert_eq!(decode(&[0; RECORD]), None, "a length without its bytes, after a loss of power");
    }

    #[test]
    fn changes_survive_restart_in_every_open_log() {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(1 << 20));
        disk.create_dir_all(Path::new("/incoming")).unwrap();
        let changes = || ChangeLog::new(Arc::clone(&disk), "/incoming".into());
        let first = changes();
        first.record(replica(1)).unwrap();
        assert_eq!(first.range_count(), None, "there is no catalogue");
        first.begin(1).unwrap();
        first.record(replica(1)).unwrap();
        first.record(replica(2)).unwrap();
        first.begin(2).unwrap();
        first.record(replica(1 << RANGE_BITS)).unwrap();
        let since = |generation| {
            let next = changes();
            let exists = next.resume(generation);
            assert_eq!(next.range_count().is_some(), exists);
            [replica(9), replica(1 << RANGE_BITS)].map(|replica| next.contains(replica))
        };
        assert_eq!((since(1), since(2)), ([true, true], [false, true]));
        assert_eq!(first.keep_only(2), [first.path(1)]);
        first.record(replica(3)).unwrap();
        assert_eq!((since(2), since(3)), ([true, true], [true, true]));
    }

    #[test]
    fn full_disk_drops_catalogue_and_allows_change() {
        let memory = MemoryDisk::new(1 << 20);
        let disk: Arc<dyn Disk> = Arc::new(memory.clone());
        disk.create_dir_all(Path::new("/incoming")).unwrap();
        let changes = ChangeLog::new(Arc::clone(&disk), "/incoming".into());
        changes.begin(1).unwrap();
        disk.write_whole(&changes.catalogue(), b"list").unwrap();
        memory.set_capacity(0);
        changes.record(replica(1)).unwrap();
        assert_eq!(changes.range_count(), None);
        assert!(disk.read_whole(&changes.catalogue()).is_err());
    }
}
