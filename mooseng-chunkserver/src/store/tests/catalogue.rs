//! Tests that startup uses the catalogue after a clean shutdown, and sidecars otherwise.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::checksum;
use proptest::prelude::*;

use super::{ROOT, flip, get, id, memory, open, put, token, version};
use crate::store::{StagedCopy, Store};

#[test]
fn clean_restart_skips_sidecars_and_detects_damage_on_use() {
    let (_, disk, store, _) = memory(u64::MAX);
    for chunk in [1, 2] {
        put(&store.find_or_place(id(chunk)).unwrap(), &token(id(chunk), 1, 3, true), 0, b"bytes").unwrap();
    }
    store.close(Duration::ZERO);
    drop(store);
    flip(&*disk, &Path::new(ROOT).join("02/0000000000000002.meta"), 20);
    let (store, _) = open(&disk, Path::new(ROOT));
    let versions: Vec<_> = store.list().iter().map(|copy| copy.version).collect();
    assert_eq!(versions, [version(3); 2]);
    assert_eq!(get(&store.find(id(1)).unwrap(), 0, 99).unwrap(), b"bytes");
    assert!(get(&store.find(id(2)).unwrap(), 0, 99).is_err());
    assert_eq!(store.list().len(), 1);
}

#[test]
fn catalogue_is_ignored_for_changed_copies() {
    for loses_power in [false, true] {
        let (power, disk, store, _) = memory(u64::MAX);
        let chunks = [1, 2, 3].map(|chunk| store.find_or_place(id(chunk)).unwrap());
        for chunk in &chunks {
            put(chunk, &token(chunk.id(), 1, 1, true), 0, b"old").unwrap();
        }
        store.close(Duration::ZERO);
        drop((chunks, store));
        let (store, _) = open(&disk, Path::new(ROOT));
        store.find(id(2)).unwrap().delete().unwrap();
        put(&store.find(id(1)).unwrap(), &token(id(1), 1, 2, false), 0, b"new").unwrap();
        let (other, lease) = (store.find_or_place(id(0x102)).unwrap(), token(id(0x102), 1, 1, true));
        put(&other, &lease, 0, b"its first sync is one of the directory").unwrap();
        other.sync(Duration::ZERO, &lease).unwrap();
        drop((other, store));
        if loses_power {
            power.power_cut(|| false);
        }
        let (store, _) = open(&disk, Path::new(ROOT));
        let found: Vec<_> =
            store.list().iter().map(|copy| (copy.replica, copy.version.raw(), copy.in_doubt)).collect();
        assert_eq!(found, [(id(1), 2, loses_power), (id(3), 1, false), (id(0x102), 1, loses_power)]);
    }
}

#[test]
fn copy_that_is_older_than_its_catalogue_entry_joins_no_lease() {
    let (_, disk, store, _) = memory(u64::MAX);
    let [sidecar, aside] = ["01/0000000000000001.meta", "aside"].map(|name| Path::new(ROOT).join(name));
    for at in [1, 3] {
        let chunk = store.find_or_place(id(1)).unwrap();
        put(&chunk, &token(id(1), 1, at, true), 0, b"bytes").unwrap();
        chunk.clean_if_idle(Duration::ZERO, Duration::ZERO).unwrap();
        if at == 1 {
            let file = disk.open(&sidecar, OpenMode::Read).unwrap();
            let mut old = vec![0; file.len().unwrap() as usize];
            file.read_exact_at(&mut old, 0).unwrap();
            disk.write_whole(&aside, &old).unwrap();
        }
    }
    store.close(Duration::ZERO);
    drop(store);
    disk.rename(&aside, &sidecar).unwrap();
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(store.list()[0].version, version(3));
    assert!(put(&store.find(id(1)).unwrap(), &token(id(1), 3, 4, false), 0, b"x").is_err());
    assert_eq!(store.list()[0].version, version(1));
}

#[test]
fn in_doubt_flag_survives_clean_shutdown() {
    let (power, disk, store, _) = memory(u64::MAX);
    put(&store.find_or_place(id(1)).unwrap(), &token(id(1), 1, 1, true), 0, b"x").unwrap();
    drop(store);
    power.power_cut(|| true);
    for _ in 0..2 {
        let (store, _) = open(&disk, Path::new(ROOT));
        assert!(store.list()[0].in_doubt);
        store.close(Duration::ZERO);
    }
}

