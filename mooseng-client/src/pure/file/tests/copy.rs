//! Server-side copies: their place among writes, and every way in which one can end.

use std::time::Duration;

use super::*;
use crate::pure::file::write::copy::{self, BeginCopy, CopyJob};

const AT: u64 = MIB as u64;
const MTIME: TimeNs = TimeNs::from_raw(3);

fn opened(code: Option<Code>) -> (Cluster, File) {
    let (mut cluster, mut a) = (Cluster::new(3), file());
    cluster.code = code;
    cluster.open(&mut a);
    (cluster, a)
}

fn begin(cluster: &mut Cluster, file: &mut File, offset: u64) -> Option<CopyJob> {
    let begin = BeginCopy::new(file, offset, true, cluster.now);
    cluster.run(1, file, begin).unwrap()
}

/// Does what the chunkserver does for a job, and returns whether the chain accepted it.
fn serve(cluster: &mut Cluster, job: &CopyJob, data: &[u8]) -> bool {
    let piece = Piece::loose(job.write.piece.offset, Bytes::copy_from_slice(data));
    let write = WriteJob { piece, more: Vec::new(), grant: Arc::clone(&job.write.grant), ..job.write };
    matches!(cluster.execute(1, Action::Write(write)), Event::Wrote(_, Ok(())))
}

fn copy(cluster: &mut Cluster, file: &mut File, offset: u64, data: &[u8]) {
    let job = begin(cluster, file, offset).unwrap();
    assert!(serve(cluster, &job, data));
    assert!(copy::finish(file, job, MTIME, cluster.now).is_none());
}

fn read_elsewhere(cluster: &mut Cluster, offset: u64) -> Vec<u8> {
    let mut b = file();
    cluster.open(&mut b);
    cluster.read(2, &mut b, offset, AT).unwrap()
}

#[test]
fn copied_piece_is_dirty_until_it_expires() {
    let (mut cluster, mut a) = opened(None);
    let data = pattern(MIB, 1);
    copy(&mut cluster, &mut a, AT, &data);
    assert_eq!(a.visible().map(|attr| (attr.size, attr.mtime)), Some((2 * AT, MTIME)));
    assert_eq!((a.buffered(), a.cache_key(), cluster.size), (0, None, 0));
    assert!(cluster.read(1, &mut a, AT, AT).unwrap() == data);
    cluster.now += Duration::from_secs(5);
    let expired = WriteBack::of_expired(&mut a, Duration::from_secs(4), cluster.now).unwrap();
    cluster.run(1, &mut a, expired).unwrap();
    assert_eq!(cluster.log, ["grant", "write", "sync", "commit"]);
    assert!(a.is_durable() && read_elsewhere(&mut cluster, AT) == data);
}

#[test]
fn power_cut_after_copy_is_reported() {
    let (mut cluster, mut a) = opened(None);
    let mut mark = a.error_cursor();
    copy(&mut cluster, &mut a, 0, &pattern(MIB, 1));
    (1..=3).for_each(|server| cluster.power_cut(server));
    assert!(fsync(&mut cluster, 1, &mut a).err().or(sync_error(&mut a, &mut mark)).is_some());
}

#[test]
fn copy_never_overlaps_a_write_in_flight() {
    let (mut cluster, mut a) = opened(None);
    cluster.write(&mut a, AT + 5, b"dirty");
    assert!(begin(&mut cluster, &mut a, AT).is_none(), "it must follow the dirty data");
    close(&mut cluster, 1, &mut a).unwrap();
    let job = begin(&mut cluster, &mut a, AT).unwrap();
    assert!(begin(&mut cluster, &mut a, AT).is_none());
    cluster.write(&mut a, AT + 5, b"later");
    assert!(matches!(Flush::new(&a, false, cluster.now).next(&mut a, cluster.now), Step::Wait(_)));
    copy::redo(&mut a, job, pattern(MIB, 1).into(), MTIME, cluster.now).unwrap();
    close(&mut cluster, 1, &mut a).unwrap();
    let mut expected = pattern(MIB, 1);
    expected[5..10].copy_from_slice(b"later");
    assert!(read_elsewhere(&mut cluster, AT) == expected);
}

#[test]
fn late_server_is_fenced_after_redo() {
    for code in [None, Code::new(1, 1)] {
        let (mut cluster, mut a) = opened(code);
        copy(&mut cluster, &mut a, 0, &pattern(MIB, 1));
        let job = begin(&mut cluster, &mut a, AT).unwrap();
        let piece = Piece::loose(AT, pattern(MIB, 9).into());
        let late = WriteJob { piece, more: Vec::new(), grant: Arc::clone(&job.write.grant), ..job.write };
        copy::redo(&mut a, job, pattern(MIB, 2).into(), MTIME, cluster.now).unwrap();
        fsync(&mut cluster, 1, &mut a).unwrap();
        let Event::Wrote(_, Err(fault)) = cluster.execute(1, Action::Write(late)) else { panic!("accepted") };
        assert_eq!(fault.cause, ChunkCause::Fenced);
        assert!(read_elsewhere(&mut cluster, 0) == pattern(MIB, 1));
        assert!(read_elsewhere(&mut cluster, AT) == pattern(MIB, 2));
    }
}

#[test]
fn recall_waits_for_copy_and_sends_its_redo() {
    let (mut cluster, mut a) = opened(None);
    let mut mark = a.error_cursor();
    copy(&mut cluster, &mut a, 0, &pattern(MIB, 1));
    let job = begin(&mut cluster, &mut a, AT).unwrap();
    let mut recall = LeaseRelease::recalled(&mut a, ChunkIndex::from_raw(0), cluster.now).unwrap();
    assert!(matches!(recall.next(&mut a, cluster.now), Step::Wait(_)));
    cluster.servers.get_mut(&2).unwrap().down = true;
    assert!(!serve(&mut cluster, &job, &pattern(MIB, 2)));
    copy::redo(&mut a, job, pattern(MIB, 2).into(), MTIME, cluster.now).unwrap();
    cluster.run(1, &mut a, recall).unwrap();
    assert!(!a.holds_anything() && sync_error(&mut a, &mut mark).is_none());
    assert!(read_elsewhere(&mut cluster, AT) == pattern(MIB, 2));
}

