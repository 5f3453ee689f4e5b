//! Tests of appends.

use super::*;
use crate::pure::file::write::append;

#[test]
fn append_is_dropped_with_preceding_lost_data() {
    let (mut cluster, mut a) = (Cluster::new(3), file());
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    for (seed, is_sent) in [(1, true), (2, false)] {
        let append = Append::new(&a, pattern(MIB, seed).into(), TimeNs::from_raw(3), cluster.now);
        cluster.run(1, &mut a, append).unwrap();
        while is_sent && let Step::Do(action) = SendFull.next(&mut a, cluster.now) {
            cluster.step(1, &mut a, action).unwrap();
        }
    }
    // The masters no longer know the chunk, and the client requests a new grant because its server is down.
    cluster.rows.clear();
    cluster.servers.get_mut(&1).unwrap().down = true;
    drop(fsync(&mut cluster, 1, &mut a));
    assert!(matches!(sync_error(&mut a, &mut mark), Some(ClientError::Lost(Loss::LeaseTaken))));
    assert_eq!(
        cluster.read(1, &mut a, 0, 2 * MIB as u64).unwrap().len(),
        0,
        "neither append extends the file"
    );
}

#[test]
fn concurrent_appends_never_overlap() {
    let mut cluster = Cluster::new(2);
    let mut files = [file(), file()];
    files.iter_mut().for_each(|file| cluster.open(file));
    let mut expected = Vec::new();
    for round in 0..60u8 {
        let client = usize::from(round % 3 == 0);
        let record = [round + 1; 200];
        expected.extend_from_slice(&record);
        let other = 1 - client;
        // The masters recall the lease from its holder.
        release(&mut cluster, other as u32 + 1, &mut files[other]).unwrap();
        let data = Bytes::copy_from_slice(&record);
        let append = Append::new(&files[client], data, TimeNs::from_raw(3), cluster.now);
        let appended = cluster.run(client as u32 + 1, &mut files[client], append).unwrap();
        assert_eq!(appended.offset, u64::from(round) * 200);
    }
    for (client, file) in files.iter_mut().enumerate() {
        close(&mut cluster, client as u32 + 1, file).unwrap();
    }
    let mut reader = file();
    cluster.open(&mut reader);
    assert_eq!(cluster.read(9, &mut reader, 0, 12_000).unwrap(), expected);
}

#[test]
fn append_across_chunk_boundary_is_atomic() {
    let mut cluster = Cluster::new(2);
    cluster.size = CHUNK_SIZE - 100;
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    let data = pattern(8192, 7);
    let append = Append::new(&a, data.clone().into(), TimeNs::from_raw(3), cluster.now);
    cluster.run(1, &mut a, append).unwrap();
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert!(sync_error(&mut a, &mut mark).is_none());
    assert_eq!(cluster.read(1, &mut a, CHUNK_SIZE - 100, 8192).unwrap(), data);
}

#[test]
fn append_to_new_chunk_survives_full_or_dead_server() {
    for is_full in [false, true] {
        let (mut cluster, mut a) = (Cluster::new(3), file());
        cluster.open(&mut a);
        let mut mark = a.error_cursor();
        let mut expected = Vec::new();
        for number in 0..3 {
            let data = pattern(20_000, number);
            let append = Append::new(&a, data.clone().into(), TimeNs::from_raw(3), cluster.now);
            cluster.run(1, &mut a, append).unwrap();
            expected.extend(data);
        }
        let first = cluster.servers.get_mut(&1).unwrap();
        (first.full, first.down) = (is_full, !is_full);
        fsync(&mut cluster, 1, &mut a).unwrap();
        assert!(sync_error(&mut a, &mut mark).is_none(), "full: {is_full}");
        assert_eq!(cluster.read(1, &mut a, 0, 60_000).unwrap(), expected);
    }
}

#[test]
fn append_under_held_lease_follows_remote_size() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.open(&mut b);
    cluster.write(&mut b, CHUNK_SIZE, b"far behind");
    close(&mut cluster, 2, &mut b).unwrap();
    release(&mut cluster, 2, &mut b).unwrap();
    let append = Append::new(&a, Bytes::from_static(b"record"), TimeNs::from_raw(3), cluster.now);
    assert_eq!(cluster.run(1, &mut a, append).unwrap().offset, CHUNK_SIZE + 10);
}

