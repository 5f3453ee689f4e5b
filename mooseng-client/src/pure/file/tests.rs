//! Regression tests of the file core against an in-memory cluster, for lost, hidden or duplicated data.

mod append;
mod cluster;
mod copy;
mod encoded;
mod faults;
mod interleavings;
mod overwrite;
mod packed;
mod regions;
mod release;
mod sparse;
mod streams;
mod write_back;

use mooseng_types::{CHUNK_SIZE, ChunkIndex, Code, FsError, SetAttr, TimeNs};

use self::cluster::{Cluster, file};
use super::*;
use crate::Loss;

const MIB: usize = 1 << 20;

fn pattern(length: usize, seed: u8) -> Vec<u8> {
    (0..length).map(|at| (at as u8).wrapping_mul(31).wrapping_add(seed) | 1).collect()
}

fn fsync(cluster: &mut Cluster, client: u32, file: &mut File) -> crate::Result<()> {
    let flush = Flush::new(file, true, cluster.now);
    cluster.run(client, file, flush)
}

fn close(cluster: &mut Cluster, client: u32, file: &mut File) -> crate::Result<()> {
    let flush = Flush::new(file, false, cluster.now);
    cluster.run(client, file, flush)
}

fn release(cluster: &mut Cluster, client: u32, file: &mut File) -> crate::Result<()> {
    let release = LeaseRelease::new(file, None, cluster.now);
    cluster.run(client, file, release)
}

/// Returns the error that a sync reports, if any.
fn sync_error(file: &mut File, mark: &mut ErrorCursor) -> Option<ClientError> {
    file.report_error(mark, Syscall::Sync).err()
}

fn resize(cluster: &mut Cluster, client: u32, file: &mut File, size: u64) {
    let change = SetAttr { size: Some(size), ..SetAttr::default() };
    let truncate = Truncate::new(file, change, cluster.now);
    cluster.run(client, file, truncate).unwrap();
}

#[test]
fn inline_file_with_later_chunk_reads_back() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"small");
    close(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log, ["inline"]);
    let data = pattern(1000, 3);
    cluster.write(&mut a, CHUNK_SIZE + 10, &data);
    assert_eq!(cluster.read(1, &mut a, 0, 5).unwrap(), b"small", "while the other chunk is written");
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.read(1, &mut a, 0, 5).unwrap(), b"small", "while the lease is held");
    release(&mut cluster, 1, &mut a).unwrap();
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, CHUNK_SIZE + 10, 1000).unwrap(), data);
    assert_eq!(cluster.read(2, &mut b, 0, 8).unwrap(), b"small\0\0\0");
}

#[test]
fn commit_uses_only_adopted_version() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    let data = pattern(4 * MIB, 1);
    cluster.write(&mut a, 0, &data);
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut a, 4 * MIB as u64, &pattern(MIB, 2));
    cluster.servers.values_mut().for_each(|server| server.down = true);
    let error = close(&mut cluster, 1, &mut a).err().or(sync_error(&mut a, &mut mark));
    assert!(error.is_some(), "no server could store it");
    cluster.servers.values_mut().for_each(|server| server.down = false);
    cluster.write(&mut a, 5 * MIB as u64, b"later");
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, 0, data.len() as u64).unwrap(), data);
    assert_eq!(cluster.read(2, &mut b, 5 * MIB as u64, 5).unwrap(), b"later");
}

#[test]
fn remote_write_is_visible_after_local_commit() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.size = 2 * CHUNK_SIZE;
    cluster.open(&mut a);
    cluster.open(&mut b);
    let data = pattern(1000, 5);
    assert_eq!(cluster.read(2, &mut b, CHUNK_SIZE, 1000).unwrap(), [0; 1000], "a hole so far");
    cluster.write(&mut a, CHUNK_SIZE, &data);
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut b, 0, b"mine");
    close(&mut cluster, 2, &mut b).unwrap();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, CHUNK_SIZE, 1000).unwrap(), data);
    assert!(b.take_foreign_change());
}

