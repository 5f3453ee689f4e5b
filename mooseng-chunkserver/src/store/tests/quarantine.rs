//! Tests quarantine and restore under power cuts at every step, on full disks and next to foreign files.

mod model;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile, MemoryDisk};
use mooseng_types::ReplicaId;
use parking_lot::Mutex;

use super::{
    ROOT, check_content, damaged, flip, get, id, memory, open, pattern, present_event, put, token, version,
};
use crate::control::command::{self, QuarantineTarget};
use crate::copy_events::{CopyEvent, CopyEvents, PendingReport};
use crate::store::{Store, StoreError};

const UNTIL: u64 = 1_790_000_000;

/// A disk that fails after a given number of directory operations.
#[derive(Debug)]
struct FailingDisk {
    memory: MemoryDisk,
    remaining: AtomicU32,
    /// File names with this suffix fail for lack of space.
    full_for: Mutex<Option<&'static str>>,
}

impl FailingDisk {
    fn spend(&self) -> io::Result<()> {
        let spent = self
            .remaining
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(1));
        spent.map(drop).map_err(|_| io::Error::other("the power is gone"))
    }
}

impl Disk for FailingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.memory.open(path, mode)
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir_all(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.spend().and_then(|()| self.memory.sync_dir(path))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.spend().and_then(|()| self.memory.remove(path))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let full = self.full_for.lock().is_some_and(|end| to.to_str().unwrap().ends_with(end));
        if full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.spend().and_then(|()| self.memory.rename(from, to))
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

fn failing_disk(memory: &MemoryDisk) -> Arc<FailingDisk> {
    let (memory, remaining) = (memory.clone(), AtomicU32::new(u32::MAX));
    Arc::new(FailingDisk { memory, remaining, full_for: Mutex::default() })
}

fn quarantine(store: &Store, events: &CopyEvents, replica: ReplicaId, at: u32) {
    command::quarantine(store, events, QuarantineTarget { replica, version: version(at) }, UNTIL);
}

/// Writes a clean copy.
fn fill(store: &Store, replica: ReplicaId, at: u32, bytes: &[u8]) {
    let chunk = store.find_or_place(replica).unwrap();
    put(&chunk, &token(replica, at, at, true), 0, bytes).unwrap();
    chunk.clean_if_idle(Duration::from_secs(500), Duration::ZERO).unwrap();
}

fn files(disk: &dyn Disk, directory: &str) -> Vec<PathBuf> {
    disk.list(&Path::new(ROOT).join(directory)).unwrap()
}

fn list_quarantined(store: &Store) -> Vec<(ReplicaId, u32, u64)> {
    let mut entries: Vec<_> = store
        .in_quarantine(None, usize::MAX)
        .iter()
        .map(|(it, length, _)| (it.replica, it.version.raw(), *length))
        .collect();
    entries.sort_unstable();
    entries
}

#[test]
fn quarantined_copy_is_unusable_and_restores_unchanged() {
    let (_, disk, store, events) = memory(u64::MAX);
    let replica = ReplicaId::new(id(0x2a).chunk(), 7).unwrap();
    for replica in [id(0x2a), replica] {
        fill(&store, replica, 3, &pattern(100_000, replica.index()));
        quarantine(&store, &events, replica, 3);
        assert_eq!(events.take(9), PendingReport::Incremental(vec![(replica, CopyEvent::Lost)]));
        assert!(store.find(replica).is_none());
    }
    assert!(store.list().is_empty() && files(&*disk, "2a").is_empty());
    assert_eq!(store.disks()[0].copies(), 0);
    assert_eq!(store.disks()[0].quarantine().totals(), (200_000, 2));
    let until = [".v3.1790000000.data", ".v3.1790000000.meta"];
    let named = |stem: &str| until.map(|rest| Path::new(ROOT).join(format!("quarantine/{stem}{rest}")));
    let expected = [named("000000000000002a.p07"), named("000000000000002a")].concat();
    assert_eq!(files(&*disk, "quarantine"), expected);
    drop(store);
    let (store, events) = open(&disk, Path::new(ROOT));
    assert_eq!(store.disks()[0].quarantine().totals(), (200_000, 2));
    assert!(matches!(store.restore(id(0x2a), version(4)), Err(StoreError::NotKept { .. })));
    for replica in [id(0x2a), replica] {
        store.restore(replica, version(3)).unwrap();
        assert_eq!(events.take(9), PendingReport::Incremental(vec![(replica, present_event(3, false))]));
        check_content(&store.find(replica).unwrap(), &pattern(100_000, replica.index()));
    }
    assert_eq!((store.disks()[0].copies(), store.disks()[0].quarantine().totals()), (2, (0, 0)));
    assert!(files(&*disk, "quarantine").is_empty());
    put(&store.find(id(0x2a)).unwrap(), &token(id(0x2a), 3, 4, false), 0, b"goes on").unwrap();
}

#[test]
fn quarantine_skips_newer_copy() {
    let (_, _, store, events) = memory(u64::MAX);
    fill(&store, id(1), 5, b"newer");
    quarantine(&store, &events, id(1), 4);
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), present_event(5, false))]));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), b"newer");
    quarantine(&store, &events, id(2), 4);
    assert_eq!(
        events.take(9),
        PendingReport::Incremental(vec![(id(2), CopyEvent::Lost)]),
        "it is not here at all"
    );
}

