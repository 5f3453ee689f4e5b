//! Stops the server at every step of each operation on a packed copy, with and without a power cut.

use super::*;

const LENGTH: usize = 70_000;

/// Runs `act` on copy 2 of three, stopping it after 0, 1, 2 … changes of disk `stopped` until it completes. `check` gets
/// the restarted store and whether `act` had succeeded.
fn at_every_step(
    stopped: usize,
    prepare: impl Fn(&Store),
    act: impl Fn(&Store) -> Result<(), StoreError>,
    check: impl Fn(&Store, bool),
) {
    for steps in 0.. {
        let mut completed = false;
        // No power cut, and cuts that keep none, all and every second of the unsynced sectors.
        for kept in [None, Some([false, false]), Some([true, true]), Some([true, false])] {
            let disks = [MemoryDisk::new(GIB), MemoryDisk::new(GIB)];
            let store = open_two(&disks);
            write(&store, 1..=3, LENGTH).unwrap();
            prepare(&store);
            store.renew_catalogue(&store.disks()[0], 0);
            disks[stopped].kill_after(steps);
            let succeeded = act(&store).is_ok();
            completed = succeeded && !store.disks()[stopped].failed();
            drop(store);
            disks[stopped].kill_after(i64::MAX);
            if let Some(kept) = kept {
                let mut kept = kept.into_iter().cycle();
                disks.iter().for_each(|disk| disk.power_cut(|| kept.next().unwrap()));
            }
            // What the first start decides must survive another cut.
            for _ in 0..2 {
                let store = open_two(&disks);
                println!("after {steps} steps, keeping {kept:?}");
                check(&store, succeeded);
                [1, 3]
                    .into_iter()
                    .for_each(|raw| assert!(read(&store, raw).unwrap() == content(raw, LENGTH)));
                let counted: u64 = store.disks().iter().map(|disk| disk.copies()).sum();
                assert_eq!(counted, store.list().len() as u64);
                let records: u64 = store.disks().iter().map(|disk| disk.pack_totals().copies).sum();
                let in_use =
                    store.list().into_iter().filter(|it| store.find(it.replica).unwrap().lock().packed);
                assert_eq!(records, in_use.count() as u64);
                drop(store);
                disks.iter().for_each(|disk| disk.power_cut(|| false));
            }
        }
        if completed {
            assert!(steps > 0, "the operation does not change the disk");
            return;
        }
        assert!(steps < 200, "the operation never completes");
    }
}

fn published(store: &Store) -> Option<u32> {
    Some(store.find(id(2))?.published()?.0.raw())
}

#[test]
fn overwrite_keeps_the_old_or_the_new_data() {
    let (old, lease) = (content(2, LENGTH), token(id(2), 1, 2, false));
    let act = |store: &Store| {
        let chunk = store.find(id(2)).unwrap();
        put(&chunk, &lease, 0, b"new").and_then(|()| chunk.sync(NOW, &lease))
    };
    at_every_step(
        0,
        |_| (),
        act,
        |store, succeeded| {
            let found = read(store, 2).unwrap();
            assert!(found[3..] == old[3..] && store.disks()[0].damaged().list().is_empty());
            match published(store) {
                Some(1) => assert!(found == old && !succeeded),
                other => assert!(other == Some(2) && (found.starts_with(b"new") || !succeeded)),
            }
        },
    );
}

#[test]
fn quarantine_keeps_the_copy_in_use_or_restorable() {
    let act = |store: &Store| store.find(id(2)).unwrap().quarantine_handler().quarantine(version(1), 1000);
    at_every_step(
        0,
        |_| (),
        act,
        |store, succeeded| {
            let is_quarantined = published(store).is_none();
            assert!(is_quarantined || !succeeded);
            if is_quarantined {
                store.restore(id(2), version(1)).unwrap();
            }
            assert!(read(store, 2).unwrap() == content(2, LENGTH));
            if is_quarantined {
                act(store).unwrap();
            }
        },
    );
}