#[test]
fn attributes_racing_local_commit_are_no_remote_change() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    let mut flush = Flush::new(&a, false, cluster.now);
    loop {
        match flush.next(&mut a, cluster.now) {
            Step::Do(action) => {
                let event = cluster.execute(1, action);
                // A `stat` reply arrives between the commit and its reply.
                a.apply_attr(cluster.attr(), 50, 51);
                a.apply(event, EventTime::new(cluster.now, 49, 52)).unwrap();
            }
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(result) => break result.unwrap(),
        }
    }
    assert!(!a.take_foreign_change());
    assert_eq!(a.visible().unwrap().content_version, cluster.content_version);
    cluster.content_version += 1;
    a.apply_attr(cluster.attr(), 60, 61);
    assert!(a.take_foreign_change());
}

#[test]
fn large_commit_is_split_into_batches() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    for index in 0..1500u64 {
        cluster.write(&mut a, index * CHUNK_SIZE, &[index as u8 | 1]);
    }
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log.iter().filter(|name| **name == "commit").count(), 2);
    assert_eq!(cluster.size, 1499 * CHUNK_SIZE + 1);
    let mut b = file();
    cluster.open(&mut b);
    for index in [0u64, 1023, 1024, 1499] {
        assert_eq!(cluster.read(2, &mut b, index * CHUNK_SIZE, 1).unwrap(), [index as u8 | 1]);
    }
}

/// Writes a chunk while one server of its chain is unreachable for `away`. Returns the chunk's servers and how long the
/// writer waited.
fn written_while_away(away: Duration) -> (Vec<u32>, Duration) {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut a, 0, &pattern(MIB, 2));
    let mut flush = Flush::new(&a, true, cluster.now);
    let begun = cluster.now;
    loop {
        cluster.servers.get_mut(&2).unwrap().down = cluster.now < begun + away;
        match flush.next(&mut a, cluster.now) {
            Step::Do(action) => {
                let event = cluster.execute(1, action);
                let at = EventTime::new(cluster.now, 1, 2);
                a.apply(event, at).unwrap();
            }
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(result) => break result.unwrap(),
        }
    }
    (cluster.rows[&ChunkIndex::from_raw(0)].servers.clone(), cluster.now - begun)
}

/// Returns the next background action.
fn next_action(cluster: &Cluster, file: &mut File) -> Action {
    match SendFull.next(file, cluster.now) {
        Step::Do(action) => action,
        other => panic!("{other:?}"),
    }
}

#[test]
fn inline_data_is_synced_before_promotion_commits() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"precious");
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut a, 5000, b"more");
    close(&mut cluster, 1, &mut a).unwrap();
    assert!(cluster.inline.is_none());
    cluster.power_cut(1);
    cluster.power_cut(2);
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, 0, 8).unwrap(), b"precious");
}

#[test]
fn truncate_drops_data_and_extension_reads_zeros() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    for size in [1000, 5000] {
        resize(&mut cluster, 1, &mut a, size);
        assert_eq!(a.size(), size);
    }
    cluster.write(&mut a, 9000, b"end");
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let mut expected = pattern(1000, 1);
    expected.resize(9000, 0);
    expected.extend_from_slice(b"end");
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, 0, 10_000).unwrap(), expected);
}

/// Writes far beyond the end of a file whose copies still have old data there, and cuts the power of both servers just
/// before `action`. Returns the final content.
fn cut_then_power_cut(action: &str) -> Vec<u8> {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(60_000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    resize(&mut cluster, 1, &mut a, 1000);
    cluster.write(&mut a, 40_000, b"x");
    let mut flush = Flush::new(&a, true, cluster.now);
    let mut cut = false;
    loop {
        match flush.next(&mut a, cluster.now) {
            Step::Do(next) => {
                if !cut && format!("{next:?}").starts_with(action) {
                    cluster.power_cut(1);
                    cluster.power_cut(2);
                    cut = true;
                }
                let event = cluster.execute(1, next);
                a.apply(event, EventTime::new(cluster.now, 50, 51)).unwrap();
            }
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(_) => break,
        }
    }
    assert!(cut, "there was no {action}");
    cluster.write(&mut a, 50_000, b"y");
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let mut b = file();
    cluster.open(&mut b);
    cluster.read(2, &mut b, 0, 60_000).unwrap()
}

#[test]
fn dirty_inline_file_sees_remote_writes() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 2000, b"mine");
    cluster.open(&mut b);
    cluster.write(&mut b, 0, b"small");
    close(&mut cluster, 2, &mut b).unwrap();
    cluster.open(&mut a);
    assert_eq!(cluster.read(1, &mut a, 0, 5).unwrap(), b"small");
    fsync(&mut cluster, 1, &mut a).unwrap();
    let mut c = file();
    cluster.open(&mut c);
    assert_eq!(cluster.read(3, &mut c, 0, 5).unwrap(), b"small");
    assert_eq!(cluster.read(3, &mut c, 2000, 4).unwrap(), b"mine");
}