#[test]
fn quarantine_preserves_dirty_data_and_in_doubt_flag() {
    let (power, disk, store, events) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token(id(1), 1, 1, true), 0, &pattern(70_000, 1)).unwrap();
    quarantine(&store, &events, id(1), 1);
    assert!(matches!(put(&chunk, &token(id(1), 1, 1, true), 0, b"late"), Err(StoreError::Busy { .. })));
    drop((chunk, store));
    power.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    store.restore(id(1), version(1)).unwrap();
    check_content(&store.find(id(1)).unwrap(), &pattern(70_000, 1));
    put(&store.find(id(1)).unwrap(), &token(id(1), 1, 2, false), 0, b"x").unwrap();
    drop(store);
    power.power_cut(|| true);
    let (store, events) = open(&disk, Path::new(ROOT));
    quarantine(&store, &events, id(1), 2);
    events.take_all();
    store.restore(id(1), version(2)).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), present_event(2, true))]));
}

#[test]
fn quarantine_move_is_atomic_under_power_cut() {
    for (is_restore, survives, cut) in [
        (false, false, true),
        (false, true, true),
        (false, false, false),
        (true, false, true),
        (true, true, true),
        (true, false, false),
    ] {
        let mut outcomes = BTreeMap::new();
        for steps in 0..20 {
            let memory = MemoryDisk::new(u64::MAX);
            let failing_disk = failing_disk(&memory);
            let disk: Arc<dyn Disk> = failing_disk.clone();
            let (store, events) = open(&disk, Path::new(ROOT));
            fill(&store, id(0x2a), 3, &pattern(100_000, 5));
            if is_restore {
                quarantine(&store, &events, id(0x2a), 3);
            }
            failing_disk.remaining.store(steps, Ordering::Relaxed);
            if is_restore {
                drop(store.restore(id(0x2a), version(3)));
            } else {
                quarantine(&store, &events, id(0x2a), 3);
            }
            let finished = failing_disk.remaining.load(Ordering::Relaxed) > 0;
            drop(store);
            if cut {
                memory.power_cut(|| survives);
            }
            let disk: Arc<dyn Disk> = Arc::new(memory);
            let (store, events) = open(&disk, Path::new(ROOT));
            let case = format!("restore {is_restore}, after {steps} steps");
            let in_place = store.find(id(0x2a)).is_some();
            assert_eq!(list_quarantined(&store).len(), usize::from(!in_place), "{case}");
            assert_eq!(files(&*disk, "quarantine").len(), 2 * usize::from(!in_place), "{case}");
            assert_eq!(files(&*disk, "2a").len(), 2 * usize::from(in_place), "{case}");
            assert!(files(&*disk, "damaged").is_empty(), "{case}");
            assert_eq!(events.take(9), PendingReport::Incremental(vec![]), "{case}");
            if finished {
                assert_eq!(in_place, is_restore, "{case}");
                break;
            }
            if !in_place {
                store.restore(id(0x2a), version(3)).unwrap();
            }
            check_content(&store.find(id(0x2a)).unwrap(), &pattern(100_000, 5));
            *outcomes.entry(in_place).or_insert(0) += 1;
        }
        assert_eq!(outcomes.len(), 2, "both are seen: {outcomes:?}");
    }
}

