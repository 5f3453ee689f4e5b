//! Tests shards of a chunk stored next to each other and to a full copy.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::BufferPool;
use mooseng_env::disk::OpenMode;
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, ReplicaId};

use super::{
    ROOT, check_content, get, id, memory, open, pattern, put, request, token, verified, verified_event,
    version,
};
use crate::copy_events::{CopyEvent, PendingReport};
use crate::store::{CopyInfo, StagedCopy, Store, StoreError};

fn shard(index: u8) -> ReplicaId {
    ReplicaId::new(id(0x2a).chunk(), index).unwrap()
}

/// Returns the path for a stem and extension.
fn file(stem: &str, extension: &str) -> PathBuf {
    Path::new(ROOT).join(format!("2a/{stem}.{extension}"))
}

/// Writes the full copy and two shards, each with different data.
fn fill(store: &Store) -> [ReplicaId; 3] {
    let all = [id(0x2a), shard(1), shard(48)];
    for one in all {
        let chunk = store.find_or_place(one).unwrap();
        put(&chunk, &token(one, 1, 1, true), 0, &pattern(100_000, one.index())).unwrap();
        chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    }
    all
}

fn holds(store: &Store, one: ReplicaId) -> bool {
    store.find(one).is_some_and(|chunk| {
        get(&chunk, 0, 100_000).is_ok_and(|bytes| bytes == pattern(100_000, one.index()))
    })
}

#[test]
fn shards_and_full_copy_coexist() {
    let (_, _, store, events) = memory(u64::MAX);
    put(&store.find_or_place(shard(1)).unwrap(), &token(shard(1), 1, 1, true), 0, b"part").unwrap();
    assert!(store.find(id(0x2a)).is_none() && store.find(shard(2)).is_none());
    let [whole, first, last] = fill(&store);
    assert!([whole, first, last].into_iter().all(|one| holds(&store, one)));
    assert_eq!(store.list().iter().map(|copy| copy.replica).collect::<Vec<_>>(), [whole, first, last]);
    let chunk = store.find(whole).unwrap();
    events.take_all();
    chunk.delete().unwrap();
    store.remove_if_gone(&chunk);
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(whole, CopyEvent::Lost)]));
    assert!(!holds(&store, whole) && holds(&store, first) && holds(&store, last));
    assert_eq!(store.disks()[0].copies(), 2);
}

#[test]
fn shard_survives_restart_under_its_own_name() {
    let (memory, disk, store, _) = memory(u64::MAX);
    let all = fill(&store);
    let unclean = store.find(shard(1)).unwrap();
    put(&unclean, &token(shard(1), 1, 2, false), 0, b"").unwrap();
    drop((unclean, store));
    memory.power_cut(|| false);
    let (store, events) = open(&disk, Path::new(ROOT));
    assert_eq!(events.take(9), PendingReport::Incremental(vec![]));
    let copy = |shard, at, in_doubt| CopyInfo {
        replica: shard,
        version: version(at),
        in_doubt,
        leaving: false,
        sketch: None,
    };
    assert_eq!(store.list(), [copy(all[0], 1, false), copy(all[1], 2, true), copy(all[2], 1, false)]);
    assert!(all.into_iter().all(|one| holds(&store, one)));
    let mut names = disk.list(&Path::new(ROOT).join("2a")).unwrap();
    names.sort();
    let stems = ["000000000000002a", "000000000000002a.p01", "000000000000002a.p48"];
    let mut expected: Vec<_> = stems.iter().flat_map(|it| [file(it, "data"), file(it, "meta")]).collect();
    expected.sort();
    assert_eq!(names, expected);
}

#[test]
fn misnamed_files_are_moved_aside_and_reported() {
    let names = ["000000000000002a", "000000000000002a.p01", "000000000000002a.p02"];
    // A full copy under a shard's name, a shard under the full copy's, and a shard under another's.
    for (from, to, taken) in [(0, 2, shard(2)), (1, 0, id(0x2a)), (1, 2, shard(2))] {
        let (_, disk, store, _) = memory(u64::MAX);
        let [whole, first, last] = fill(&store);
        drop(store);
        for extension in ["data", "meta"] {
            disk.rename(&file(names[from], extension), &file(names[to], extension)).unwrap();
        }
        let (store, events) = open(&disk, Path::new(ROOT));
        assert_eq!(
            events.take(9),
            PendingReport::Incremental(vec![(taken, CopyEvent::Lost)]),
            "{from} as {to}"
        );
        assert_eq!(holds(&store, whole), to != 0 && from != 0);
        assert_eq!(holds(&store, first), from != 1);
        assert!(holds(&store, last));
        let recreated = put(&store.find_or_place(taken).unwrap(), &token(taken, 1, 1, true), 0, b"x");
        assert!(matches!(recreated, Err(StoreError::Broken { .. })), "{recreated:?}");
    }
}

