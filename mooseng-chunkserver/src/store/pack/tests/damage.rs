//! Corruption in each part of a container, and files that are not containers of this disk.

use super::super::format::{Bitmap, ENTRY_SIZE, Head, Kind, RECORDS_OFFSET};
use super::*;

/// One container with two batches, of which chunk 1 is deleted. Returns the live records too.
fn container(sealed: bool) -> (TestDisk, PathBuf, Vec<Entry>) {
    let disk = TestDisk::new();
    let packs = disk.load();
    packs.append(copies(0..3, 90)).unwrap();
    packs.append(copies(3..5, 90)).unwrap();
    packs.delete(&[id(1)]).unwrap();
    if sealed {
        packs.seal(&mut packs.writer().unwrap()).unwrap();
    }
    let (path, entries) = (disk.containers().remove(0), packs.table.lock().entries_in(1));
    (disk, path, entries)
}

#[test]
fn bit_flip_anywhere_damages_at_most_the_copy_that_it_hits() {
    for sealed in [false, true] {
        let length = container(sealed).0.used();
        let in_head = (0..RECORDS_OFFSET).filter(|offset| !(34..500).contains(&(offset % 512)));
        for offset in in_head.chain(RECORDS_OFFSET..length) {
            let (disk, path, entries) = container(sealed);
            disk.flip(&path, offset);
            let is_hit = |entry: &&Entry| (entry.table_offset()..entry.data_offset() + 90).contains(&offset);
            let hit: Vec<_> = entries.iter().filter(is_hit).map(|entry| entry.chunk.raw()).collect();
            let intact = expected(&copies([0, 2, 3, 4].into_iter().filter(|chunk| !hit.contains(chunk)), 90));
            for _ in 0..2 {
                assert!(
                    survey(&disk.load()) == (intact.clone(), hit.clone()),
                    "sealed {sealed}, byte {offset}"
                );
            }
        }
    }
}

#[test]
fn invalid_copy_of_the_bitmap_is_repaired_at_startup() {
    let (disk, path, _) = container(true);
    for offset in [512, 4096 + 512] {
        disk.flip(&path, offset);
        assert!(contents(&disk.load()) == expected(&copies([0, 2, 3, 4], 90)));
    }
    let bytes = disk.memory.read_whole(&path).unwrap();
    assert!(bytes[..4096] == bytes[4096..8192]);
}

#[test]
fn loss_of_the_whole_head_loses_no_copy() {
    let (disk, path, _) = container(false);
    disk.memory.open(&path, OpenMode::Write).unwrap().write_all_at(&[0; 8192], 0).unwrap();
    assert!(contents(&disk.load()) == expected(&copies(0..5, 90)));
}

#[test]
fn record_without_any_valid_entry_hides_no_other() {
    let (disk, path, entries) = container(false);
    disk.flip(&path, entries[0].offset.into());
    disk.flip(&path, entries[1].end().next_multiple_of(512));
    assert!(contents(&disk.load()) == expected(&copies(2..5, 90)));
}

#[test]
fn truncated_container_keeps_its_whole_records() {
    for length in (0..container(true).0.used()).filter(|length| length % 509 == 0 || *length > 8100) {
        let (disk, path, entries) = container(true);
        disk.memory.open(&path, OpenMode::Write).unwrap().set_len(length).unwrap();
        let whole = entries.iter().filter(|entry| entry.end() <= length).map(|entry| entry.chunk.raw());
        let whole = expected(&copies(whole, 90));
        assert!(contents(&disk.load()) == whole && contents(&disk.load()) == whole, "length {length}");
    }
}

#[test]
fn file_content_cannot_imitate_a_record() {
    for knows_salt in [false, true] {
        let disk = TestDisk::new();
        let name = Name::new(1, if knows_salt { 0 } else { 99 });
        let (offset, inner) = (RECORDS_OFFSET + 2 * ENTRY_SIZE as u64, copy(66, 1, 10));
        let entry =
            Entry { chunk: inner.chunk, version: inner.version, length: 10, offset: offset as u32, slot: 1 };
        let header = entry.encode(Kind::Header, name, offset);
        let data = [&[0; 28][..], &header, &inner.checksums[0].to_le_bytes(), &inner.data].concat();
        let outer = vec![copy_of(1, 1, data)];
        disk.load().append(outer.clone()).unwrap();
        if !knows_salt {
            disk.flip(&disk.containers()[0], RECORDS_OFFSET);
        }
        assert!(contents(&disk.load()) == expected(&outer));
    }
}