#[test]
fn power_cut_during_purge_leaves_only_complete_copies() {
    for steps in 0..8 {
        for survives in [false, true] {
            let memory = MemoryDisk::new(u64::MAX);
            let failing_disk = failing_disk(&memory);
            let disk: Arc<dyn Disk> = failing_disk.clone();
            let (store, events) = open(&disk, Path::new(ROOT));
            for chunk in [1, 2] {
                fill(&store, id(chunk), 3, b"kept");
                quarantine(&store, &events, id(chunk), 3);
            }
            failing_disk.remaining.store(steps, Ordering::Relaxed);
            store.disks()[0].space().purge_quarantine(UNTIL);
            drop(store);
            memory.power_cut(|| survives);
            let disk: Arc<dyn Disk> = Arc::new(memory);
            let (store, _) = open(&disk, Path::new(ROOT));
            for (replica, at, _) in list_quarantined(&store) {
                store.restore(replica, version(at)).unwrap();
                assert_eq!(get(&store.find(replica).unwrap(), 0, 9).unwrap(), b"kept");
            }
            assert!(files(&*disk, "quarantine").is_empty(), "nothing is left over");
        }
    }
}

#[test]
fn purge_is_rate_limited_and_takes_only_expired_copies() {
    let (_, _, store, events) = memory(u64::MAX);
    for chunk in 0..40 {
        fill(&store, id(chunk), 1, b"x");
        quarantine(&store, &events, id(chunk), 1);
    }
    let disk = &store.disks()[0];
    disk.space().purge_quarantine(UNTIL - 1);
    assert_eq!(disk.quarantine().totals(), (40, 40));
    let remaining = [0, 1, 2, 3].map(|_| {
        disk.space().purge_quarantine(u64::MAX);
        disk.quarantine().totals().1
    });
    assert_eq!(remaining, [24, 8, 0, 0]);
}

#[test]
fn write_purges_quarantine_instead_of_failing() {
    let (memory, disk, store, events) = memory(10 << 20);
    for chunk in 0..8 {
        fill(&store, id(chunk), 1, &pattern(1 << 20, 1));
        let copy = QuarantineTarget { replica: id(chunk), version: version(1) };
        command::quarantine(&store, &events, copy, UNTIL + chunk);
    }
    let chunk_disk = &store.disks()[0];
    chunk_disk.probe();
    chunk_disk.space().purge_quarantine(0);
    assert_eq!(chunk_disk.quarantine().totals().1, 8, "free space suffices, so nothing is purged");
    let chunk = store.find_or_place(id(100)).unwrap();
    let create = token(id(100), 1, 1, true);
    let big = pattern(4 << 20, 2);
    put(&chunk, &create, 0, &big).unwrap();
    let remaining: Vec<_> = list_quarantined(&store).iter().map(|(replica, ..)| *replica).collect();
    assert_eq!(remaining, [4, 5, 6, 7].map(id), "the earliest to expire were purged");
    chunk_disk.space().consume(u64::MAX);
    let next = store.find_or_place(id(101)).unwrap();
    put(&next, &token(id(101), 1, 1, true), 0, &big[..3 << 20]).unwrap();
    assert_eq!(chunk_disk.quarantine().totals(), (0, 0));
    let refused =
        store.find_or_place(id(102)).and_then(|chunk| put(&chunk, &token(id(102), 1, 1, true), 0, &big));
    assert!(matches!(refused, Err(StoreError::NoSpace { .. })), "{refused:?}");
    memory.set_capacity(5 << 20);
    chunk_disk.probe();
    assert!(files(&*disk, "quarantine").is_empty() && !chunk_disk.failed());
    check_content(&chunk, &big);
}