#[test]
fn append_waits_for_pending_change_before_choosing_offset() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    let mut flush = Flush::new(&a, false, cluster.now);
    let commit = loop {
        match flush.next(&mut a, cluster.now) {
            Step::Do(Action::Commit(job)) => break Action::Commit(job),
            Step::Do(action) => cluster.step(1, &mut a, action).unwrap(),
            other => panic!("{other:?}"),
        }
    };
    cluster.open(&mut b);
    cluster.write(&mut b, CHUNK_SIZE, b"far behind");
    close(&mut cluster, 2, &mut b).unwrap();
    release(&mut cluster, 2, &mut b).unwrap();
    let mut append = Append::new(&a, Bytes::from_static(b"record"), TimeNs::from_raw(3), cluster.now);
    let Step::Do(locate @ Action::Locate(_)) = append.next(&mut a, cluster.now) else { panic!("no locate") };
    cluster.step(1, &mut a, locate).unwrap();
    let held = append.next(&mut a, cluster.now);
    assert!(matches!(held, Step::Wait(Some(_))), "{held:?}");
    cluster.step(1, &mut a, commit).unwrap();
    assert_eq!(cluster.run(1, &mut a, append).unwrap().offset, CHUNK_SIZE + 10);
}

#[test]
fn append_to_damaged_sole_copy_fails_fast_despite_recalls() {
    let mut cluster = Cluster::new(1);
    let (mut a, index) = (file(), ChunkIndex::from_raw(0));
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let chunk = cluster.rows[&index].chunk;
    cluster.servers.get_mut(&1).unwrap().copies.get_mut(&chunk).unwrap().refused = Some(ChunkCause::Damaged);
    let mut append = Append::new(&a, Bytes::from_static(b"record"), TimeNs::from_raw(3), cluster.now);
    let begun = cluster.now;
    let error = loop {
        match append.next(&mut a, cluster.now) {
            Step::Done(result) => break result.unwrap_err(),
            Step::Do(action) => cluster.step(1, &mut a, action).unwrap(),
            Step::Wait(until) => {
                for _ in 0..2 {
                    let recalled = LeaseRelease::recalled(&mut a, index, cluster.now).unwrap();
                    cluster.run(1, &mut a, recalled).unwrap();
                    // The second recall finds a lease that has not been requested yet.
                    assert!(matches!(append.next(&mut a, cluster.now), Step::Wait(_)));
                }
                cluster.now = until.unwrap().max(cluster.now);
            }
        }
        assert!(cluster.now - begun < Duration::from_secs(10), "{:?}", cluster.now - begun);
    };
    assert!(matches!(error, ClientError::Lost(Loss::Unwritable(_))), "{error}");
}

#[test]
fn only_appends_keep_the_committed_part_cacheable() {
    let (mut cluster, mut a) = (Cluster::new(2), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(9000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    let (key, _) = a.cacheable();
    for end in [9000, 9003] {
        cluster.write(&mut a, end, b"log");
        assert_eq!(a.cacheable(), (key, 9000));
    }
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(a.cacheable(), (key, 9006));
    cluster.write(&mut a, 9005, b"over");
    cluster.write(&mut a, 9009, b"log");
    assert_eq!(a.cacheable(), (key + 1, 0));
}

#[test]
fn recall_waits_for_the_rest_of_a_record() {
    const WAIT: Duration = Duration::from_secs(3);
    // The first part ends an inline file, a page, and a chunk.
    for size in [0, 10_000, CHUNK_SIZE - 100] {
        let (mut cluster, mut a) = (Cluster::new(2), file());
        cluster.size = size;
        cluster.open(&mut a);
        let part = |a: &File, seed, now| Append::new(a, pattern(100, seed).into(), TimeNs::from_raw(3), now);
        let first = part(&a, 1, cluster.now).with_rest_within(WAIT);
        assert_eq!(cluster.run(1, &mut a, first).unwrap().offset, size);
        let last = ChunkIndex::from_raw(u32::from(size > 10_000));
        assert!(LeaseRelease::recalled(&mut a, last, cluster.now + WAIT / 2).is_none(), "size {size}");
        assert!(!append::awaits_rest(&a, cluster.now + WAIT));
        let rest = part(&a, 2, cluster.now);
        assert_eq!(cluster.run(1, &mut a, rest).unwrap().offset, size + 100);
        let release = LeaseRelease::recalled(&mut a, last, cluster.now).unwrap();
        cluster.run(1, &mut a, release).unwrap();
        close(&mut cluster, 1, &mut a).unwrap();
        assert_eq!(cluster.read(1, &mut a, size, 300).unwrap(), [pattern(100, 1), pattern(100, 2)].concat());
    }
}
