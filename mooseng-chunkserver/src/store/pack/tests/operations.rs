//! Appends, reads and deletions, with their costs and on full or failing disks.

use mooseng_env::disk::FsDisk;
use mooseng_protocol::limits::PACKED_BYTES_MAX;

use super::super::format::{Bitmap, Head, Kind, SLOTS_MAX};
use super::*;

#[test]
fn format_is_stable() {
    let name = Name { number: 0x2a, salt: 0x0123_4567_89ab_cdef };
    assert_eq!(name.to_string(), "0000002a.0123456789abcdef.pack");
    assert_eq!(Name::parse("0000002a.0123456789abcdef.pack"), Some(name));
    for other in ["2a.0123456789abcdef.pack", "0000002A.0123456789abcdef.pack", "0000002a.0123456789abcdef"] {
        assert_eq!(Name::parse(other), None);
    }
    let hash =
        |bytes: &[u8], at: u64| xxhash_rust::xxh3::xxh3_64_with_seed(bytes, name.salt ^ at).to_le_bytes();

    let version = ChunkVersion::from_raw(9);
    let entry = Entry { chunk: id(0x0102), version, length: 65_537, offset: 8192, slot: 3 };
    let bytes = entry.encode(Kind::Header, name, 8192);
    assert_eq!(bytes[..24], *b"RH\x03\0\0\x20\0\0\x02\x01\0\0\0\0\0\0\x09\0\0\0\x01\0\x01\0");
    assert_eq!(bytes[24..], hash(&bytes[..24], 8192));
    assert_eq!((entry.data_offset(), entry.end()), (8232, 73_792));
    assert_eq!(entry.encode(Kind::Receipt, name, 0)[..2], *b"RC");
    assert_eq!(Entry::trailer(5).encode(Kind::Trailer, name, 0)[..8], *b"RT\x05\0\0\0\0\0");

    let mut deleted = Bitmap::default();
    deleted.insert(9);
    deleted.insert(SLOTS_MAX - 1);
    let head = Head::encode(name, CLUSTER, &deleted);
    assert_eq!((&head[..16], &head[16..32]), (&b"MNGPACKS\x01\0\0\0\0\0\0\0"[..], &[7; 16][..]));
    assert_eq!((head.len(), head[513], head[2048 + 503], SLOTS_MAX), (4096, 2, 0x80, 16_128));
    assert_eq!(head[1016..1024], hash(&head[512..1016], 512));
}

#[test]
fn unused_disk_stays_untouched() {
    let disk = TestDisk::new();
    let packs = disk.load();
    packs.append(Vec::new()).unwrap();
    packs.delete(&[id(1)]).unwrap();
    compact_fully(&packs).unwrap();
    assert!(packs.record(id(1)).unwrap().is_none());
    assert_eq!((disk.memory.list(Path::new("/")).unwrap(), disk.memory.syncs()), (vec![], 0));
}

#[test]
fn copies_of_every_size_survive_restarts_on_a_real_file_system() {
    let directory = tempfile::tempdir().unwrap();
    let open = |seed| Packs::open(Arc::new(FsDisk), directory.path(), CLUSTER, seed).unwrap();
    let lengths = [0, 1, 31, 4096, 65_535, 65_536, 65_537, PACKED_BYTES_MAX];
    let mut all: Vec<_> = (1..).zip(lengths).map(|(chunk, length)| copy(chunk, 3, length)).collect();
    all.extend(copies(100..700, 333));
    let packs = open(1);
    packs.append(all.clone()).unwrap();
    packs.delete(&ids([2, 100])).unwrap();
    all.retain(|copy| !ids([2, 100]).contains(&copy.chunk));
    assert!(contents(&packs) == expected(&all));
    packs.close();
    assert!(packs.record(id(1)).is_err() && packs.append(copies([9], 1)).is_err());
    assert!(contents(&open(2)) == expected(&all), "from a scan");
    assert!(contents(&open(3)) == expected(&all), "from the index");

    let packs = open(4);
    let record = packs.record(id(8)).unwrap().unwrap();
    packs.delete(&ids(1..700)).unwrap();
    assert!(FsDisk.list(&directory.path().join(PACKS)).unwrap().is_empty());
    assert!(verified(id(8), &record).is_some(), "an open record outlives its container");
}

