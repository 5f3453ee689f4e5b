//! Tests fetching, moving and quarantining many packed copies at once.

use super::*;
use crate::control::command::quarantine_all;
use crate::store::{DiskBalancer, FetchedCopy};

const LENGTH: usize = 5000;

pub(super) fn arrival(store: &Store, raw: u64, bytes: &[u8], moves: bool) -> Result<FetchedCopy, StoreError> {
    let mut chunk = store.find_or_place_like(id(raw), id(0))?;
    let relocation = moves.then(|| Relocation::new(&chunk, version(1), 1000)).transpose()?;
    if moves {
        chunk = store.place_on_other_disk(&chunk)?;
    }
    Ok(FetchedCopy { staged: stage(&chunk, bytes)?, version: version(1), replace: false, relocation })
}

fn arrivals(store: &Store, ids: impl Iterator<Item = u64>, moves: bool) -> Vec<FetchedCopy> {
    ids.map(|raw| arrival(store, raw, &content(raw, LENGTH), moves).unwrap()).collect()
}

pub(super) fn condemn(store: &Store, ids: impl IntoIterator<Item = u64>, until_unix_s: u64) {
    let targets: Vec<_> =
        ids.into_iter().map(|raw| QuarantineTarget { replica: id(raw), version: version(1) }).collect();
    store.set_bundling(true);
    quarantine_all(store, &store.events, &targets, until_unix_s);
}

fn kept(store: &Store) -> Vec<u64> {
    store.in_quarantine(None, usize::MAX).iter().map(|(entry, ..)| entry.replica.chunk().raw()).collect()
}

#[test]
fn fetched_copies_share_a_sync_and_fail_alone() {
    let (memory, disk, store, events) = memory(GIB);
    store.set_packing(true);
    write(&store, [1000], LENGTH).unwrap();
    let batch = arrivals(&store, (1..=200).rev(), false);
    delete_all(&store, &events, &[id(50)]);
    events.take(1000);
    let before = memory.syncs();
    let results = store.publish_all(batch);
    assert_eq!(memory.syncs() - before, 1);
    let failed =
        results.iter().zip((1..=200).rev()).filter_map(|(result, raw)| result.is_err().then_some(raw));
    assert_eq!(failed.collect::<Vec<_>>(), [50]);
    let others = || (1..=200).filter(|raw| *raw != 50);
    assert_eq!(
        events.take(1000),
        PendingReport::Incremental(others().map(|raw| (id(raw), verified_event(1))).collect())
    );
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    others().for_each(|raw| assert!(read(&store, raw).unwrap() == content(raw, LENGTH)));
}

#[test]
fn moved_copies_share_their_syncs_and_a_written_one_stays() {
    let disks = [MemoryDisk::new(GIB), MemoryDisk::new(GIB)];
    let store = open_two(&disks);
    store.set_bundling(true);
    write(&store, 1..=200, LENGTH).unwrap();
    store.set_disk_state(&store.disks()[0], DiskState::Draining);
    let batch = arrivals(&store, 1..=200, true);
    put(&store.find(id(7)).unwrap(), &token(id(7), 1, 2, false), 0, b"new").unwrap();
    let before = disks.each_ref().map(MemoryDisk::syncs);
    let results = store.publish_all(batch);
    // The bundle, its name and the deletion; the first container's directory, its name and the records.
    assert_eq!([disks[0].syncs() - before[0], disks[1].syncs() - before[1]], [3, 3]);
    assert!(results.iter().enumerate().all(|(at, result)| result.is_ok() == (at != 6)));
    assert!(store.list().iter().all(|copy| copy.leaving == (copy.replica == id(7))));
    disks.iter().for_each(|disk| disk.power_cut(|| false));
    let store = open_two(&disks);
    assert_eq!((store.disks()[0].copies(), store.disks()[1].copies(), kept(&store).len()), (1, 199, 199));
    assert!(read(&store, 200).unwrap() == content(200, LENGTH));
}

