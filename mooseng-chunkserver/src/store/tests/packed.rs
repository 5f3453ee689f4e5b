//! Tests packed copies: writing, reading, changing, deleting and fetching them.

mod batches;
mod crashes;
mod damage;

use std::thread;

use mooseng_protocol::limits::PACKED_BYTES_MAX;

use super::*;
use crate::control::command::{QuarantineTarget, delete_all, quarantine};
use crate::store::{ContainerLimits, DiskState, PackedCopy, Relocation, Verification, VerifyStatus};

const GIB: u64 = 1 << 30;
const NOW: Duration = Duration::from_secs(100);

fn content(raw: u64, length: usize) -> Vec<u8> {
    (0..length).map(|at| (at as u64 * 7 + at as u64 / 251 + raw * 13) as u8).collect()
}

fn write_all(store: &Store, at: u32, copies: &[(u64, Vec<u8>)]) -> Result<(), StoreError> {
    let sums: Vec<_> = copies.iter().map(|(raw, bytes)| checksum::of_range(id(*raw), 0, bytes)).collect();
    let copies = copies.iter().zip(&sums);
    let copies =
        copies.map(|((raw, bytes), checksums)| PackedCopy { chunk: id(*raw).chunk(), bytes, checksums });
    store.write_packed(0, version(at), &copies.collect::<Vec<_>>())
}

/// Writes version 1 of each copy, with its standard content.
fn write(store: &Store, ids: impl IntoIterator<Item = u64>, length: usize) -> Result<(), StoreError> {
    write_all(store, 1, &ids.into_iter().map(|raw| (raw, content(raw, length))).collect::<Vec<_>>())
}

fn read(store: &Store, raw: u64) -> Result<Vec<u8>, StoreError> {
    let chunk = store.find(id(raw)).ok_or(StoreError::NotFound { part: id(raw) })?;
    Ok([get(&chunk, 0, 1 << 20)?, get(&chunk, 1 << 20, 1 << 20)?].concat())
}

fn packed(store: &Store) -> Vec<u64> {
    store.packed_data().iter().map(|copy| copy.replica.chunk().raw()).collect()
}

fn names(disk: &dyn Disk, directory: &str) -> Vec<String> {
    let paths = disk.list(&Path::new(ROOT).join(directory)).unwrap();
    paths.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
}

fn stage(chunk: &Arc<Chunk>, bytes: &[u8]) -> Result<StagedCopy, StoreError> {
    let mut staged = StagedCopy::begin(Arc::clone(chunk))?;
    for piece in bytes.chunks(256 << 10) {
        staged.append(piece, &checksum::of_range(chunk.id(), staged.length(), piece))?;
    }
    Ok(staged)
}

fn fetch(store: &Store, replica: ReplicaId, at: u32, bytes: &[u8]) -> Result<(), StoreError> {
    stage(&store.find_or_place_for_fetch(replica)?, bytes)?.publish(version(at), false)
}

fn verify(store: &Store, raw: u64) -> Result<VerifyStatus, StoreError> {
    let mut verification = Verification::new(store.find(id(raw)).unwrap());
    loop {
        match verification.step()? {
            VerifyStatus::InProgress => {}
            ended => return Ok(ended),
        }
    }
}

/// Makes the disk full, as the store sees it too.
fn fill(memory: &MemoryDisk, store: &Store) {
    let (total, free) = memory.space(Path::new(ROOT)).unwrap();
    memory.set_capacity(total - free);
    store.disks()[0].probe();
}

fn open_two(disks: &[MemoryDisk; 2]) -> Store {
    let disks = disks.iter().map(|disk| {
        mark(disk, Path::new(ROOT));
        (Arc::new(disk.clone()) as Arc<dyn Disk>, PathBuf::from(ROOT))
    });
    let store = Store::open(disks.collect(), CLUSTER, 0, Arc::default()).unwrap();
    store.set_packing(true);
    store
}

fn relocate(store: &Store, raw: u64, bytes: &[u8]) -> Result<(), StoreError> {
    let old = store.find(id(raw)).unwrap();
    let relocation = Relocation::new(&old, version(1), 1000)?;
    let new = store.place_on_other_disk(&old)?;
    store.relocate(relocation, &new, stage(&new, bytes)?, version(1))
}

#[test]
fn batch_is_durable_and_reported_after_one_sync() {
    let (memory, disk, store, events) = memory(GIB);
    write(&store, [1], 20_000).unwrap();
    let before = memory.syncs();
    write(&store, 2..=50, 20_000).unwrap();
    assert_eq!(memory.syncs() - before, 1);
    let reported = (1..=50).map(|raw| (id(raw), present_event(1, false))).collect();
    assert_eq!(events.take(100), PendingReport::Incremental(reported));
    store.renew_catalogue(&store.disks()[0], 0);
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!((store.list().len(), store.disks()[0].copies()), (50, 50));
    for raw in 1..=50 {
        assert!(read(&store, raw).unwrap() == content(raw, 20_000));
        assert_eq!(verify(&store, raw).unwrap(), VerifyStatus::Verified(20_000));
    }
    assert!(names(&*disk, "01").is_empty());
    assert_eq!(store.disks()[0].unpacked_copies(), 0);
}