#[test]
fn invalid_copy_is_rejected() {
    let packs = TestDisk::new().load();
    for bad in [copy(1, 1, PACKED_BYTES_MAX + 1), NewCopy { checksums: vec![], ..copy(1, 1, 5) }] {
        assert_eq!(packs.append(vec![copy(2, 1, 5), bad]).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
    assert_eq!(packs.totals(), Totals::default());
}

#[test]
fn batch_costs_one_sync_and_little_space() {
    let disk = TestDisk::new();
    let packs = disk.try_load().unwrap();
    assert_eq!(disk.syncs_of(|| packs.append(copies(0..100, 20 << 10)).unwrap()), 3, "and two directories");
    assert_eq!(disk.syncs_of(|| packs.append(copies(100..200, 20 << 10)).unwrap()), 1);
    assert!(disk.used() < 200 * (20 << 10) * 101 / 100);
    assert_eq!(disk.syncs_of(|| packs.delete(&ids(0..150)).unwrap()), 1);
    assert_eq!((packs.totals().copies, packs.totals().bytes), (50, disk.used()));
    assert_eq!(disk.syncs_of(|| packs.delete(&ids(0..200)).unwrap()), 1);
    assert_eq!((packs.totals(), disk.containers()), (Totals::default(), vec![]));
}

#[test]
fn container_is_sealed_when_its_slots_run_out() {
    let disk = TestDisk::new();
    let (packs, count) = (disk.try_load().unwrap(), u64::from(SLOTS_MAX) + 1);
    packs.append(copies(0..count, 1)).unwrap();
    packs.delete(&[id(count - 2)]).unwrap();
    let listed = disk.load().list();
    assert_eq!((disk.containers().len(), listed.len() as u64), (2, count - 1));
    assert!(listed.iter().all(|copy| copy.chunk != id(count - 2)));
}

#[test]
fn startup_reads_no_data_of_sealed_containers_and_syncs_once() {
    let disk = TestDisk::new();
    disk.load().append(copies(0..200, 20_000)).unwrap();
    disk.load().delete(&ids([5, 50])).unwrap();
    disk.probes.bytes_read.store(0, SeqCst);
    assert_eq!(disk.syncs_of(|| assert_eq!(disk.load().list().len(), 198)), 1);
    assert!(disk.probes.bytes_read.load(SeqCst) <= disk.containers().len() as u64 * (8192 + 32) + 200 * 32);
    assert_eq!(contents(&disk.load()).len(), 198, "more containers than cached descriptors");
}

/// Holds up the sync of `change(0)` until seven more calls wait, and returns their results.
fn concurrently(
    disk: &TestDisk,
    waiting: impl Fn() -> usize,
    change: impl Fn(u64) -> io::Result<()> + Sync,
) -> Vec<io::Result<()>> {
    let (begun, change) = (disk.probes.syncs_begun.load(SeqCst), &change);
    std::thread::scope(|scope| {
        let gate = disk.probes.sync_gate.lock();
        let mut threads = vec![scope.spawn(|| change(0))];
        wait_until(|| disk.probes.syncs_begun.load(SeqCst) > begun);
        threads.extend((1..8).map(|chunk| scope.spawn(move || change(chunk))));
        wait_until(|| waiting() == 7);
        assert!(threads.iter().all(|thread| !thread.is_finished()), "a call returned before its sync");
        drop(gate);
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[test]
fn concurrent_calls_share_syncs() {
    let disk = TestDisk::new();
    let packs = disk.load();
    packs.append(copies([8], 100)).unwrap();
    let append = |chunk| packs.append(copies([chunk], 100));
    let appends =
        || assert!(concurrently(&disk, || packs.appends.waiting(), append).iter().all(Result::is_ok));
    assert_eq!(disk.syncs_of(appends), 2);
    assert!(contents(&packs) == expected(&copies(0..9, 100)));

    let delete = |chunk| packs.delete(&[id(chunk)]);
    let deletes =
        || assert!(concurrently(&disk, || packs.deletes.waiting(), delete).iter().all(Result::is_ok));
    assert_eq!(disk.syncs_of(deletes), 2);
    disk.memory.power_cut(|| false);
    assert!(contents(&disk.load()) == expected(&copies([8], 100)));
}

#[test]
fn failed_sync_fails_every_caller_and_is_not_retried() {
    let disk = TestDisk::new();
    let packs = disk.load();
    packs.append(copies([8, 9], 100)).unwrap();
    disk.memory.fail_syncs(true);
    let syncs = disk.syncs_of(|| {
        let append = |chunk| packs.append(copies([chunk], 100));
        assert!(concurrently(&disk, || packs.appends.waiting(), append).iter().all(Result::is_err));
        disk.memory.fail_syncs(false);
        assert!(packs.append(copies([1], 100)).is_err() && packs.delete(&[id(8)]).is_err());
    });
    assert_eq!(syncs, 1);
    assert!(contents(&packs) == expected(&copies([8, 9], 100)));
}

#[test]
fn full_disk_refuses_appends_and_allows_deletions() {
    for room in (0..12_000).step_by(97) {
        let disk = TestDisk::new();
        let packs = disk.load();
        packs.append(copies(0..9, 6000)).unwrap();
        disk.memory.set_capacity(disk.used() + room);
        assert_eq!(packs.append(copies(20..30, 1500)).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!((packs.totals().bytes, disk.containers().len()), (disk.used(), 1));
        disk.memory.set_capacity(0);
        packs.delete(&ids((0..3).chain(20..30))).unwrap();
        disk.memory.power_cut(|| room % 2 == 0);

        let packs = disk.load();
        assert!(contents(&packs) == expected(&copies(3..9, 6000)), "room {room}");
        packs.delete(&ids(3..9)).unwrap();
        assert_eq!(disk.used(), 0);
        disk.memory.set_capacity(1 << 20);
        packs.append(copies([1], 10)).unwrap();
    }
}

#[test]
fn threads_append_delete_read_and_compact_together() {
    let disk = TestDisk::new();
    let packs = &disk.load();
    std::thread::scope(|scope| {
        let work = |first: u64| {
            for chunk in (first..first + 200).step_by(2) {
                packs.append(copies([chunk, chunk + 1], 2000)).unwrap();
                packs.delete(&[id(chunk + 1)]).unwrap();
                compact_fully(packs).unwrap();
                assert_eq!(packs.get(id(chunk + 1)), None);
                assert!(verified(id(first), &packs.record(id(first)).unwrap().unwrap()).is_some());
            }
        };
        for thread in 0..4 {
            scope.spawn(move || work(thread * 200));
        }
    });
    assert!(packs.totals().compacted_bytes > 0);
    disk.memory.power_cut(|| false);
    assert!(contents(&disk.load()) == expected(&copies((0..800).step_by(2), 2000)));
}
