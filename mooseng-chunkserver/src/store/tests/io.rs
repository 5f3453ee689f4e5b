//! Tests reads, writes, deletion and publishing of fetched copies.

use super::*;

#[test]
fn idle_copy_is_read_zero_copy() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(FsDisk);
    let (store, _) = open(&disk, dir.path());
    let chunk = store.find_or_place(id(9)).unwrap();
    let token = token(id(9), 1, 1, true);
    let bytes = pattern(300_000, 3);
    put(&chunk, &token, 0, &bytes).unwrap();
    let buffers = BufferPool::new(4 << 20);
    let read = |now| chunk.read(Duration::from_secs(now), &request(1, 1000, 150_000), &buffers).unwrap();
    assert!(matches!(read(100).bytes, ReadBytes::Memory { .. }), "it is being written");
    let result = read(102);
    assert!(matches!(result.bytes, ReadBytes::File(_)));
    let (start, got) = verified(id(9), result);
    assert_eq!(start, 0);
    assert!(got == bytes[..3 * BLOCK_SIZE as usize]);
    let unaligned = chunk.read(Duration::from_secs(102), &request(1, 4096, 131_072), &buffers).unwrap();
    assert!(verified(id(9), unaligned) == (4096, bytes[4096..][..131_072].to_vec()), "it wastes a block");
    chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    drop((chunk, store));
    let (store, _) = open(&disk, dir.path());
    assert_eq!(store.list()[0].version, version(1));
    assert!(!store.list()[0].in_doubt);
    check_content(&store.find(id(9)).unwrap(), &bytes);
}

#[test]
fn in_place_read_needs_full_verified_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(FsDisk);
    let (store, _) = open(&disk, dir.path());
    let (chunk, mut bytes) = (store.find_or_place(id(9)).unwrap(), pattern(150_000, 3));
    put(&chunk, &token(id(9), 1, 1, true), 0, &bytes).unwrap();
    let path = store.disks()[0].layout().data_path(id(9));
    let read = |blocks| {
        // Load the file into the page cache.
        std::fs::read(&path).unwrap();
        chunk
            .read_in_place(Duration::ZERO, &request(1, BLOCK_SIZE, blocks * BLOCK_SIZE), <[u8]>::to_vec)
            .unwrap()
    };
    assert!(read(1).as_deref() == bytes.chunks(BLOCK_SIZE as usize).nth(1));
    assert!(read(2).is_none(), "the copy ends before");
    bytes[70_000] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert!(read(1).is_none());
}

#[test]
fn corrupt_payload_is_never_stored() {
    let (_, _, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(1)).unwrap();
    let token = token(id(1), 1, 1, true);
    put(&chunk, &token, 0, b"good").unwrap();
    let sums = checksum::of_range(id(1), 0, b"good");
    let refused = chunk.write(Duration::ZERO, &token, WriteDependency::Nothing, 0, b"goof", &sums);
    assert!(matches!(refused, Err(StoreError::DamagedOnTheWay { .. })));
    let beyond =
        chunk.write(Duration::ZERO, &token, WriteDependency::Nothing, (64 << 20) - 2, b"good", &sums);
    assert!(matches!(beyond, Err(StoreError::Invalid { .. })));
    assert_eq!(get(&chunk, 0, 10).unwrap(), b"good");
}

#[test]
fn full_disk_refuses_write_and_keeps_data() {
    let (memory, _, store, _) = memory(400_000);
    let chunk = store.find_or_place(id(1)).unwrap();
    let token = token(id(1), 1, 1, true);
    let bytes = pattern(200_000, 1);
    put(&chunk, &token, 0, &bytes).unwrap();
    // First the store's free space count refuses the write; then, with a stale count, the disk does.
    assert!(matches!(put(&chunk, &token, 200_000, &pattern(300_000, 2)), Err(StoreError::NoSpace { .. })));
    memory.set_capacity(1 << 30);
    store.disks()[0].probe();
    memory.set_capacity(300_000);
    assert!(matches!(put(&chunk, &token, 190_000, &pattern(300_000, 2)), Err(StoreError::NoSpace { .. })));
    check_content(&chunk, &bytes);
    put(&chunk, &token, 10, &[9; 100]).unwrap();
    assert_eq!(get(&chunk, 9, 3).unwrap(), [bytes[9], 9, 9]);
    store.disks()[0].space().consume(u64::MAX);
    let other = store.find_or_place(id(2));
    assert!(matches!(other, Err(StoreError::NoSpace { .. })), "{other:?}");
}

#[test]
fn delete_removes_files_and_index_entry() {
    let (_, disk, store, events) = memory(u64::MAX);
    let chunk = store.find_or_place(id(0x2a)).unwrap();
    put(&chunk, &token(id(0x2a), 1, 1, true), 0, b"x").unwrap();
    chunk.delete().unwrap();
    store.remove_if_gone(&chunk);
    assert!(store.find(id(0x2a)).is_none());
    assert!(disk.list(&Path::new(ROOT).join("2a")).unwrap().is_empty());
    assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(0x2a), CopyEvent::Lost)]));
    assert_eq!(store.disks()[0].copies(), 0);
    assert!(matches!(put(&chunk, &token(id(0x2a), 1, 1, true), 0, b"x"), Err(StoreError::Busy { .. })));
}