#[test]
fn success_under_a_replaced_grant_does_not_count() {
    let (mut cluster, mut a) = opened(None);
    let [failed, succeeded] = [0, AT].map(|offset| begin(&mut cluster, &mut a, offset).unwrap());
    assert!(serve(&mut cluster, &succeeded, &pattern(MIB, 2)));
    copy::redo(&mut a, failed, pattern(MIB, 1).into(), MTIME, cluster.now).unwrap();
    close(&mut cluster, 1, &mut a).unwrap();
    assert!(copy::finish(&mut a, succeeded, MTIME, cluster.now).is_some());
    assert_eq!(a.size(), AT);
}

#[test]
fn copy_is_not_replayed_after_its_locks_are_revoked() {
    let (mut cluster, mut a) = opened(None);
    let job = begin(&mut cluster, &mut a, 0).unwrap();
    a.locks_revoked();
    let job = copy::finish(&mut a, job, MTIME, cluster.now).unwrap();
    assert!(copy::redo(&mut a, job, pattern(MIB, 1).into(), MTIME, cluster.now).is_err());
    assert!(!a.holds_anything() && a.size() == 0);
}

#[test]
fn cancelled_copy_changes_nothing() {
    let (mut cluster, mut a) = opened(None);
    let job = begin(&mut cluster, &mut a, 0).unwrap();
    copy::cancel(&mut a, job);
    assert!(a.is_clean() && a.size() == 0);
    release(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log, ["grant", "release"]);
}

#[test]
fn abandoned_copy_leaves_copies_to_be_reconciled_and_shards_lost() {
    for code in [None, Code::new(1, 1)] {
        let (mut cluster, mut a) = opened(code);
        let mut mark = a.error_cursor();
        copy(&mut cluster, &mut a, 0, &pattern(MIB, 1));
        let job = begin(&mut cluster, &mut a, AT).unwrap();
        copy::abandon(&mut a, job);
        release(&mut cluster, 1, &mut a).unwrap();
        let row = &cluster.rows[&ChunkIndex::from_raw(0)];
        assert!(row.granted > row.committed, "the last version has no commit");
        let expected = if code.is_some() { (0, true) } else { (AT, false) };
        assert_eq!((cluster.size, sync_error(&mut a, &mut mark).is_some()), expected);
    }
}

#[test]
fn encoded_chunk_takes_each_piece_once_and_ends_after_a_sync() {
    let (mut cluster, mut a) = opened(Code::new(1, 1));
    copy(&mut cluster, &mut a, AT, &pattern(MIB, 1));
    assert!(a.leases.values().all(|lease| lease.code().is_some()), "whichever piece comes first");
    assert!(begin(&mut cluster, &mut a, AT).is_none());
    let Step::Do(sync) = Flush::new(&a, true, cluster.now).next(&mut a, cluster.now) else {
        panic!("no sync")
    };
    cluster.step(1, &mut a, sync).unwrap();
    let job = begin(&mut cluster, &mut a, 2 * AT).unwrap();
    assert_eq!(cluster.log[..5], ["grant", "write", "sync", "commit", "grant"]);
    assert!(job.write.grant.code().is_none());
}

#[test]
fn full_class_fails_the_copy() {
    let (mut cluster, mut a) = opened(None);
    cluster.no_space_for = Some(ChunkIndex::from_raw(0));
    let begin = BeginCopy::new(&a, 0, true, cluster.now);
    assert!(cluster.run(1, &mut a, begin).unwrap_err().is(FsError::NoSpace));
    assert!(!a.holds_anything());
}

#[test]
fn redo_that_finds_no_space_does_not_extend_the_file() {
    let (mut cluster, mut a) = opened(None);
    let mut mark = a.error_cursor();
    copy(&mut cluster, &mut a, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    let job = begin(&mut cluster, &mut a, AT).unwrap();
    cluster.servers.values_mut().for_each(|server| server.full = true);
    copy::redo(&mut a, job, pattern(MIB, 2).into(), MTIME, cluster.now).unwrap();
    assert!(close(&mut cluster, 1, &mut a).err().or(sync_error(&mut a, &mut mark)).is_some());
    assert_eq!((a.size(), cluster.size), (AT, AT));
}

#[test]
fn servers_copy_only_stored_bytes_of_a_whole_piece() {
    let (mut cluster, mut a) = opened(None);
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    resize(&mut cluster, 1, &mut a, AT + 100);
    resize(&mut cluster, 1, &mut a, 3 * AT);
    cluster.read(1, &mut a, 0, 1).unwrap();
    let spans = |a: &mut File, offset| {
        let ReadStep::Ready(plan) = a.read(offset, AT, cluster.now) else { panic!("not located") };
        let spans = plan.copy_spans()?;
        Some(spans.iter().map(|span| (span.position, span.offset, span.length)).collect::<Vec<_>>())
    };
    assert_eq!(spans(&mut a, 7), Some(vec![(0, 7, AT)]));
    assert_eq!(spans(&mut a, AT), Some(vec![(0, AT, 100)]), "the copies hold truncated bytes");
    assert_eq!(spans(&mut a, 2 * AT + 1), None, "the source ends");
    a.write(9, b"dirty", MTIME);
    assert_eq!(spans(&mut a, 7), None);
}
