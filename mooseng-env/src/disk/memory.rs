//! An in-memory disk that, on a power cut, loses whatever the contract allows.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound::{Included, Unbounded};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::pages::Pages;
use super::{Disk, DiskFile, OpenMode};

const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// A disk in memory. Clones are the same disk.
#[derive(Debug, Clone)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    directories: BTreeSet<PathBuf>,
    /// The names that processes see.
    names: BTreeMap<PathBuf, FileId>,
    /// The names that survive a power cut.
    durable_names: BTreeMap<PathBuf, FileId>,
    files: BTreeMap<FileId, Content>,
    next_file: FileId,
    capacity: u64,
    device: u64,
    failing_syncs: bool,
    power_cuts: u64,
    syncs: u64,
    /// The number of changes until the process is killed: negative once it is dead, and `i64::MAX` for never.
    changes_left: i64,
    /// Whether a write-back failure is unreported.
    failed_writebacks: bool,
}

type FileId = u64;

#[derive(Debug, Clone, Default)]
struct Content {
    now: Pages,
    durable: Pages,
}

impl MemoryDisk {
    /// Creates an empty disk with space for `capacity` bytes of file content.
    #[must_use]
    pub fn new(capacity: u64) -> Self {
        let state = State {
            directories: BTreeSet::from([PathBuf::from("/")]),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            files: BTreeMap::new(),
            next_file: 1,
            capacity,
            device: 1,
            failing_syncs: false,
            power_cuts: 0,
            syncs: 0,
            changes_left: i64::MAX,
            failed_writebacks: false,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Simulates a power cut: `survives` is called once for each unsynced sector to decide whether it is kept. Files
    /// opened before the cut must not be used after it.
    pub fn power_cut(&self, mut survives: impl FnMut() -> bool) {
        let mut state = self.state.lock();
        state.power_cuts += 1;
        state.failed_writebacks = false;
        state.names = state.durable_names.clone();
        let named: BTreeSet<FileId> = state.names.values().copied().collect();
        state.files.retain(|id, _| named.contains(id));
        for content in state.files.values_mut() {
            content.lose_unsynced(&mut survives);
        }
    }

    /// Simulates failed write-backs on a running machine: each unsynced sector survives or not, as after a power cut.
    pub fn fail_writebacks(&self, mut survives: impl FnMut() -> bool) {
        let mut state = self.state.lock();
        state.failed_writebacks = true;
        for content in state.files.values_mut() {
            content.lose_unsynced(&mut survives);
        }
    }

    /// Kills the process after this many more changes: the next write stores half its pages, and later ones nothing.
    /// `i64::MAX` starts a new process.
    pub fn kill_after(&self, changes: i64) {
        self.state.lock().changes_left = changes;
    }

    /// Counts a change and returns how many are left: -1 for the one in which the process dies, and less after that.
    fn spend(&self) -> i64 {
        let mut state = self.state.lock();
        if state.changes_left < i64::MAX {
            state.changes_left -= 1;
        }
        state.changes_left
    }

    /// Counts a change, and fails if the process dies in it or is dead already.
    fn survive_change(&self) -> io::Result<()> {
        if self.spend() < 0 { Err(io::Error::other("the process is dead")) } else { Ok(()) }
    }

    /// Returns the offset and bytes of each non-zero page in the first `length` bytes of a file.
    ///
    /// # Errors
    /// There is no such file.
    pub fn without_zeros(&self, path: &Path, length: u64) -> io::Result<Vec<(usize, Vec<u8>)>> {
        let state = self.state.lock();
        let id = state.names.get(path).ok_or_else(not_found)?;
        let content = state.files.get(id).ok_or_else(not_found)?;
        Ok(content.now.without_zeros(index(length)?))
    }

    /// Returns the number of syncs so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// Sets whether every `sync_data` fails.
    pub fn fail_syncs(&self, fail: bool) {
        self.state.lock().failing_syncs = fail;
    }

    /// Sets the capacity for file content.
    pub fn set_capacity(&self, capacity: u64) {
        self.state.lock().capacity = capacity;
    }

    /// Sets the device id.
    pub fn set_device(&self, device: u64) {
        self.state.lock().device = device;
    }
}

impl Content {
    /// Reverts to the durable content, except for the length and the sectors that `survives` lets through.
    fn lose_unsynced(&mut self, survives: &mut impl FnMut() -> bool) {
        let mut surviving = self.durable.clone();
        if self.now.len() != surviving.len() && survives() {
            surviving.resize(self.now.len());
        }
        surviving.take_sectors(&self.now, SECTOR, survives);
        self.now.clone_from(&surviving);
        self.durable = surviving;
    }
}

impl State {
    fn used(&self) -> u64 {
        // Removing a file frees its space, though a power cut may restore it; a file has one name.
        self.names.values().filter_map(|id| self.files.get(id)).map(|content| content.now.len() as u64).sum()
    }
}

/// The names in a directory.
fn names_in<'a>(
    names: &'a BTreeMap<PathBuf, FileId>,
    directory: &'a Path,
) -> impl Iterator<Item = (&'a PathBuf, &'a FileId)> {
    let below = names
        .range::<Path, _>((Included(directory), Unbounded))
        .take_while(move |(entry, _)| entry.starts_with(directory));
    below.filter(move |(entry, _)| entry.parent() == Some(directory))
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if mode == OpenMode::CreateNew {
            self.survive_change()?;
        }
        let mut state = self.state.lock();
        let found = state.names.get(path).copied();
        let id = match (mode, found) {
            (OpenMode::CreateNew, Some(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
            (OpenMode::Read | OpenMode::Write, None) => return Err(not_found()),
            (OpenMode::Read | OpenMode::Write, Some(id)) => id,
            (OpenMode::CreateNew, None) => {
                let parent = path.parent().unwrap_or(Path::new("/"));
                if !state.directories.contains(parent) {
                    return Err(not_found());
                }
                let id = state.next_file;
                state.next_file += 1;
                state.files.insert(id, Content::default());
                state.names.insert(path.to_owned(), id);
                id
            }
        };
        Ok(Arc::new(MemoryFile { disk: self.clone(), id }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        // Directories are durable at once: a lost one would only be created again.
        self.state.lock().directories.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.survive_change()?;
        let mut state = self.state.lock();
        state.syncs += 1;
        if state.failing_syncs {
            return Err(io::Error::other("injected sync failure"));
        }
        let removed: Vec<_> = names_in(&state.durable_names, path).map(|(entry, _)| entry.clone()).collect();
        let now: Vec<_> = names_in(&state.names, path).map(|(entry, id)| (entry.clone(), *id)).collect();
        for entry in &removed {
            state.durable_names.remove(entry);
        }
        state.durable_names.extend(now);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.survive_change()?;
        self.state.lock().names.remove(path).map(drop).ok_or_else(not_found)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.survive_change()?;
        let mut state = self.state.lock();
        let id = state.names.remove(from).ok_or_else(not_found)?;
        state.names.insert(to.to_owned(), id);
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state.lock();
        if !state.directories.contains(path) {
            return Err(not_found());
        }
        let below = state
            .directories
            .range::<Path, _>((Included(path), Unbounded))
            .take_while(|entry| entry.starts_with(path));
        let directories = below.filter(|entry| entry.parent() == Some(path));
        let mut entries: Vec<_> =
            names_in(&state.names, path).map(|(entry, _)| entry).chain(directories).cloned().collect();
        entries.sort();
        Ok(entries)
    }

    fn space(&self, _path: &Path) -> io::Result<(u64, u64)> {
        let state = self.state.lock();
        Ok((state.capacity, state.capacity.saturating_sub(state.used())))
    }

    fn device(&self, path: &Path) -> io::Result<u64> {
        let state = self.state.lock();
        let exists = state.directories.contains(path) || state.names.contains_key(path);
        if exists { Ok(state.device) } else { Err(not_found()) }
    }

    fn kept_since(&self, _path: &Path) -> Option<String> {
        let state = self.state.lock();
        Some(format!("power cut {} device {}", state.power_cuts, state.device))
    }

    fn sync_all(&self, _path: &Path) -> io::Result<()> {
        self.survive_change()?;
        let mut state = self.state.lock();
        state.syncs += 1;
        if state.failing_syncs || std::mem::take(&mut state.failed_writebacks) {
            return Err(io::Error::other("injected write-back failure"));
        }
        state.durable_names = state.names.clone();
        for content in state.files.values_mut() {
            content.durable.clone_from(&content.now);
        }
        Ok(())
    }
}

#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    id: FileId,
}

impl MemoryFile {
    fn with<T>(&self, change: impl FnOnce(&mut Content) -> T) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        state.files.get_mut(&self.id).map(change).ok_or_else(not_found)
    }

    fn reserve(&self, length: u64) -> io::Result<()> {
        let state = self.disk.state.lock();
        let have = state.files.get(&self.id).ok_or_else(not_found)?.now.len() as u64;
        let more = length.saturating_sub(have);
        // An operation that needs no more space succeeds on a full disk too.
        if more > 0 && state.used() + more > state.capacity {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }
}

fn index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl DiskFile for MemoryFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        let start = index(offset)?;
        self.with(|content| content.now.read(start, into))
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let start = index(offset)?;
        self.reserve(offset + bytes.len() as u64)?;
        let done = match self.disk.spend() {
            0.. => bytes.len(),
            // A kill happens between pages, never within one.
            -1 => ((start + bytes.len() / 2) / PAGE * PAGE).saturating_sub(start),
            _ => 0,
        };
        if done > 0 {
            self.with(|content| content.now.write(start, &bytes[..done]))?;
        }
        if done == bytes.len() { Ok(()) } else { Err(io::Error::other("the process is dead")) }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.survive_change()?;
        let mut state = self.disk.state.lock();
        state.syncs += 1;
        if state.failing_syncs {
            return Err(io::Error::other("injected sync failure"));
        }
        drop(state);
        self.with(|content| content.durable.clone_from(&content.now))
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.disk.survive_change()?;
        let length_now = index(length)?;
        self.reserve(length)?;
        self.with(|content| content.now.resize(length_now))
    }

    fn len(&self) -> io::Result<u64> {
        self.with(|content| content.now.len() as u64)
    }

    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        let end = index(offset + length)?;
        self.reserve(offset + length)?;
        self.with(|content| {
            if content.now.len() < end {
                content.now.resize(end);
            }
        })
    }

