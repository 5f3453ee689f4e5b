//! A disk in memory that holds chosen transfers of data files until a test releases them.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile, MemoryDisk};
use parking_lot::{Condvar, Mutex};

/// Ends a test that would hang.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

/// Transfers are named by their offsets.
#[derive(Debug, Default)]
pub(super) struct Gate {
    offsets: Mutex<Offsets>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Offsets {
    held: BTreeSet<u64>,
    arrived: BTreeSet<u64>,
    /// These writes find the disk full after half of their bytes.
    failing: BTreeSet<u64>,
}

impl Gate {
    pub(super) fn hold(&self, offsets: &[u64]) {
        self.offsets.lock().held.extend(offsets);
    }

    pub(super) fn fail(&self, offset: u64) {
        self.offsets.lock().failing.insert(offset);
    }

    pub(super) fn release(&self, offsets: &[u64]) {
        self.offsets.lock().held.retain(|offset| !offsets.contains(offset));
        self.changed.notify_all();
    }

    /// Waits until `count` transfers are held, and returns those that are.
    pub(super) fn await_arrivals(&self, count: usize) -> Vec<u64> {
        let mut offsets = self.offsets.lock();
        self.changed.wait_while_for(&mut offsets, |offsets| offsets.arrived.len() < count, PATIENCE);
        offsets.arrived.iter().copied().collect()
    }

    fn pass(&self, offset: u64) {
        let mut offsets = self.offsets.lock();
        if offsets.held.contains(&offset) {
            offsets.arrived.insert(offset);
            self.changed.notify_all();
            self.changed.wait_while_for(&mut offsets, |offsets| offsets.held.contains(&offset), 2 * PATIENCE);
            offsets.arrived.remove(&offset);
        }
    }
}

#[derive(Debug)]
pub(super) struct GatedDisk {
    pub(super) memory: MemoryDisk,
    pub(super) gate: Arc<Gate>,
}

impl Disk for GatedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.memory.open(path, mode)?;
        if path.extension() != Some("data".as_ref()) {
            return Ok(file);
        }
        Ok(Arc::new(GatedFile { file, gate: Arc::clone(&self.gate) }))
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir_all(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.sync_dir(path)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.memory.remove(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.memory.rename(from, to)
    }
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.memory.list(path)
    }
    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.memory.space(path)
    }
    fn device(&self, path: &Path) -> io::Result<u64> {
        self.memory.device(path)
    }
    fn kept_since(&self, path: &Path) -> Option<String> {
        self.memory.kept_since(path)
    }
    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.memory.sync_all(path)
    }
}

#[derive(Debug)]
struct GatedFile {
    file: Arc<dyn DiskFile>,
    gate: Arc<Gate>,
}

impl DiskFile for GatedFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        self.gate.pass(offset);
        self.file.read_at(into, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.gate.pass(offset);
        if self.gate.offsets.lock().failing.remove(&offset) {
            self.file.write_all_at(&bytes[..bytes.len() / 2 + 1], offset)?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_all_at(bytes, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        self.file.allocate(offset, length)
    }
    fn start_writeback(&self, _offset: u64, _length: u64) {}
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