#[test]
fn newer_format_is_refused_and_left_alone() {
    let (disk, path, _) = container(false);
    let name = Name::parse(path.file_name().unwrap().to_str().unwrap()).unwrap();
    let mut newer = Head::encode(name, CLUSTER, &Bitmap::default());
    newer[8] = 2;
    let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&newer[..504], name.salt);
    newer[504..512].copy_from_slice(&hash.to_le_bytes());
    disk.memory.open(&path, OpenMode::Write).unwrap().write_all_at(&newer, 0).unwrap();
    let before = disk.memory.read_whole(&path).unwrap();
    let error = disk.try_load().unwrap_err().to_string();
    assert!(error.contains("has format 2") && error.contains(path.to_str().unwrap()), "{error}");
    assert!(disk.memory.read_whole(&path).unwrap() == before);
}

#[test]
fn container_of_another_cluster_or_disk_is_ignored_and_left_alone() {
    for (number, cluster) in [(u32::MAX, ClusterId::from_bytes([8; 16])), (1, CLUSTER)] {
        let (disk, _, _) = container(false);
        let name = Name { number, salt: 0 };
        let (path, head) =
            (Path::new("/packs").join(name.to_string()), Head::encode(name, cluster, &Bitmap::default()));
        disk.memory.write_whole(&path, &head).unwrap();
        let packs = Packs::open(Arc::new(disk.clone()), Path::new("/"), CLUSTER, 0).unwrap();
        packs.append(copies([9], 90)).unwrap();
        assert!(contents(&packs) == expected(&copies([0, 2, 3, 4, 9], 90)));
        assert!(disk.memory.read_whole(&path).unwrap() == head);
    }
}

#[test]
fn bad_sector_costs_only_its_container_and_only_while_it_lasts() {
    for at in [0, RECORDS_OFFSET, RECORDS_OFFSET + 512] {
        let (disk, _, _) = container(true);
        disk.load().append(copies(7..9, 90)).unwrap();
        let path = disk.containers().into_iter().max().unwrap();
        let before = disk.memory.read_whole(&path).unwrap();
        *disk.probes.bad_byte.lock() = Some((path.clone(), at));
        let (packs, mut all) = (disk.load(), copies([0, 2, 3, 4], 90));
        assert!(contents(&packs) == expected(&all));
        packs.append(vec![copy(7, 2, 50)]).unwrap();
        assert!(disk.memory.read_whole(&path).unwrap() == before);
        *disk.probes.bad_byte.lock() = None;
        all.extend([copy(7, 2, 50), copy(8, 1, 90)]);
        assert!(contents(&disk.load()) == expected(&all));
    }
}

#[test]
fn disk_with_many_unreadable_containers_does_not_load() {
    let disk = TestDisk::new();
    (0..=recover::UNREADABLE_MAX as u64).for_each(|chunk| disk.load().append(copies([chunk], 90)).unwrap());
    disk.probes.reads_fail.store(true, SeqCst);
    assert!(disk.try_load().unwrap_err().to_string().contains("cannot load"));
}

#[test]
fn lack_of_descriptors_at_startup_is_not_taken_for_a_disk_error() {
    let (disk, _, _) = container(true);
    disk.probes.opens_fail.store(true, SeqCst);
    assert_eq!(disk.try_load().unwrap_err().raw_os_error(), Some(libc::EMFILE));
}

#[test]
fn skipped_container_is_counted_until_it_is_removed() {
    let (disk, path, _) = container(true);
    assert_eq!(disk.load().skipped(), 0);
    disk.probes.reads_fail.store(true, SeqCst);
    let packs = disk.load();
    packs.recount_skipped();
    assert_eq!(packs.skipped(), 1);
    disk.memory.remove(&path).unwrap();
    packs.recount_skipped();
    assert_eq!(packs.skipped(), 0);
}

#[test]
fn other_files_are_ignored() {
    let (disk, path, _) = container(true);
    disk.memory.write_whole(&path.with_extension("bak"), b"notes").unwrap();
    assert_eq!((disk.load().list().len(), disk.containers().len()), (4, 2));
}

#[test]
fn copies_of_a_lost_container_are_reported_and_can_be_deleted() {
    let disk = TestDisk::new();
    disk.load().append(copies(0..10, 5000)).unwrap();
    disk.load().delete(&ids(2..10)).unwrap();
    let packs = disk.load();
    disk.memory.remove(&disk.containers()[0]).unwrap();
    assert_eq!(packs.record(id(0)).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!(compact_fully(&packs).unwrap(), ids([0, 1]));
    packs.delete(&[id(0)]).unwrap();
    packs.append(copies([20], 10)).unwrap();
    packs.delete(&[id(1)]).unwrap();
    assert!(contents(&packs) == expected(&copies([20], 10)) && packs.totals().containers == 1);
}