#[test]
fn fetched_copy_replaces_stale_one_durably() {
    let (memory, disk, store, events) = memory(u64::MAX);
    let chunk = store.find_or_place(id(0x2a)).unwrap();
    put(&chunk, &token(id(0x2a), 1, 1, true), 0, b"stale").unwrap();
    let bytes = pattern(100_000, 5);
    let fetch = |bytes: &[u8]| {
        let mut incoming = StagedCopy::begin(Arc::clone(&chunk)).unwrap();
        incoming.append(bytes, &checksum::of_range(id(0x2a), 0, bytes)).unwrap();
        incoming
    };
    fetch(&bytes).publish(version(3), false).unwrap();
    check_content(&chunk, &bytes);
    fetch(b"older").publish(version(2), false).unwrap();
    assert_eq!(events.take(10), PendingReport::Incremental(vec![(id(0x2a), verified_event(3))]));
    drop(fetch(b"not finished"));
    drop((chunk, store));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(store.list()[0].version, version(3));
    check_content(&store.find(id(0x2a)).unwrap(), &bytes);
    let incoming = Path::new(ROOT).join("incoming");
    assert_eq!(disk.list(&incoming).unwrap(), [incoming.join("births")]);
}

#[test]
fn fetched_copy_stays_sparse() {
    use std::os::unix::fs::MetadataExt as _;
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = open(&(Arc::new(FsDisk) as Arc<dyn Disk>), directory.path());
    let chunk = store.find_or_place(id(1)).unwrap();
    // Holes at the start, in the middle and at the end, one of them across two pieces.
    let mut bytes = vec![0; 4 << 20];
    bytes[1 << 20..(1 << 20) + 100].fill(1);
    bytes[(3 << 20) - 1] = 2;
    let mut incoming = StagedCopy::begin(Arc::clone(&chunk)).unwrap();
    for (piece, offset) in bytes.chunks(1 << 20).zip((0..).step_by(1 << 20)) {
        incoming.append(piece, &checksum::of_range(id(1), offset, piece)).unwrap();
    }
    incoming.publish(version(1), false).unwrap();
    check_content(&chunk, &bytes);
    let data = directory.path().join("01/0000000000000001.data");
    assert_eq!(std::fs::metadata(data).unwrap().blocks() * 512, 2 * 4096);
}

#[test]
fn full_disk_at_startup_hides_no_copy() {
    let (memory, disk, store, _) = memory(1 << 20);
    let token = token(id(1), 0, 1, true);
    let chunk = store.find_or_place(id(1)).unwrap();
    put(&chunk, &token, 0, &pattern(70_000, 3)).unwrap();
    chunk.sync(Duration::ZERO, &token).unwrap();
    drop((chunk, store));
    memory.power_cut(|| false);
    // The table is a hole, which this disk models only as the end of the file; filling it needs free space.
    let meta = Path::new(ROOT).join("01/0000000000000001.meta");
    disk.open(&meta, OpenMode::Write).unwrap().set_len(512).unwrap();
    memory.set_capacity(0);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(store.list().len(), 1);
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 70_000).unwrap(), pattern(70_000, 3));
}

#[test]
fn punch_frees_space_and_keeps_checksums_right() {
    use std::os::unix::fs::MetadataExt as _;

    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(FsDisk);
    let (store, _) = open(&disk, dir.path());
    let (chunk, mut model) = (store.find_or_place(id(9)).unwrap(), pattern(1 << 20, 3));
    put(&chunk, &token(id(9), 1, 1, true), 0, &model).unwrap();
    let punch = |version, offset, length| {
        chunk.punch(
            Duration::ZERO,
            &token(id(9), 1, version, false),
            WriteDependency::Nothing,
            offset,
            length,
        )
    };
    for (offset, length) in [(1001, 900_000), (1_000_003, 200_000)] {
        punch(2, offset, length).unwrap();
        write_model(&mut model, offset, &vec![0; length]);
    }
    assert!(matches!(punch(1, 0, 10), Err(StoreError::Fenced { .. })));
    assert!(matches!(punch(2, 64 << 20, 1), Err(StoreError::Invalid { .. })));
    chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    assert!(std::fs::metadata(store.disks()[0].layout().data_path(id(9))).unwrap().blocks() * 512 < 300_000);
    drop((chunk, store));
    let (store, _) = open(&disk, dir.path());
    check_content(&store.find(id(9)).unwrap(), &model);
}

#[test]
fn synced_punch_survives_power_cut() {
    let (memory, disk, store, _) = memory(u64::MAX);
    let (chunk, token, mut model) =
        (store.find_or_place(id(1)).unwrap(), token(id(1), 1, 1, true), pattern(200_000, 1));
    put(&chunk, &token, 0, &model).unwrap();
    chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    chunk.punch(Duration::ZERO, &token, WriteDependency::Nothing, 70_001, 100_000).unwrap();
    chunk.sync(Duration::ZERO, &token).unwrap();
    model[70_001..170_001].fill(0);
    drop((chunk, store));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    check_content(&store.find(id(1)).unwrap(), &model);
}
