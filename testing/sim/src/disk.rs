//! Simulated disks that can lose power between any two operations: one or two `MemoryDisk`s behind an operation
//! countdown, the fuse.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use mooseng_chunkserver::sidecar::{HEADER_SIZE, Header, TABLE_OFFSET, encode_table};
use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile, MemoryDisk};
use mooseng_protocol::checksum;
use mooseng_types::ReplicaId;

use crate::config::ROOTS;
use crate::entropy::Rng;

/// Where a chunkserver keeps copies that it has found damaged, below its root.
const DAMAGED: &str = "damaged";
/// The quarantine directory.
const QUARANTINE: &str = "quarantine";
/// The directory of the containers.
const PACKS: &str = "packs";
/// The create-intent log.
const CREATE_INTENTS: &str = "incoming/births";
/// The value of a disarmed fuse.
const DISARMED: i64 = i64::MAX;

/// A copy's non-zero content, as offsets and bytes. Everything else, also beyond its end, reads as zero.
pub(crate) type SparseData = Vec<(usize, Vec<u8>)>;

/// In-memory disks that stop mid-operation when the machine's fuse blows. Clones share the disks.
#[derive(Clone, Debug)]
pub(crate) struct FusedDisk {
    memory: MemoryDisk,
    /// The disk of a chunkserver's second directory, if it is separate.
    second: Option<MemoryDisk>,
    /// Modifying operations allowed before the power cut.
    fuse: Arc<AtomicI64>,
    full: Arc<AtomicBool>,
    capacity: u64,
    /// For an injected bug: losses are never reported.
    hides_losses: Arc<AtomicBool>,
    /// For injected bugs: containers are not synced.
    skips_container_syncs: Arc<AtomicBool>,
}

impl FusedDisk {
    pub(crate) fn new(capacity: u64) -> Self {
        let fuse = Arc::new(AtomicI64::new(DISARMED));
        let (full, hides_losses, skips_container_syncs) = Default::default();
        Self {
            memory: MemoryDisk::new(capacity),
            second: None,
            fuse,
            full,
            capacity,
            hides_losses,
            skips_container_syncs,
        }
    }

    /// Returns these disks with a new, empty second disk.
    pub(crate) fn with_second(&self) -> Self {
        let second = MemoryDisk::new(self.capacity);
        second.set_device(2);
        Self { second: Some(second), ..self.clone() }
    }

    /// The disk on which a path is.
    fn of(&self, path: &Path) -> &MemoryDisk {
        self.second.as_ref().filter(|_| path.starts_with(ROOTS[1])).unwrap_or(&self.memory)
    }

    fn all(&self) -> impl Iterator<Item = &MemoryDisk> {
        std::iter::once(&self.memory).chain(&self.second)
    }