fn fails_soon_where_the_only_copy_is(refused: ChunkCause) {
    let mut cluster = Cluster::new(1);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    let chunk = cluster.rows[&ChunkIndex::from_raw(0)].chunk;
    cluster.servers.get_mut(&1).unwrap().copies.get_mut(&chunk).unwrap().refused = Some(refused);
    cluster.write(&mut a, 100, b"more");
    cluster.write(&mut a, CHUNK_SIZE, b"other");
    let begun = cluster.now;
    fsync(&mut cluster, 1, &mut a).unwrap();
    let error = sync_error(&mut a, &mut mark);
    assert!(matches!(error, Some(ClientError::Lost(Loss::Unwritable(_)))), "{error:?}");
    assert!(cluster.now - begun < Duration::from_secs(10), "{:?}", cluster.now - begun);
    assert!(a.is_clean());
    assert!(sync_error(&mut a, &mut mark).is_none());
    assert_eq!(cluster.read(1, &mut a, CHUNK_SIZE, 5).unwrap(), b"other");

    cluster.write(&mut a, 100, b"again");
    let begun = cluster.now;
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert!(matches!(sync_error(&mut a, &mut mark), Some(ClientError::Lost(Loss::Unwritable(_)))));
    assert!(cluster.now - begun < Duration::from_secs(1), "the grace period has already passed");
}

#[test]
fn reopen_sees_remote_truncation_after_local_write() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(68_000, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.open(&mut b);
    resize(&mut cluster, 1, &mut a, 6000);
    cluster.write(&mut b, 2000, &pattern(20_000, 2));
    cluster.open(&mut b);
    assert_eq!(b.size(), 22_000, "before it is sent");
    let mut send = Flush::only_send(&b, cluster.now);
    loop {
        match send.next(&mut b, cluster.now) {
            Step::Do(action) => {
                cluster.open(&mut b);
                assert_eq!(b.size(), 22_000, "while {action:?} is under way");
                let event = cluster.execute(2, action);
                b.apply(event, EventTime::new(cluster.now, 500, 501)).unwrap();
            }
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(result) => break result.unwrap(),
        }
    }
    cluster.open(&mut b);
    assert_eq!(b.size(), 22_000, "before it is committed");
    close(&mut cluster, 2, &mut b).unwrap();
    assert_eq!((b.size(), cluster.size), (22_000, 22_000));
}

#[test]
fn inline_truncate_applies_to_remote_content() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"old content");
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, 0, 11).unwrap(), b"old content");
    cluster.write(&mut a, 0, b"NEW");
    close(&mut cluster, 1, &mut a).unwrap();
    resize(&mut cluster, 2, &mut b, 5);
    assert_eq!(cluster.read(2, &mut b, 0, 11).unwrap(), b"NEW c");
}

#[test]
fn stale_inline_write_reply_is_ignored() {
    let mut cluster = Cluster::new(2);
    let (mut a, mut b) = (file(), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"old");
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.open(&mut a);
    cluster.open(&mut b);
    cluster.write(&mut a, 0, b"new");
    let Step::Do(write) = Flush::only_send(&a, cluster.now).next(&mut a, cluster.now) else {
        panic!("nothing to do")
    };
    let result = cluster.execute(1, write);
    resize(&mut cluster, 2, &mut b, 0);
    cluster.open(&mut a);
    a.apply(result, EventTime::new(cluster.now, 500, 501)).unwrap();
    resize(&mut cluster, 1, &mut a, 3);
    assert_eq!(cluster.read(1, &mut a, 0, 3).unwrap(), [0; 3]);
}

fn encoded() -> (Cluster, File) {
    let (mut cluster, mut a) = (Cluster::new(2), file());
    cluster.code = Code::new(1, 1);
    cluster.open(&mut a);
    (cluster, a)
}