    fn start_writeback(&self, _offset: u64, _length: u64) {}

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_cut_keeps_synced_data_and_invents_none() {
        let disk = MemoryDisk::new(1 << 20);
        let path = Path::new("/a");
        let file = disk.open(path, OpenMode::CreateNew).unwrap();
        file.write_all_at(&[1; 2048], 0).unwrap();
        file.sync_data().unwrap();
        disk.power_cut(|| true);
        assert!(disk.open(path, OpenMode::Read).is_err(), "the name was not made durable");

        let file = disk.open(path, OpenMode::CreateNew).unwrap();
        file.write_all_at(&[1; 2048], 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        file.write_all_at(&[2; 2048], 512).unwrap();
        let mut turn = 0;
        disk.power_cut(|| {
            turn += 1;
            turn % 2 == 0
        });
        let left = disk.read_whole(path).unwrap();
        assert_eq!(left.len(), 2048, "the new length was not synced");
        assert_eq!(left[..512], [1; 512]);
        assert!(left[512..].chunks(SECTOR).any(|s| s == [1; SECTOR]));
        assert!(left[512..].chunks(SECTOR).any(|s| s == [2; SECTOR]));
    }

    #[test]
    fn failed_writeback_loses_data_and_is_reported_once() {
        let disk = MemoryDisk::new(1 << 20);
        let path = Path::new("/a");
        let file = disk.open(path, OpenMode::CreateNew).unwrap();
        file.write_all_at(b"old", 0).unwrap();
        file.sync_data().unwrap();
        file.write_all_at(b"new", 0).unwrap();
        let before = disk.kept_since(path);
        disk.fail_writebacks(|| false);
        assert_eq!(
            (disk.read_whole(path).unwrap(), disk.kept_since(path)),
            (b"old".to_vec(), before.clone())
        );
        assert!(disk.sync_all(path).is_err());
        disk.sync_all(path).unwrap();
        disk.power_cut(|| false);
        assert_eq!(disk.read_whole(path).unwrap(), b"old", "the sync also covered directory entries");
        assert_ne!(disk.kept_since(path), before);
    }

    #[test]
    fn kill_keeps_earlier_writes_and_tears_the_last() {
        let disk = MemoryDisk::new(1 << 20);
        let path = Path::new("/a");
        let file = disk.open(path, OpenMode::CreateNew).unwrap();
        disk.kill_after(1);
        file.write_all_at(&[1; 4096], 0).unwrap();
        assert!(file.write_all_at(&[2; 9000], 4096).is_err() && file.write_all_at(b"third", 0).is_err());
        assert!(file.sync_data().is_err() && disk.remove(path).is_err());
        disk.kill_after(i64::MAX);
        assert_eq!(disk.read_whole(path).unwrap(), [[1; 4096], [2; 4096]].concat());
    }

    #[test]
    fn full_and_failing_disks_return_errors() {
        let disk = MemoryDisk::new(100);
        let file = disk.open(Path::new("/a"), OpenMode::CreateNew).unwrap();
        assert_eq!(file.write_all_at(&[0; 101], 0).unwrap_err().kind(), io::ErrorKind::StorageFull);
        file.write_all_at(&[0; 100], 0).unwrap();
        disk.set_capacity(10);
        file.write_all_at(&[1; 100], 0).unwrap();
        file.set_len(50).unwrap();
        assert_eq!(file.set_len(51).unwrap_err().kind(), io::ErrorKind::StorageFull);
        let other = disk.open(Path::new("/b"), OpenMode::CreateNew).unwrap();
        assert_eq!(other.set_len(1).unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.remove(Path::new("/a")).unwrap();
        other.set_len(10).unwrap();
        disk.fail_syncs(true);
        assert!(other.sync_data().is_err());
    }
}