#[test]
fn low_space_purges_earliest_expiry_first() {
    let (memory, _, store, events) = memory(10 << 20);
    for chunk in 0..8 {
        fill(&store, id(chunk), 1, &pattern(1 << 20, 1));
        let copy = QuarantineTarget { replica: id(chunk), version: version(1) };
        command::quarantine(&store, &events, copy, UNTIL + chunk);
    }
    let disk = &store.disks()[0];
    disk.probe();
    let total = disk.space().total_bytes();
    let free = disk.space().free_bytes();
    memory.set_capacity(total - free + 300_000);
    disk.probe();
    assert!(disk.space().usable_bytes() > 0);
    disk.space().purge_quarantine(0);
    assert_eq!(disk.quarantine().totals().1, 4);
}

#[test]
fn quarantine_works_on_full_disk() {
    let (memory, _, store, events) = memory(10 << 20);
    fill(&store, id(1), 1, &pattern(100_000, 1));
    memory.set_capacity(0);
    store.disks()[0].probe();
    quarantine(&store, &events, id(1), 1);
    assert_eq!(list_quarantined(&store), [(id(1), 1, 100_000)]);
    store.restore(id(1), version(1)).unwrap();
    check_content(&store.find(id(1)).unwrap(), &pattern(100_000, 1));
}

#[test]
fn failed_second_rename_rolls_back_first() {
    let memory = MemoryDisk::new(u64::MAX);
    let failing_disk = failing_disk(&memory);
    let disk: Arc<dyn Disk> = failing_disk.clone();
    let (store, events) = open(&disk, Path::new(ROOT));
    let full = |end| *failing_disk.full_for.lock() = end;
    fill(&store, id(0x2a), 3, b"bytes");
    for end in [".meta", ".data"] {
        full(Some(end));
        quarantine(&store, &events, id(0x2a), 3);
        let reported = events.take_all();
        assert!(!reported.values().any(|event| *event == CopyEvent::Lost), "it is not done: {reported:?}");
        assert_eq!(get(&store.find(id(0x2a)).unwrap(), 0, 9).unwrap(), b"bytes");
        assert!(files(&*disk, "quarantine").is_empty());
    }
    put(&store.find(id(0x2a)).unwrap(), &token(id(0x2a), 3, 4, false), 0, b"BY").unwrap();
    full(None);
    quarantine(&store, &events, id(0x2a), 4);
    for end in [".data", ".meta"] {
        full(Some(end));
        assert!(matches!(store.restore(id(0x2a), version(4)), Err(StoreError::NoSpace { .. })));
        assert_eq!(list_quarantined(&store), [(id(0x2a), 4, 5)]);
        assert!(store.find(id(0x2a)).is_none() && files(&*disk, "2a").is_empty());
    }
    full(None);
    assert!(!store.disks()[0].failed());
    store.restore(id(0x2a), version(4)).unwrap();
    assert_eq!(get(&store.find(id(0x2a)).unwrap(), 0, 9).unwrap(), b"BYtes");
}