#[test]
fn real_files_serve_ranges_and_never_lend_a_container() {
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = open(&(Arc::new(FsDisk) as Arc<dyn Disk>), directory.path());
    write(&store, 1..=3, 300_001).unwrap();
    let (chunk, whole) = (store.find(id(2)).unwrap(), content(2, 300_001));
    for (from, length) in [(0, 1), (65_530, 20), (70_000, 200_000), (299_990, 100_000), (300_001, 10)] {
        let expected = &whole[from..(from + length).min(whole.len())];
        assert!(get(&chunk, from as u64, length as u64).unwrap() == expected, "{from}+{length}");
    }
    let long = chunk.read(NOW, &request(1, 0, 1 << 20), &BufferPool::new(8 << 20)).unwrap();
    assert!(matches!(long.bytes, ReadBytes::File(_)));
    drop(long);
    assert_eq!(verify(&store, 2).unwrap(), VerifyStatus::Verified(300_001));
    assert!(chunk.open_short_circuit(NOW, version(1), false).unwrap().is_none());
    chunk.reconcile(NOW, version(2)).unwrap();
    let lent = chunk.open_short_circuit(NOW, version(1), false).unwrap().unwrap();
    assert_eq!(lent.file.metadata().unwrap().len(), 300_001);
}

#[test]
fn repeated_write_never_changes_a_copy() {
    let (memory, _, store, _) = memory(GIB);
    write(&store, [1, 2], 5000).unwrap();
    let before = memory.syncs();
    write(&store, [2, 1], 5000).unwrap();
    assert_eq!(memory.syncs(), before);
    let other = write_all(&store, 1, &[(0x10, content(0, 10)), (2, content(9, 5000))]);
    assert!(matches!(other, Err(StoreError::Invalid { .. })), "{other:?}");
    assert!(store.find(id(0x10)).is_none());
    assert!(matches!(write_all(&store, 2, &[(1, content(1, 5000))]), Err(StoreError::Stale { .. })));
    put(&store.find(id(1)).unwrap(), &token(id(1), 1, 2, false), 0, b"new").unwrap();
    assert!(matches!(write(&store, [1], 5000), Err(StoreError::Fenced { .. })));
    assert!(read(&store, 1).unwrap().starts_with(b"new"));
    assert!(read(&store, 2).unwrap() == content(2, 5000));
}

#[test]
fn invalid_write_creates_nothing() {
    let (_, _, store, _) = memory(GIB);
    for result in
        [write(&store, [1], 0), write(&store, [1], PACKED_BYTES_MAX + 1), write(&store, [1, 2, 1], 9)]
    {
        assert!(matches!(result, Err(StoreError::Invalid { .. })), "{result:?}");
    }
    for checksums in [&[][..], &[7]] {
        let copy = PackedCopy { chunk: id(1).chunk(), bytes: b"data", checksums };
        assert!(matches!(
            store.write_packed(0, version(1), &[copy]),
            Err(StoreError::DamagedOnTheWay { .. })
        ));
    }
    store.set_disk_state(&store.disks()[0], DiskState::ReadOnly);
    assert!(matches!(write(&store, [1], 9), Err(StoreError::NoSpace { .. })));
    assert!(store.find(id(1)).is_none());
}

#[test]
fn concurrent_repeats_create_each_copy_once() {
    let (_, _, store, _) = memory(GIB);
    thread::scope(|scope| {
        for first in [1, 11, 21, 1] {
            let store = &store;
            scope.spawn(move || write(store, (first..first + 30).rev(), 3000).unwrap());
        }
    });
    assert_eq!((packed(&store), store.disks()[0].copies()), ((1..=50).collect(), 50));
}

#[test]
fn only_an_admitted_change_unpacks() {
    let (_, disk, store, _) = memory(GIB);
    write(&store, 1..=4, 70_000).unwrap();
    let chunk = |raw| store.find(id(raw)).unwrap();
    assert!(matches!(put(&chunk(4), &token(id(4), 2, 3, false), 0, b"x"), Err(StoreError::Stale { .. })));
    chunk(4).sync(NOW, &token(id(4), 1, 1, false)).unwrap();
    put(&chunk(1), &token(id(1), 1, 2, false), 70_000, b"tail").unwrap();
    chunk(2).truncate(NOW, &token(id(2), 1, 2, false), 100).unwrap();
    chunk(3).punch(NOW, &token(id(3), 1, 2, false), WriteDependency::Nothing, 0, 10).unwrap();
    store.close(NOW);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(packed(&store), [4]);
    assert!(read(&store, 1).unwrap() == [&content(1, 70_000)[..], b"tail"].concat());
    assert!(read(&store, 2).unwrap() == content(2, 100));
    assert!(read(&store, 3).unwrap() == [&[0; 10], &content(3, 70_000)[10..]].concat());
}

