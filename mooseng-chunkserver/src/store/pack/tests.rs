//! Tests of containers, and the disk and helpers that they share.

mod compaction;
mod crashes;
mod damage;
mod operations;

use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use mooseng_env::disk::MemoryDisk;
use mooseng_protocol::checksum;
use mooseng_types::ReplicaId;

use super::*;

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const SMALL: Limits = Limits { container_bytes: 64 << 10, step_bytes: 16 << 10, waste_min: 4096 };

/// The version and data of each copy.
type Contents = BTreeMap<u64, (u32, Vec<u8>)>;

/// A deterministic random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes());
        self.0 % bound
    }
}

/// A [`MemoryDisk`] that counts reads, can hold up reads and syncs, and fills up in the middle of a write.
#[derive(Clone, Debug)]
struct TestDisk {
    memory: MemoryDisk,
    probes: Arc<Probes>,
}

#[derive(Default, Debug)]
struct Probes {
    bytes_read: AtomicU64,
    reads_fail: AtomicBool,
    /// Reads that include this byte of this file fail.
    bad_byte: Mutex<Option<(PathBuf, u64)>>,
    opens_fail: AtomicBool,
    /// Reads wait for this lock.
    read_gate: Mutex<()>,
    syncs_begun: AtomicU64,
    /// File syncs wait for this lock.
    sync_gate: Mutex<()>,
    opens: AtomicU64,
    bytes_punched: AtomicU64,
}

impl TestDisk {
    fn new() -> Self {
        Self { memory: MemoryDisk::new(1 << 34), probes: Arc::default() }
    }

    fn try_load(&self) -> io::Result<Packs> {
        Packs::open(Arc::new(self.clone()), Path::new("/"), CLUSTER, self.probes.opens.fetch_add(1, SeqCst))
    }

    /// Opens the containers with small limits.
    fn load(&self) -> Packs {
        self.try_load().unwrap().with_limits(SMALL)
    }

    fn containers(&self) -> Vec<PathBuf> {
        self.memory.list(Path::new("/packs")).unwrap_or_default()
    }

    fn used(&self) -> u64 {
        self.containers()
            .iter()
            .map(|path| self.memory.open(path, OpenMode::Read).unwrap().len().unwrap())
            .sum()
    }

    /// Durably inverts one bit.
    fn flip(&self, path: &Path, offset: u64) {
        let (file, mut byte) = (self.memory.open(path, OpenMode::Write).unwrap(), [0]);
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << (offset % 8)], offset).unwrap();
        file.sync_data().unwrap();
    }

    /// Returns the number of syncs that `action` makes.
    fn syncs_of(&self, action: impl FnOnce()) -> u64 {
        let before = self.memory.syncs();
        action();
        self.memory.syncs() - before
    }
}

impl Disk for TestDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if self.probes.opens_fail.load(SeqCst) {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        Ok(Arc::new(TestFile {
            file: self.memory.open(path, mode)?,
            path: path.to_owned(),
            disk: self.clone(),
        }))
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
struct TestFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    disk: TestDisk,
}

impl DiskFile for TestFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        let probes = &self.disk.probes;
        probes.bytes_read.fetch_add(into.len() as u64, SeqCst);
        drop(probes.read_gate.lock());
        let is_hit = |(path, at): &(PathBuf, u64)| {
            *path == self.path && (offset..offset + into.len() as u64).contains(at)
        };
        if probes.reads_fail.load(SeqCst) || probes.bad_byte.lock().as_ref().is_some_and(is_hit) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        self.file.read_at(into, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let room = (self.file.len()? + self.disk.space(Path::new("/"))?.1).saturating_sub(offset) as usize;
        if (1..bytes.len()).contains(&room) {
            self.file.write_all_at(&bytes[..room], offset)?;
        }
        self.file.write_all_at(bytes, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.disk.probes.syncs_begun.fetch_add(1, SeqCst);
        drop(self.disk.probes.sync_gate.lock());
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
    fn punch_hole(&self, offset: u64, length: usize) -> io::Result<()> {
        self.disk.probes.bytes_punched.fetch_add(length as u64, SeqCst);
        self.file.punch_hole(offset, length)
    }
    fn start_writeback(&self, _offset: u64, _length: u64) {}
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

fn id(chunk: u64) -> ChunkId {
    ChunkId::from_raw(chunk)
}

fn ids(chunks: impl IntoIterator<Item = u64>) -> Vec<ChunkId> {
    chunks.into_iter().map(id).collect()
}

fn copy_of(chunk: u64, version: u32, data: Vec<u8>) -> NewCopy {
    let checksums = checksum::of_range(ReplicaId::full_copy(id(chunk)), 0, &data);
    NewCopy { chunk: id(chunk), version: ChunkVersion::from_raw(version), data: data.into(), checksums }
}

/// A copy whose data depends on its chunk and version.
fn copy(chunk: u64, version: u32, length: usize) -> NewCopy {
    let pattern = format!("chunk {chunk} version {version};").into_bytes();
    let mut data = pattern.repeat(length.div_ceil(pattern.len()));
    data.truncate(length);
    copy_of(chunk, version, data)
}

fn copies(chunks: impl IntoIterator<Item = u64>, length: usize) -> Vec<NewCopy> {
    chunks.into_iter().map(|chunk| copy(chunk, 1, length)).collect()
}

fn expected(copies: &[NewCopy]) -> Contents {
    copies.iter().map(|copy| (copy.chunk.raw(), (copy.version.raw(), copy.data.to_vec()))).collect()
}

/// Returns the data of a record; `None` if it does not match its checksums.
fn verified(chunk: ChunkId, record: &Record) -> Option<Vec<u8>> {
    let mut data = vec![0; record.length as usize];
    record.file.read_exact_at(&mut data, record.offset).unwrap();
    checksum::matches(ReplicaId::full_copy(chunk), 0, &data, &record.checksums).then_some(data)
}

/// Returns the intact copies, and the chunks of the damaged ones.
fn survey(packs: &Packs) -> (Contents, Vec<u64>) {
    let (mut intact, mut damaged) = (Contents::new(), Vec::new());
    for listed in packs.list() {
        let record = packs.record(listed.chunk).unwrap().unwrap();
        assert_eq!((record.version, record.length), (listed.version, listed.length));
        match verified(listed.chunk, &record) {
            Some(data) => drop(intact.insert(listed.chunk.raw(), (listed.version.raw(), data))),
            None => damaged.push(listed.chunk.raw()),
        }
    }
    (intact, damaged)
}

/// Returns all copies, none of which may be damaged.
fn contents(packs: &Packs) -> Contents {
    let (intact, damaged) = survey(packs);
    assert_eq!(damaged, [0; 0], "damaged copies");
    intact
}

/// Compacts until nothing is left to do, and returns the damaged chunks.
fn compact_fully(packs: &Packs) -> io::Result<Vec<ChunkId>> {
    let mut damaged = packs.compact(Duration::ZERO, false)?.damaged;
    for _ in 0..1000 {
        let step = packs.compact(compact::DELAY, false)?;
        damaged.extend(step.damaged);
        if !step.more {
            return Ok(damaged);
        }
    }
    panic!("compaction does not end");
}

fn wait_until(condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(120), "the condition was not reached");
        std::thread::yield_now();
    }
}
