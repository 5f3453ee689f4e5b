//! Tests disks that have free bytes but take no new files, and the counters and probes of a disk.

use std::io;

use mooseng_env::DiskFile;
use mooseng_types::CHUNK_SIZE;
use parking_lot::Mutex;

use super::*;
use crate::store::{Operation, Shortage};

const CAPACITY: u64 = 100 << 30;
const UNTIL: u64 = 1_790_000_000;

#[derive(Debug, Default)]
struct Limits {
    /// The free inodes; `None` if the file system does not count them.
    free_inodes: Option<u64>,
    /// The error of every creation and rename, whatever the counts say.
    refusal: Option<io::ErrorKind>,
}

/// A disk whose files take inodes.
#[derive(Debug)]
struct LimitedDisk {
    memory: MemoryDisk,
    limits: Mutex<Limits>,
}

impl LimitedDisk {
    fn new() -> Arc<Self> {
        let disk = Self { memory: MemoryDisk::new(CAPACITY), limits: Mutex::default() };
        mark(&disk, Path::new(ROOT));
        Arc::new(disk)
    }

    fn limit(&self, free_inodes: Option<u64>, refusal: Option<io::ErrorKind>) {
        *self.limits.lock() = Limits { free_inodes, refusal };
    }

    fn refuse(&self) -> io::Result<()> {
        self.limits.lock().refusal.map_or(Ok(()), |kind| Err(kind.into()))
    }
}

impl Disk for LimitedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if mode == OpenMode::CreateNew && self.memory.open(path, OpenMode::Read).is_err() {
            self.refuse()?;
            if let Some(free) = &mut self.limits.lock().free_inodes {
                *free = free.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
            }
        }
        self.memory.open(path, mode)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.memory.remove(path)?;
        if let Some(free) = &mut self.limits.lock().free_inodes {
            *free += 1;
        }
        Ok(())
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.refuse()?;
        self.memory.rename(from, to)
    }
    fn inode_counts(&self, _path: &Path) -> Option<(u64, u64)> {
        self.limits.lock().free_inodes.map(|free| (1_000_000, free))
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir_all(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.sync_dir(path)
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

fn start(disks: &[&Arc<LimitedDisk>]) -> Store {
    let disks = disks.iter().map(|disk| (Arc::clone(disk) as Arc<dyn Disk>, PathBuf::from(ROOT)));
    Store::open(disks.collect(), CLUSTER, 0, Arc::default()).unwrap()
}

fn create(store: &Store, raw: u64) -> Result<Arc<Chunk>, StoreError> {
    let chunk = store.find_or_place(id(raw))?;
    let written = put(&chunk, &token(id(raw), 0, 1, true), 0, b"data");
    store.remove_if_gone(&chunk);
    written.map(|()| chunk)
}

#[test]
fn disk_without_inodes_gets_no_new_copies_until_some_are_freed() {
    let exhausted = LimitedDisk::new();
    let store = start(&[&exhausted, &LimitedDisk::new()]);
    let disk = &store.disks()[0];
    exhausted.limit(Some(0), None);
    disk.probe();
    assert_eq!(disk.space().shortage(), Some(Shortage::Inodes));
    assert_eq!(disk.space().bytes_for_new_copies(), 0);
    for raw in 1..=20 {
        assert_eq!(store.disk_index(&create(&store, raw).unwrap()), 1);
    }

    exhausted.limit(Some(256 + 6), None);
    disk.probe();
    assert_eq!(disk.space().shortage(), None);
    assert_eq!(disk.space().bytes_for_new_copies(), 3 * CHUNK_SIZE);
}

#[test]
fn refusal_counts_as_full_until_a_trial_passes() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
        for free_inodes in [None, Some(500_000)] {
            let limited = LimitedDisk::new();
            let store = start(&[&limited]);
            let disk = &store.disks()[0];
            limited.limit(free_inodes, Some(kind));
            assert!(matches!(create(&store, 1), Err(StoreError::NoSpace { .. })));
            for _ in 0..3 {
                disk.probe();
                assert_eq!(disk.space().shortage(), Some(Shortage::Refused));
                assert_eq!(disk.space().bytes_for_new_copies(), 0);
            }

            limited.limit(free_inodes, None);
            disk.probe();
            assert_eq!(disk.space().shortage(), None);
            create(&store, 1).unwrap();
            let staged = disk.layout().list_incoming().unwrap();
            assert!(staged.iter().all(|path| !path.to_string_lossy().contains("trial")), "{staged:?}");
        }
    }
}