#[test]
fn broken_shard_does_not_affect_other_shards() {
    let (_, disk, store, _) = memory(u64::MAX);
    let [whole, first, last] = fill(&store);
    drop(store);
    disk.remove(&file("000000000000002a.p01", "meta")).unwrap();
    drop(open(&disk, Path::new(ROOT)));
    let (store, events) = open(&disk, Path::new(ROOT));
    assert!(holds(&store, whole) && holds(&store, last));
    let create = token(first, 1, 1, true);
    let created = put(&store.find_or_place(first).unwrap(), &create, 0, b"hole");
    assert!(matches!(created, Err(StoreError::Broken { .. })), "over starts: {created:?}");
    crate::control::command::delete(&store, &events, first);
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(first, CopyEvent::Lost)]));
    drop(store);
    let (store, _) = open(&disk, Path::new(ROOT));
    put(&store.find_or_place(first).unwrap(), &create, 0, b"next").unwrap();
    assert!(holds(&store, whole) && holds(&store, last));
}

#[test]
fn fetched_shard_is_published_after_crash() {
    let (memory, disk, store, events) = memory(u64::MAX);
    let bytes = pattern(100_000, 5);
    let place = store.find_or_place_for_fetch(shard(7)).unwrap();
    let mut incoming = StagedCopy::begin(Arc::clone(&place)).unwrap();
    let wrong_checksums = incoming.append(&bytes, &checksum::of_range(id(0x2a), 0, &bytes));
    assert!(matches!(wrong_checksums, Err(StoreError::DamagedOnTheWay { .. })), "{wrong_checksums:?}");
    incoming.append(&bytes, &checksum::of_range(shard(7), 0, &bytes)).unwrap();
    incoming.publish(version(3), false).unwrap();
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(shard(7), verified_event(3))]));
    drop((place, store));
    // As if the crash had come between the two renames.
    let aside = Path::new(ROOT).join("incoming/000000000000002a.p07.0.meta");
    disk.rename(&file("000000000000002a.p07", "meta"), &aside).unwrap();
    let (store, _) = open(&disk, Path::new(ROOT));
    assert_eq!(
        store.list(),
        [CopyInfo { replica: shard(7), version: version(3), in_doubt: false, leaving: false, sketch: None }]
    );
    check_content(&store.find(shard(7)).unwrap(), &bytes);
    drop(store);
    memory.power_cut(|| false);
    let (store, _) = open(&disk, Path::new(ROOT));
    check_content(&store.find(shard(7)).unwrap(), &bytes);
}

#[test]
fn file_with_invalid_shard_name_is_ignored() {
    let (_, disk, store, _) = memory(u64::MAX);
    drop(store);
    let strange =
        ["p00", "p49", "p1", "p001"].map(|index| file(&format!("000000000000002a.{index}"), "data"));
    strange.iter().for_each(|path| drop(disk.open(path, OpenMode::CreateNew).unwrap()));
    let (store, events) = open(&disk, Path::new(ROOT));
    assert!(store.list().is_empty());
    assert_eq!(events.take(9), PendingReport::Incremental(vec![]));
    assert!(strange.iter().all(|path| disk.open(path, OpenMode::Read).is_ok()));
}

#[test]
fn empty_write_after_a_hole_extends_the_shard() {
    let ((_, disk, store, _), writer) = (memory(1 << 30), token(shard(2), 0, 1, true));
    let (chunk, end) = (store.find_or_place(shard(2)).unwrap(), 2 * BLOCK_SIZE);
    put(&chunk, &writer, 0, b"data").unwrap();
    put(&chunk, &writer, end, &[]).unwrap();
    let expected = [&b"data"[..], &vec![0; end as usize - 4]].concat();
    assert!(get(&chunk, 0, end).unwrap() == expected);

    // An earlier release has left the file at its old length.
    disk.open(&chunk.disk.layout().data_path(shard(2)), OpenMode::Write).unwrap().set_len(4).unwrap();
    assert!(matches!(get(&chunk, 0, end), Err(StoreError::Broken { .. })));
    let salvaged = store.read_salvaged(&chunk, &request(0, 0, end), &BufferPool::new(1 << 20));
    assert!(verified(shard(2), salvaged.unwrap().unwrap()) == (0, expected));
}