#[test]
fn restore_replaces_only_older_copy() {
    let (_, disk, store, events) = memory(u64::MAX);
    fill(&store, id(1), 5, b"five");
    quarantine(&store, &events, id(1), 5);
    for (at, bytes) in [(5, b"as new"), (6, b"newer!")] {
        fill(&store, id(1), at, bytes);
        let refused = store.restore(id(1), version(5));
        assert!(matches!(refused, Err(StoreError::NotOlder { have, .. }) if have == version(at)));
        assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), bytes);
        store.find(id(1)).unwrap().delete().unwrap();
        store.remove_if_gone(&store.find(id(1)).unwrap());
    }
    fill(&store, id(1), 4, b"four");
    events.take_all();
    store.restore(id(1), version(5)).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), present_event(5, false))]));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), b"five");
    assert_eq!(list_quarantined(&store), [(id(1), 4, 4)]);
    assert_eq!(store.disks()[0].copies(), 1);
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 9).unwrap(), b"five");
}

#[test]
fn broken_copy_survives_quarantine_and_yields_to_restore() {
    let (disk, store, events) = damaged(|disk, data, _| flip(disk, &data, 66_000));
    quarantine(&store, &events, id(0x2a), 1);
    store.restore(id(0x2a), version(1)).unwrap();
    assert!(get(&store.find(id(0x2a)).unwrap(), 66_000, 10).is_err(), "it was damaged before the quarantine");
    events.take_all();
    quarantine(&store, &events, id(0x2a), 1);
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
    let create = token(id(0x2a), 1, 1, true);
    let created = put(&store.find(id(0x2a)).unwrap(), &create, 0, b"x");
    assert!(matches!(created, Err(StoreError::Broken { .. })), "{created:?}");

    // A good older copy is in quarantine; it is not restored while its sidecar is damaged.
    let [data, meta] = ["data", "meta"]
        .map(|extension| Path::new(ROOT).join(format!("quarantine/000000000000002a.v0.{UNTIL}.{extension}")));
    drop(store);
    let (_, other, elsewhere, others_events) = memory(u64::MAX);
    fill(&elsewhere, id(0x2a), 0, b"good");
    quarantine(&elsewhere, &others_events, id(0x2a), 0);
    for path in [&data, &meta] {
        disk.write_whole(path, &other.read_whole(path).unwrap()).unwrap();
    }
    flip(&*disk, &meta, 24);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert!(matches!(store.restore(id(0x2a), version(0)), Err(StoreError::Broken { .. })));
    let created = put(&store.find(id(0x2a)).unwrap(), &create, 0, b"x");
    assert!(matches!(created, Err(StoreError::Broken { .. })), "{created:?}");
    flip(&*disk, &meta, 24);
    store.restore(id(0x2a), version(0)).unwrap();
    assert_eq!(get(&store.find(id(0x2a)).unwrap(), 0, 9).unwrap(), b"good");
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(get(&store.find(id(0x2a)).unwrap(), 0, 9).unwrap(), b"good");
}

#[test]
fn foreign_files_in_quarantine_are_ignored() {
    let (_, disk, store, events) = memory(u64::MAX);
    fill(&store, id(1), 1, b"x");
    quarantine(&store, &events, id(1), 1);
    drop(store);
    let names = [
        "holiday.jpg",
        "0000000000000001.data",
        "0000000000000001.v1.data",
        "0000000000000001.p49.v1.5.data",
        "0000000000000002.v1.5.data",
    ];
    for name in names {
        disk.open(&Path::new(ROOT).join("quarantine").join(name), OpenMode::CreateNew).unwrap();
    }
    let (store, events) = open(&disk, Path::new(ROOT));
    assert_eq!(list_quarantined(&store), [(id(1), 1, 1)]);
    store.disks()[0].space().purge_quarantine(u64::MAX);
    assert_eq!(files(&*disk, "quarantine").len(), names.len());
    // Two copies with the same name get expiry times one second apart.
    for _ in 0..2 {
        fill(&store, id(3), 1, b"y");
        quarantine(&store, &events, id(3), 1);
    }
    assert_eq!(list_quarantined(&store).len(), 2);
}