#[test]
fn deletions_share_a_sync_and_compaction_returns_their_space() {
    let (memory, disk, store, events) = memory(GIB);
    store.limit_containers(ContainerLimits { container_bytes: 4 << 20, step_bytes: 64 << 10, waste_min: 0 });
    write(&store, 1..=40, 20_000).unwrap();
    put(&store.find_or_place(id(99)).unwrap(), &token(id(99), 0, 1, true), 0, b"files").unwrap();
    let victims: Vec<_> = (1..=30).chain([7, 99, 100]).map(id).collect();
    events.take(100);
    let before = memory.syncs();
    delete_all(&store, &events, &victims);
    assert_eq!(memory.syncs() - before, 1);
    let lost = (1..=30).chain([99, 100]).map(|raw| (id(raw), CopyEvent::Lost)).collect();
    assert_eq!(events.take(100), PendingReport::Incremental(lost));
    assert_eq!((store.disks()[0].copies(), store.find(id(1)).is_none()), (10, true));
    for second in 0..60 {
        while store.compact(&store.disks()[0], Duration::from_secs(second)) {}
    }
    assert!(store.disks()[0].pack_totals().bytes < 250_000, "{:?}", store.disks()[0].pack_totals());
    assert!(read(&store, 35).unwrap() == content(35, 20_000));
    memory.power_cut(|| false);
    assert_eq!(packed(&open(&disk, Path::new(ROOT)).0), (31..=40).collect::<Vec<_>>());
}

#[test]
fn fetch_packs_only_small_dense_full_copies_when_allowed() {
    let (_, disk, store, events) = memory(GIB);
    fetch(&store, id(1), 1, &content(1, 5000)).unwrap();
    assert!(!names(&*disk, "").contains(&"packs".to_owned()));
    store.set_packing(true);
    events.take(10);
    fetch(&store, id(2), 3, &content(2, PACKED_BYTES_MAX)).unwrap();
    assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(2), verified_event(3))]));
    let sparse = [content(4, 256 << 10), vec![0; 1 << 16]].concat();
    let files = [(1, content(9, 5000)), (3, content(3, PACKED_BYTES_MAX + 1)), (4, sparse), (5, vec![])];
    files.iter().for_each(|(raw, bytes)| fetch(&store, id(*raw), 2, bytes).unwrap());
    fetch(&store, ReplicaId::new(id(6).chunk(), 1).unwrap(), 1, b"shard").unwrap();
    fetch(&store, id(2), 4, b"newer").unwrap();
    fetch(&store, id(2), 3, b"older").unwrap();
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!((packed(&store), store.disks()[0].copies()), (vec![2], 6));
    assert_eq!(read(&store, 2).unwrap(), b"newer");
    files.iter().for_each(|(raw, bytes)| assert!(read(&store, *raw).unwrap() == *bytes));
}

#[test]
fn disk_with_a_skipped_container_is_not_empty() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new(GIB));
    let (store, _) = open(&disk, Path::new(ROOT));
    write(&store, [1], 9000).unwrap();
    drop(store);
    let twin =
        format!("packs/{}.{:016x}.pack", names(&*disk, "packs")[0].split('.').next().unwrap(), u64::MAX);
    disk.write_whole(&Path::new(ROOT).join(twin), b"from another disk").unwrap();
    let (store, _) = open(&disk, Path::new(ROOT));
    let only = Arc::clone(&store.disks()[0]);
    store.set_disk_state(&only, DiskState::Draining);
    assert!(store.remove_disk(&only, false).unwrap_err().to_string().contains("not loaded"));
    store.remove_disk(&only, true).unwrap();
}

#[test]
fn removed_disk_returns_with_its_packed_copies() {
    let disks = [MemoryDisk::new(GIB), MemoryDisk::new(GIB)];
    let store = open_two(&disks);
    write(&store, 1..=2, 9000).unwrap();
    let first = Arc::clone(&store.disks()[0]);
    assert!(store.remove_disk(&first, false).is_err());
    store.remove_disk(&first, true).unwrap();
    assert!(store.list().is_empty() && read(&store, 1).is_err() && write(&store, [1], 9000).is_err());
    fetch(&store, id(1), 1, &content(1, 9000)).unwrap();
    store.add_disk(&first, crate::store::DiskState::ReadWrite, 0).unwrap();
    assert_eq!(store.disks().iter().map(|disk| disk.copies()).collect::<Vec<_>>(), [1, 1]);
    assert_eq!((first.pack_totals().copies, first.quarantine().totals().1), (1, 1));
    (1..=2).for_each(|raw| assert!(read(&store, raw).unwrap() == content(raw, 9000)));
}