#[test]
fn move_to_another_disk_leaves_one_good_copy() {
    for stopped in [0, 1] {
        let act = |store: &Store| relocate(store, 2, &content(2, LENGTH));
        at_every_step(
            stopped,
            |_| (),
            act,
            |store, _| {
                assert!(read(store, 2).unwrap() == content(2, LENGTH));
                assert_eq!(store.list().len(), 3);
            },
        );
    }
}

#[test]
fn bundle_keeps_the_copy_in_use_or_restorable() {
    let act = |store: &Store| {
        batches::condemn(store, [2], 1000);
        published(store).map_or(Ok(()), |_| Err(StoreError::NotFound { part: id(2) }))
    };
    let check = |store: &Store, _| {
        assert!(names(&*store.disks()[0].disk, "quarantine").iter().all(|name| !name.ends_with("tmp")));
        if published(store).is_none() {
            store.restore(id(2), version(1)).unwrap();
        }
        assert!(read(store, 2).unwrap() == content(2, LENGTH));
    };
    at_every_step(0, |_| (), act, check);
    let prepare = |store: &Store| {
        write(store, [4], 10).unwrap();
        batches::condemn(store, [2, 4], 1000);
    };
    at_every_step(
        0,
        prepare,
        |store| store.restore(id(2), version(1)),
        |store, succeeded| {
            assert!(published(store).is_some() || !succeeded);
            check(store, succeeded);
            store.find_quarantined(id(4), version(1)).unwrap();
        },
    );
}

#[test]
fn batch_of_moves_leaves_one_good_copy_of_each() {
    let act = |store: &Store| {
        store.set_bundling(true);
        let moves = (1..=3).map(|raw| batches::arrival(store, raw, &content(raw, LENGTH), true));
        store.publish_all(moves.collect::<Result<_, _>>()?).into_iter().collect()
    };
    for stopped in [0, 1] {
        at_every_step(
            stopped,
            |_| (),
            act,
            |store, _| {
                assert!(read(store, 2).unwrap() == content(2, LENGTH));
                assert_eq!(store.list().len(), 3);
            },
        );
    }
}

#[test]
fn fetch_replaces_a_record_atomically() {
    for new in [content(7, 5000), content(7, PACKED_BYTES_MAX + 1)] {
        let act = |store: &Store| fetch(store, id(2), 2, &new);
        at_every_step(
            0,
            |_| (),
            act,
            |store, succeeded| match published(store) {
                Some(1) => assert!(!succeeded && read(store, 2).unwrap() == content(2, LENGTH)),
                other => assert!(other == Some(2) && read(store, 2).unwrap() == new),
            },
        );
    }
}

#[test]
fn deleted_copy_stays_deleted() {
    let act = |store: &Store| store.find(id(2)).unwrap().delete();
    at_every_step(
        0,
        |_| (),
        act,
        |store, succeeded| match published(store) {
            Some(_) => assert!(!succeeded && read(store, 2).unwrap() == content(2, LENGTH)),
            None => assert!(store.find(id(2)).is_none()),
        },
    );
}

#[test]
fn damaged_copy_stays_salvageable() {
    let act = |store: &Store| match verify(store, 2) {
        Err(StoreError::Broken { .. }) => Ok(()),
        other => Err(other.unwrap_err()),
    };
    at_every_step(
        0,
        |store| damage::rot(store, 2, 66_000),
        act,
        |store, _| {
            assert!(matches!(verify(store, 2), Err(StoreError::Broken { .. })));
            assert!(damage::salvage(store, 2, 0).unwrap() == content(2, 1 << 16));
        },
    );
}

#[test]
fn newer_record_wins_over_files_whose_deletion_was_undone() {
    let (memory, disk, store, events) = memory(GIB);
    fetch(&store, id(2), 1, b"files").unwrap();
    delete_all(&store, &events, &[id(2)]);
    store.set_packing(true);
    fetch(&store, id(2), 2, b"record").unwrap();
    memory.power_cut(|| false);
    assert_eq!(names(&*disk, "02").len(), 2);
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!((published(&store), read(&store, 2).unwrap()), (Some(2), b"record".to_vec()));
}