#[test]
fn quarantined_copies_share_their_syncs_and_are_restored_singly() {
    let (memory, disk, store, events) = memory(GIB);
    write(&store, 1..=1001, LENGTH).unwrap();
    write_all(&store, 2, &[(2000, content(0, 10))]).unwrap();
    events.take(2000);
    let before = memory.syncs();
    condemn(&store, (1..=1000).chain([2000, 3000]), 500);
    // The bundle, its name, and the deletions in two containers.
    assert_eq!(memory.syncs() - before, 4);
    let lost = |raw| (id(raw), CopyEvent::Lost);
    let expected = (1..=1000).map(lost).chain([(id(2000), present_event(2, false)), lost(3000)]);
    assert_eq!(events.take(2000), PendingReport::Incremental(expected.collect()));
    store.restore(id(9), version(1)).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(9), present_event(1, false))]));
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(store.disks()[0].quarantine().totals(), (999 * LENGTH as u64, 999));
    assert!(matches!(store.restore(id(10), version(2)), Err(StoreError::NotKept { .. })));
    store.restore(id(10), version(1)).unwrap();
    assert_eq!(packed(&store), [9, 10, 1001, 2000]);
    [9, 10].into_iter().for_each(|raw| assert!(read(&store, raw).unwrap() == content(raw, LENGTH)));
}

#[test]
fn bundles_and_files_are_listed_and_purged_in_one_order() {
    let (_, disk, store, _) = memory(GIB);
    write(&store, 1..=8, LENGTH).unwrap();
    store.find(id(4)).unwrap().quarantine_handler().quarantine(version(1), 200).unwrap();
    condemn(&store, [1, 5, 7], 300);
    condemn(&store, [2, 3, 6], 100);
    let page = store.in_quarantine(Some((id(3), version(1), 0)), 3);
    assert_eq!(page.iter().map(|(entry, ..)| entry.replica).collect::<Vec<_>>(), [3, 4, 5].map(id));
    let quarantine = store.disks()[0].quarantine();
    assert_eq!((quarantine.last_expiry(), quarantine.delete_expired(99, 16).unwrap()), (300, 0));
    assert_eq!((quarantine.delete_first(1).unwrap(), kept(&store)), (3, vec![1, 4, 5, 7]));
    assert_eq!((quarantine.delete_first(1).unwrap(), kept(&store)), (1, vec![1, 5, 7]));
    store.disks()[0].space().purge_quarantine(300);
    assert_eq!((quarantine.totals(), names(&*disk, "quarantine")), ((0, 0), vec![]));
}

#[test]
fn rot_in_a_bundle_is_never_restored_as_good_data() {
    // In the list of copies, and in the data.
    for at in [40, 100] {
        let (_, disk, store, _) = memory(GIB);
        write(&store, 1..=2, LENGTH).unwrap();
        condemn(&store, [1], 100);
        let path = Path::new(ROOT).join("quarantine/100.1.bundle");
        let mut bytes = disk.read_whole(&path).unwrap();
        assert_eq!((&bytes[..16], bytes.len()), (&b"MNGBUNDL\x01\0\0\0\x01\0\0\0"[..], 56 + LENGTH));
        bytes[at] ^= 1;
        disk.write_whole(&path, &bytes).unwrap();
        let restored = store.restore(id(1), version(1)).and_then(|()| read(&store, 1));
        assert!(matches!(restored, Err(StoreError::Broken { .. })));
        let (store, _) = open(&disk, Path::new(ROOT));
        store.disks()[0].space().purge_quarantine(100);
        assert!(!store.disks()[0].failed() && names(&*disk, "quarantine").is_empty());
    }
}

#[test]
fn balancing_marks_many_packed_copies_at_once() {
    let disks = [MemoryDisk::new(GIB), MemoryDisk::new(100 * GIB)];
    disks[1].set_device(2);
    let store = open_two(&disks);
    write(&store, 1..=300, 100).unwrap();
    disks[0]
        .open(Path::new("/filler"), OpenMode::CreateNew)
        .unwrap()
        .write_all_at(&vec![1; 70 << 20], 0)
        .unwrap();
    store.disks()[0].probe();
    DiskBalancer::default().step(&store, NOW, Some(1));
    assert_eq!(store.list().iter().filter(|copy| copy.leaving).count(), 64, "in the place of one full chunk");
}
