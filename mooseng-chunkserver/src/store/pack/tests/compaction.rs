//! When compaction runs, what it frees, and what it does with damaged records.

use super::super::compact::DELAY;
use super::*;

/// One container in which the odd chunks below 10 are deleted.
fn half_deleted() -> (TestDisk, Packs) {
    let disk = TestDisk::new();
    let packs = disk.load();
    packs.append(copies(0..10, 5000)).unwrap();
    packs.delete(&ids((1..10).step_by(2))).unwrap();
    (disk, packs)
}

#[test]
fn compaction_waits_and_then_empties_the_active_container_in_bounded_steps() {
    let (disk, packs) = half_deleted();
    assert_eq!(packs.compact(Duration::ZERO, false).unwrap(), Compaction::default());
    assert_eq!(packs.compact(DELAY / 2, false).unwrap(), Compaction::default());
    let moved: Vec<_> = (0..3).map(|_| packs.compact(DELAY, false).unwrap().moved_bytes).collect();
    assert_eq!(moved, [15_000, 10_000, 0]);
    assert_eq!((disk.containers().len(), packs.totals().compacted_bytes), (1, 25_000));
    assert!(disk.used() < 8192 + 27_000);
    assert!(contents(&packs) == expected(&copies((0..10).step_by(2), 5000)));
}

#[test]
fn compaction_waits_for_the_end_of_a_bulk_deletion_unless_space_is_short() {
    for is_short in [false, true] {
        let (_disk, packs) = half_deleted();
        packs.compact(Duration::ZERO, is_short).unwrap();
        packs.delete(&[id(0)]).unwrap();
        assert_eq!(packs.compact(DELAY, is_short).unwrap().moved_bytes > 0, is_short);
        assert!(packs.compact(DELAY * 2, is_short).unwrap().moved_bytes > 0);
    }
}

#[test]
fn waste_ends_below_the_limit_for_any_share_of_deletions() {
    for percent in [5, 20, 50, 95] {
        let (disk, mut random) = (TestDisk::new(), Random(percent));
        let limits = Limits { container_bytes: 1 << 20, step_bytes: 256 << 10, ..SMALL };
        let packs = disk.load().with_limits(limits);
        packs.append(copies(0..400, 20 << 10)).unwrap();
        let (gone, kept): (Vec<_>, Vec<_>) = (0..400).partition(|_| random.below(100) < percent);
        packs.delete(&ids(gone)).unwrap();
        compact_fully(&packs).unwrap();
        let totals = packs.totals();
        assert!(totals.waste_bytes * 100 <= totals.bytes * 15, "{totals:?}");
        assert!(disk.used() <= kept.len() as u64 * (20 << 10) * 12 / 10, "{totals:?}");
        assert_eq!(totals.compacted_bytes == 0, percent == 5);
        assert!(contents(&disk.load()) == expected(&copies(kept, 20 << 10)));
    }
}

#[test]
fn compaction_starts_only_if_it_can_finish() {
    let (disk, packs) = half_deleted();
    let before = disk.used();
    disk.memory.set_capacity(before + 30_000);
    compact_fully(&packs).unwrap();
    assert_eq!(disk.used(), before);
    disk.memory.set_capacity(before + 51_000);
    compact_fully(&packs).unwrap();
    assert!(disk.used() < 36_000);
}

#[test]
fn damaged_record_stays_damaged_after_a_move_and_a_power_cut() {
    let (disk, packs) = half_deleted();
    disk.flip(&disk.containers()[0], packs.record(id(8)).unwrap().unwrap().offset + 7);
    assert_eq!(compact_fully(&packs).unwrap(), [id(8)]);
    disk.memory.power_cut(|| false);
    assert!(survey(&disk.load()) == (expected(&copies([0, 2, 4, 6], 5000)), vec![8]));
}

#[test]
fn unreadable_container_is_kept_and_retried_later() {
    let (disk, packs) = half_deleted();
    disk.probes.reads_fail.store(true, SeqCst);
    assert_eq!(compact_fully(&packs).unwrap(), [id(0)]);
    disk.probes.reads_fail.store(false, SeqCst);
    assert_eq!(packs.compact(DELAY * 2, false).unwrap(), Compaction::default());
    assert!(packs.compact(Duration::from_secs(3600), false).unwrap().moved_bytes > 0);
    assert_eq!(contents(&packs).len(), 5);
}

#[test]
fn copy_that_changes_during_a_step_is_not_moved() {
    let (disk, packs) = half_deleted();
    packs.compact(Duration::ZERO, false).unwrap();
    std::thread::scope(|scope| {
        let gate = disk.probes.read_gate.lock();
        let step = scope.spawn(|| packs.compact(DELAY, false).unwrap());
        wait_until(|| disk.probes.bytes_read.load(SeqCst) > 0);
        packs.delete(&[id(0)]).unwrap();
        packs.append(vec![copy(2, 2, 10)]).unwrap();
        drop(gate);
        assert_eq!(step.join().unwrap().moved_bytes, 5000);
    });
    let left = [vec![copy(2, 2, 10)], copies([4, 6, 8], 5000)].concat();
    assert!(contents(&packs) == expected(&left) && contents(&disk.load()) == expected(&left));
}

#[test]
fn disk_without_free_space_punches_deleted_records_after_their_last_read() {
    for sealed in [false, true] {
        let disk = TestDisk::new();
        let packs = disk.load().with_limits(Limits { container_bytes: 1 << 20, ..SMALL });
        packs.append(copies(0..10, 20_000)).unwrap();
        packs.append(copies(10..20, 20_000)).unwrap();
        if sealed {
            packs.seal(&mut packs.writer().unwrap()).unwrap();
        }
        disk.memory.set_capacity(disk.used());
        let reader = packs.record(id(1)).unwrap().unwrap();
        packs.delete(&ids([1, 2, 5, 9, 10, 19])).unwrap();
        compact_fully(&packs).unwrap();
        assert!(verified(id(1), &reader).is_some());
        drop(reader);

        compact_fully(&packs).unwrap();
        let punched = disk.probes.bytes_punched.load(SeqCst);
        // Each of the five runs keeps a partial page at both ends.
        assert!((6 * 20_000 - 5 * 2 * 4096..6 * 20_000).contains(&punched), "{punched}");
        compact_fully(&packs).unwrap();
        assert_eq!(disk.probes.bytes_punched.load(SeqCst), punched);
        let kept = expected(&copies([0, 3, 4, 6, 7, 8].into_iter().chain(11..19), 20_000));
        assert!(contents(&packs) == kept);
        disk.memory.power_cut(|| true);
        assert!(contents(&disk.load()) == kept);
    }
}