#[test]
fn parallel_scan_matches_sidecars_to_copies() {
    let (_, disk, store, _) = memory(u64::MAX);
    let ids: Vec<_> = (1..600).map(|chunk| id(chunk << 8)).collect();
    for (replica, version) in ids.iter().zip(1..) {
        put(&store.find_or_place(*replica).unwrap(), &token(*replica, 1, version, true), 0, b"x").unwrap();
    }
    store.close(Duration::ZERO);
    drop(store);
    disk.remove(&Path::new(ROOT).join("incoming/catalogue")).unwrap();
    flip(&*disk, &Path::new(ROOT).join("00/0000000000010000.meta"), 20);
    let (store, _) = open(&disk, Path::new(ROOT));
    let found: Vec<_> = store.list().iter().map(|copy| (copy.replica, copy.version.raw())).collect();
    let expected: Vec<_> =
        ids.iter().copied().zip(1..).filter(|(replica, _)| *replica != id(0x1_0000)).collect();
    assert_eq!(found, expected);
}

/// Chunks of three ranges.
const CHUNKS: [u64; 5] = [1, 2, 5000, 5001, 9000];

/// Applies an operation to a copy or the catalogue, ignoring refusals.
fn change(store: &Store, case: u8, chunk: usize, at: u32) {
    let replica = id(CHUNKS[chunk]);
    let found = store.find(replica);
    match (case, &found) {
        (0..=2, _) => {
            let chunk = store.find_or_place(replica).unwrap();
            put(&chunk, &token(replica, 1, at, true), 0, b"bytes").ok();
        }
        (8, Some(chunk)) => drop(chunk.reconcile(Duration::ZERO, version(at))),
        (3, Some(chunk)) => chunk.clean_if_idle(Duration::ZERO, Duration::ZERO).unwrap(),
        (4, _) => {
            let place = store.find_or_place_for_fetch(replica).unwrap();
            let mut incoming = StagedCopy::begin(Arc::clone(&place)).unwrap();
            incoming.append(b"more", &checksum::of_range(replica, 0, b"more")).unwrap();
            incoming.publish(version(at), false).ok();
            store.remove_if_gone(&place);
        }
        (5, Some(chunk)) => chunk.delete().unwrap(),
        (6, Some(chunk)) => drop(chunk.quarantine_handler().quarantine(version(at), u64::MAX)),
        (7, _) => {
            let kept = store
                .in_quarantine(None, usize::MAX)
                .into_iter()
                .map(|(kept, ..)| kept)
                .find(|kept| kept.replica == replica);
            kept.into_iter().for_each(|kept| drop(store.restore(replica, kept.version)));
        }
        _ => store.renew_catalogue(&store.disks()[0], 0),
    }
    found.iter().for_each(|chunk| store.remove_if_gone(chunk));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn catalogue_agrees_with_sidecars_after_any_shutdown(
        runs in prop::collection::vec((prop::collection::vec((0..11u8, 0..CHUNKS.len()), 0..12), 0..4u8), 1..5),
    ) {
        let (power, disk, mut store, _) = memory(u64::MAX);
        let catalogue = Path::new(ROOT).join("incoming/catalogue");
        let mut at = 1;
        for (changes, end) in runs {
            for (case, chunk) in changes {
                at += 1;
                change(&store, case, chunk, at);
            }
            if end == 0 {
                store.close(Duration::ZERO);
            }
            drop(store);
            if end == 1 {
                power.power_cut(|| false);
            }
            let with = open(&disk, Path::new(ROOT)).0.list();
            let kept = disk.read_whole(&catalogue);
            disk.remove(&catalogue).ok();
            // The second open finds clean what the first recovered.
            let without = open(&disk, Path::new(ROOT)).0.list();
            prop_assert_eq!(with, without);
            if let Ok(bytes) = kept {
                disk.write_whole(&catalogue, &bytes).unwrap();
            }
            store = open(&disk, Path::new(ROOT)).0;
        }
    }
}