    /// The directories of a chunkserver, each on a disk of its own.
    pub(crate) fn roots(&self) -> &'static [&'static str] {
        &ROOTS[..self.all().count()]
    }

    /// Allows `operations` more changes. A blown fuse stays blown, even if not yet noticed.
    pub(crate) fn arm(&self, operations: u64) {
        if !self.blown() {
            self.fuse.store(i64::try_from(operations).unwrap_or(DISARMED), Ordering::Relaxed);
        }
    }

    pub(crate) fn blown(&self) -> bool {
        self.fuse.load(Ordering::Relaxed) < 0
    }

    /// Simulates a power cut: at most `permille` of the unsynced sectors survive.
    pub(crate) fn power_cut(&self, rng: &mut Rng, permille: u64) {
        self.all().for_each(|disk| disk.power_cut(|| rng.chance(permille)));
        self.disarm();
    }

    /// Write-backs fail while the machine runs on: of what was not synced, at most `permille` of the sectors survive.
    pub(crate) fn fail_writebacks(&self, rng: &mut Rng, permille: u64) {
        self.all().for_each(|disk| disk.fail_writebacks(|| rng.chance(permille)));
    }

    /// For an injected bug: makes loss checks report no loss.
    pub(crate) fn hide_losses(&self) {
        self.hides_losses.store(true, Ordering::Relaxed);
    }

    /// Runs `work`. For injected bugs, syncs of containers do nothing meanwhile if `skips` is set.
    pub(crate) fn skipping_container_syncs<T>(&self, skips: bool, work: impl FnOnce() -> T) -> T {
        self.skips_container_syncs.store(skips, Ordering::Relaxed);
        let result = work();
        self.skips_container_syncs.store(false, Ordering::Relaxed);
        result
    }

    pub(crate) fn disarm(&self) {
        self.fuse.store(DISARMED, Ordering::Relaxed);
    }

    /// Makes the disks full, or restores their capacity.
    pub(crate) fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::Relaxed);
        self.all().for_each(|disk| disk.set_capacity(if full { 0 } else { self.capacity }));
    }

    /// Gives the disks another size, which they keep until [`Self::set_full`].
    pub(crate) fn resize(&self, capacity: u64) {
        self.all().for_each(|disk| disk.set_capacity(capacity));
    }

    pub(crate) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    fn sidecars(&self) -> Vec<PathBuf> {
        let roots = self.roots().iter().map(Path::new);
        let directories: Vec<_> = roots.flat_map(|root| self.list(root).unwrap_or_default()).collect();
        let copies = directories.iter().filter(|path| !path.ends_with(DAMAGED));
        let files = copies.flat_map(|directory| self.list(directory).unwrap_or_default());
        files.filter(|path| path.extension().is_some_and(|extension| extension == "meta")).collect()
    }

    fn header(&self, sidecar: &Path) -> Option<(Arc<dyn DiskFile>, Header)> {
        let mut sector = [0; HEADER_SIZE];
        let file = self.of(sidecar).open(sidecar, OpenMode::Write).ok()?;
        file.read_at(&mut sector, 0).ok()?;
        Some((file, Header::decode(&sector).ok()?))
    }

    /// Returns the clean copies with their content.
    pub(crate) fn contents(&self) -> Vec<(Header, SparseData)> {
        let content = |sidecar: &PathBuf| {
            let (_, header) = self.header(sidecar).filter(|(_, header)| !header.dirty)?;
            let data = sidecar.with_extension("data");
            Some((header, self.of(&data).without_zeros(&data, header.length.into()).ok()?))
        };
        let kept = |path: &PathBuf| path.iter().any(|name| name == QUARANTINE);
        let in_use = self.sidecars().into_iter().filter(|path| !kept(path));
        in_use.filter_map(|sidecar| content(&sidecar)).collect()
    }

    /// For an injected bug: marks every copy as being written when its server stopped, with running checksums that
    /// match its data.
    pub(crate) fn make_all_dirty(&self) {
        for path in self.sidecars() {
            let Some((file, header)) = self.header(&path) else { continue };
            let data = self.of(&path).read_whole(&path.with_extension("data")).unwrap_or_default();
            let table = encode_table(&checksum::of_range(header.part, 0, &data));
            let done = file.write_all_at(&table, TABLE_OFFSET);
            let done = done.and_then(|()| file.write_all_at(&Header { dirty: true, ..header }.encode(), 0));
            done.and_then(|()| file.sync_data()).unwrap_or_default();
        }
    }

    /// For an injected bug: removes the records of copies that were moved aside.
    pub(crate) fn remove_damage_records(&self) {
        let damaged = self.roots().iter().map(|root| Path::new(root).join(DAMAGED));
        for path in damaged.flat_map(|directory| self.list(&directory).unwrap_or_default()) {
            self.of(&path).remove(&path).unwrap_or_default();
        }
    }

    /// For an injected bug: removes the create-intent log.
    pub(crate) fn remove_create_intents(&self) {
        for path in self.roots().iter().map(|root| Path::new(root).join(CREATE_INTENTS)) {
            self.of(&path).remove(&path).unwrap_or_default();
        }
    }

    /// Permanently flips a bit in the data or sidecar of a clean copy. Returns the copy and the position, or `None` if
    /// the chosen copy is being written or there is no copy.
    pub(crate) fn flip_bit(&self, rng: &mut Rng, in_data: bool) -> Option<(ReplicaId, String)> {
        let sidecars = self.sidecars();
        let sidecar = rng.pick(&sidecars)?;
        let (_, header) = self.header(sidecar).filter(|(_, header)| !header.dirty)?;
        let (path, at) = if in_data && header.length > 0 {
            (sidecar.with_extension("data"), rng.below(header.length.into()))
        } else {
            (sidecar.clone(), rng.below(HEADER_SIZE as u64))
        };
        let file = self.of(&path).open(&path, OpenMode::Write).ok()?;
        flip_bit_at(&*file, at, rng)?;
        Some((header.part, format!("{} at {at}", path.display())))
    }

    fn consume_fuse(&self) -> io::Result<()> {
        if self.fuse.load(Ordering::Relaxed) == DISARMED {
            return Ok(());
        }
        if self.fuse.fetch_sub(1, Ordering::Relaxed) > 0 {
            return Ok(());
        }
        self.fuse.store(-1, Ordering::Relaxed);
        Err(io::Error::other("power failure"))
    }
}

/// Permanently flips a bit of the byte at this offset.
pub(crate) fn flip_bit_at(file: &dyn DiskFile, at: u64, rng: &mut Rng) -> Option<()> {
    let mut byte = [0];
    file.read_at(&mut byte, at).ok()?;
    file.write_all_at(&[byte[0] ^ (1 << rng.below(8))], at).ok()?;
    file.sync_data().ok()
}

impl Disk for FusedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if mode == OpenMode::CreateNew {
            self.consume_fuse()?;
        }
        let file = self.of(path).open(path, mode)?;
        Ok(Arc::new(FusedFile {
            disk: self.clone(),
            file,
            is_container: path.iter().any(|name| name == PACKS),
        }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.of(path).create_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.consume_fuse()?;
        self.of(path).sync_dir(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.consume_fuse()?;
        self.of(path).remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.consume_fuse()?;
        self.of(from).rename(from, to)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.of(path).list(path)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        self.of(path).space(path)
    }

    fn device(&self, path: &Path) -> io::Result<u64> {
        self.of(path).device(path)
    }

    fn kept_since(&self, path: &Path) -> Option<String> {
        let hidden = self.hides_losses.load(Ordering::Relaxed);
        if hidden { Some("ever".into()) } else { self.of(path).kept_since(path) }
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.consume_fuse()?;
        let synced = self.of(path).sync_all(path);
        if self.hides_losses.load(Ordering::Relaxed) { Ok(()) } else { synced }
    }
}

#[derive(Debug)]
struct FusedFile {
    disk: FusedDisk,
    file: Arc<dyn DiskFile>,
    is_container: bool,
}

impl DiskFile for FusedFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(into, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.consume_fuse()?;
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.consume_fuse()?;
        if self.is_container && self.disk.skips_container_syncs.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.file.sync_data()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.disk.consume_fuse()?;
        self.file.set_len(length)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        self.disk.consume_fuse()?;
        self.file.allocate(offset, length)
    }

    fn start_writeback(&self, offset: u64, length: u64) {
        self.file.start_writeback(offset, length);
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