#[test]
fn quarantine_gives_up_its_inodes_for_a_new_copy() {
    let limited = LimitedDisk::new();
    let store = start(&[&limited]);
    for raw in 1..=40 {
        create(&store, raw).unwrap().quarantine_handler().quarantine(version(1), UNTIL).unwrap();
    }
    limited.limit(Some(256), None);
    store.disks()[0].probe();
    create(&store, 100).unwrap();
    assert_eq!(store.disks()[0].quarantine().totals().1, 36);
}

#[test]
fn copies_survive_a_restart_and_can_grow_and_be_deleted_without_inodes() {
    for (free_inodes, refusal) in [(Some(0), None), (None, Some(io::ErrorKind::QuotaExceeded))] {
        let limited = LimitedDisk::new();
        let store = start(&[&limited]);
        create(&store, 1).unwrap();
        store.close(Duration::ZERO);
        create(&store, 2).unwrap();
        drop(store);
        limited.memory.power_cut(|| false);
        limited.limit(free_inodes, refusal);

        let store = start(&[&limited]);
        let kept = store.find(id(1)).unwrap();
        put(&kept, &token(id(1), 1, 2, false), 4, b"more").unwrap();
        assert_eq!(get(&kept, 0, 8).unwrap(), b"datamore");
        let lost = create(&store, 2);
        assert!(
            matches!(lost, Err(StoreError::Broken { .. })),
            "the writer must learn of the loss: {lost:?}"
        );
        kept.delete().unwrap();
        assert!(!store.disks()[0].failed());
    }
}

#[test]
fn damaged_copy_that_cannot_be_moved_aside_does_not_fail_the_disk() {
    let limited = LimitedDisk::new();
    let store = start(&[&limited]);
    let damaged = create(&store, 1).unwrap();
    let intact = create(&store, 2).unwrap();
    let path = store.disks()[0].layout().data_path(id(1));
    limited.open(&path, OpenMode::Write).unwrap().write_all_at(b"x", 0).unwrap();
    limited.limit(None, Some(io::ErrorKind::StorageFull));
    assert!(matches!(get(&damaged, 0, 4), Err(StoreError::Broken { .. })));
    assert_eq!(get(&intact, 0, 4).unwrap(), b"data");
    damaged.delete().unwrap();
    assert!(limited.open(&path, OpenMode::Read).is_err());
}

#[test]
fn slow_disk_is_probed_with_a_large_write() {
    let (_, _, store, _) = memory(CAPACITY);
    let disk = &store.disks()[0];
    let probed_bytes = |second, is_slow| {
        let now = Duration::from_secs(second);
        let before = disk.meter().written_bytes.get();
        disk.latency().is_slow = is_slow;
        disk.tick(now, second);
        disk.probe_latency(|| now);
        disk.meter().written_bytes.get() - before
    };
    // A call that a busy machine has delayed causes a large probe too.
    assert!((1..10).any(|round| probed_bytes(round * 10, false) == 4096));
    assert_eq!(probed_bytes(100, true), 1 << 20);
}

#[test]
fn meter_counts_the_io_of_copies_but_not_the_checks_of_an_idle_disk() {
    let (memory, _, store, _) = memory(CAPACITY);
    let chunk = create(&store, 1).unwrap();
    let meter = store.disks()[0].meter();
    let written = meter.written_bytes.get();
    let writer = token(id(1), 0, 1, true);
    put(&chunk, &writer, 0, &vec![1; BLOCK_SIZE as usize]).unwrap();
    assert!((BLOCK_SIZE..BLOCK_SIZE + 512).contains(&(meter.written_bytes.get() - written)));
    let read = meter.read_bytes.get();
    get(&chunk, 0, BLOCK_SIZE).unwrap();
    assert_eq!(meter.read_bytes.get() - read, BLOCK_SIZE);

    let calls = || Operation::ALL.map(|operation| meter.calls(operation).0);
    let before = calls();
    store.disks()[0].probe();
    assert_eq!(calls(), before);

    assert_eq!(meter.errors.get(), 0);
    memory.fail_syncs(true);
    chunk.sync(Duration::ZERO, &writer).unwrap_err();
    assert_eq!(meter.errors.get(), 1);
}