#[test]
fn packed_write_leaves_the_reserve_and_unpacking_half_of_it() {
    let memory = MemoryDisk::new(20 << 20);
    mark(&memory, Path::new(ROOT));
    let disks = vec![(Arc::new(memory.clone()) as Arc<dyn Disk>, PathBuf::from(ROOT))];
    let store = Store::open(disks, CLUSTER, 1 << 20, Arc::default()).unwrap();
    let disk = &store.disks()[0];
    let refused = (1..).find(|raw| write(&store, [*raw], 100_000).inspect(|()| disk.probe()).is_err());
    assert!(store.find(id(refused.unwrap())).is_none());
    assert!((1 << 20..1_200_000).contains(&disk.space().free_bytes()), "{:?}", disk.space().free_bytes());
    let overwrite = |raw| put(&store.find(id(raw)).unwrap(), &token(id(raw), 1, 2, false), 0, b"x");
    let refused = (1..).find(|raw| overwrite(*raw).is_err()).unwrap();
    disk.probe();
    assert!(refused > 3 && disk.space().free_bytes() > 500_000, "{refused} {:?}", disk.space().free_bytes());
    assert!(read(&store, refused).unwrap() == content(refused, 100_000));
}

#[test]
fn deleting_a_few_copies_makes_a_full_disk_writable_again() {
    let memory = MemoryDisk::new(20 << 20);
    mark(&memory, Path::new(ROOT));
    let disks = vec![(Arc::new(memory.clone()) as Arc<dyn Disk>, PathBuf::from(ROOT))];
    let store = Store::open(disks, CLUSTER, 1 << 20, Arc::default()).unwrap();
    let disk = &store.disks()[0];
    let refused =
        (1..).find(|raw| write(&store, [*raw], 20_000).inspect(|()| disk.probe()).is_err()).unwrap();
    store.delete_packed(&(1..refused).step_by(20).map(id).collect::<Vec<_>>());
    for second in 0..20 {
        assert!(
            (0..1000).any(|_| !store.compact(disk, Duration::from_secs(second))),
            "compaction does not end"
        );
        disk.probe();
    }
    write(&store, refused..refused + 30, 20_000).unwrap();
}

#[test]
fn full_disk_keeps_copies_readable_and_deletable() {
    let (memory, disk, store, events) = memory(GIB);
    write(&store, 1..=3, 20_000).unwrap();
    let (total, free) = memory.space(Path::new(ROOT)).unwrap();
    // The store has not measured the disk yet, so its writes fail half-way.
    memory.set_capacity(total - free + 10_000);
    for _ in 0..2 {
        assert!(matches!(write(&store, [4], 20_000), Err(StoreError::NoSpace { .. })));
        let written = put(&store.find(id(1)).unwrap(), &token(id(1), 1, 2, false), 0, b"x");
        assert!(matches!(written, Err(StoreError::NoSpace { .. })), "{written:?}");
        assert!(names(&*disk, "incoming").iter().all(|name| !name.contains("unpacked")));
        fill(&memory, &store);
    }
    store.find(id(2)).unwrap().quarantine_handler().quarantine(version(1), 1000).unwrap();
    delete_all(&store, &events, &[id(3)]);
    assert!(!store.disks()[0].failed());
    memory.power_cut(|| false);
    memory.set_capacity(GIB);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(packed(&store), [1]);
    assert!(read(&store, 1).unwrap() == content(1, 20_000));
}

#[test]
fn copy_is_quarantined_as_soon_as_the_disk_has_space_again() {
    let (memory, _, store, events) = memory(GIB);
    write(&store, [1], 20_000).unwrap();
    fill(&memory, &store);
    memory.set_capacity(GIB);
    quarantine(&store, &events, QuarantineTarget { replica: id(1), version: version(1) }, 1000);
    store.restore(id(1), version(1)).unwrap();
    assert!(read(&store, 1).unwrap() == content(1, 20_000));
}

#[test]
fn failed_sync_fails_the_disk_and_reports_no_copy() {
    let (memory, _, store, events) = memory(GIB);
    write(&store, [1], 100).unwrap();
    events.take(10);
    memory.fail_syncs(true);
    assert!(matches!(write(&store, [2], 100), Err(StoreError::Disk { .. })));
    assert!(store.disks()[0].failed() && store.find(id(2)).is_none());
    assert_eq!(events.take(10), PendingReport::Incremental(vec![]));
}
