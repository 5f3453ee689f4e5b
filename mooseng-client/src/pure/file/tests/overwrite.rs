//! Tests of `fdatasync`: when it may defer its commit, and what happens to the deferred commit.

use super::*;
use crate::pure::lease::DelegationId;

const HELD: Option<DelegationId> = Some(DelegationId(1));
const LENGTH: u64 = 300_000;
const FIRST: ChunkIndex = ChunkIndex::from_raw(0);

/// Runs an `fdatasync` with these delegations before and after the sync. Returns its requests.
fn fdatasync(
    cluster: &mut Cluster,
    file: &mut File,
    [before, after]: [Option<DelegationId>; 2],
) -> Vec<&'static str> {
    cluster.log.clear();
    let is_done = Flush::of_data(file, before, cluster.now).is_some_and(|flush| {
        cluster.run(1, file, flush).unwrap();
        file.defer_commit(after)
    });
    if !is_done {
        fsync(cluster, 1, file).unwrap();
    }
    std::mem::take(&mut cluster.log)
}

fn overwrite(cluster: &mut Cluster, file: &mut File, held: [Option<DelegationId>; 2]) -> Vec<&'static str> {
    cluster.write(file, 8192, b"overwritten");
    fdatasync(cluster, file, held)
}

/// Returns a file that was committed under the delegation.
fn delegated() -> (Cluster, File) {
    let (mut cluster, mut a) = (Cluster::new(2), file());
    a.gather_writes();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(LENGTH as usize, 1));
    assert_eq!(fdatasync(&mut cluster, &mut a, [HELD; 2]), ["grant", "write", "commit"]);
    (cluster, a)
}

/// Reads as another client, after all servers have lost power.
fn durable(cluster: &mut Cluster, offset: u64, length: u64) -> Vec<u8> {
    (1..=2).for_each(|server| cluster.power_cut(server));
    let mut b = file();
    cluster.open(&mut b);
    cluster.read(2, &mut b, offset, length).unwrap()
}

#[test]
fn scattered_pages_take_one_request_and_are_durable() {
    let (mut cluster, mut a) = delegated();
    let mut expected = pattern(LENGTH as usize, 1);
    for at in [200_000, 0, 65_000, LENGTH as usize - 4096] {
        expected[at..at + 4096].fill(0);
        cluster.write(&mut a, at as u64, &[0; 4096]);
    }
    assert_eq!(fdatasync(&mut cluster, &mut a, [HELD; 2]), ["write"]);
    assert!(fdatasync(&mut cluster, &mut a, [HELD; 2]).is_empty());
    assert_eq!(durable(&mut cluster, 0, LENGTH), expected);
}

#[test]
fn close_fsync_release_and_expiry_send_the_deferred_commit() {
    let expire = |cluster: &mut Cluster, client, file: &mut File| {
        let expired = WriteBack::of_expired(file, Duration::ZERO, cluster.now).unwrap();
        cluster.run(client, file, expired)
    };
    for finish in [close, fsync, release, expire] {
        let (mut cluster, mut a) = delegated();
        a.mark_dirty(8192, 11, cluster.now);
        assert_eq!(overwrite(&mut cluster, &mut a, [HELD; 2]), ["write"]);
        assert!(a.owes_only_deferred_commit() && !a.is_evictable());
        finish(&mut cluster, 1, &mut a).unwrap();
        assert_eq!(cluster.log, ["commit"]);
        assert!(a.is_clean() && !a.has_deferred_commit() && cluster.size == LENGTH);
    }
}

#[test]
fn each_new_delegation_needs_a_commit_first() {
    let next = Some(DelegationId(2));
    for held in [[None, None], [HELD, None], [HELD, next], [next, next]] {
        let (mut cluster, mut a) = delegated();
        assert_eq!(overwrite(&mut cluster, &mut a, held), ["write", "commit"], "{held:?}");
    }
    let (mut cluster, mut a) = delegated();
    overwrite(&mut cluster, &mut a, [next; 2]);
    assert_eq!(overwrite(&mut cluster, &mut a, [next; 2]), ["write"]);
}

#[test]
fn commit_sent_before_the_delegation_does_not_count() {
    let (mut cluster, mut a) = delegated();
    let next = Some(DelegationId(2));
    cluster.write(&mut a, 0, b"first");
    let mut flush = Flush::new(&a, true, cluster.now);
    let commit = loop {
        match flush.next(&mut a, cluster.now) {
            Step::Do(commit @ Action::Commit(_)) => break cluster.execute(1, commit),
            Step::Do(action) => cluster.step(1, &mut a, action).unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert!(Flush::of_data(&mut a, next, cluster.now).is_none());
    cluster.apply(&mut a, commit);
    assert_eq!(overwrite(&mut cluster, &mut a, [next; 2]), ["write", "commit"]);
}

#[test]
fn growth_is_committed() {
    let (mut cluster, mut a) = delegated();
    cluster.write(&mut a, 0, b"header");
    cluster.write(&mut a, LENGTH - 1, b"ab");
    assert_eq!(fdatasync(&mut cluster, &mut a, [HELD; 2]), ["write", "commit"]);
    assert_eq!(durable(&mut cluster, LENGTH - 1, 10), b"ab");
}

#[test]
fn write_beyond_the_valid_length_of_an_inner_chunk_is_committed() {
    let (mut cluster, mut a) = delegated();
    cluster.write(&mut a, CHUNK_SIZE, b"end");
    fdatasync(&mut cluster, &mut a, [HELD; 2]);
    cluster.write(&mut a, 2 * LENGTH, b"inner");
    assert_eq!(fdatasync(&mut cluster, &mut a, [HELD; 2]), ["write", "commit"]);
    assert_eq!(durable(&mut cluster, 2 * LENGTH, 5), b"inner");
}

#[test]
fn write_into_a_possible_hole_is_committed() {
    let (mut cluster, mut a) = delegated();
    cluster.write(&mut a, 10 * LENGTH, b"end");
    fdatasync(&mut cluster, &mut a, [HELD; 2]);
    a.apply_attr(cluster.attr().with_allocated(Some(1 << 19)), 1000, 1001);
    assert_eq!(overwrite(&mut cluster, &mut a, [HELD; 2]), ["write"]);
    cluster.write(&mut a, 5 * LENGTH, b"hole");
    assert_eq!(fdatasync(&mut cluster, &mut a, [HELD; 2]), ["write", "commit"]);
}

#[test]
fn version_that_excludes_a_server_is_committed() {
    let (mut cluster, mut a) = delegated();
    cluster.servers.get_mut(&1).unwrap().down = true;
    cluster.write(&mut a, 0, b"first");
    assert_eq!(overwrite(&mut cluster, &mut a, [HELD; 2]).last(), Some(&"commit"));
    // Each attempt during the server's grace period has taken a version.
    let row = &cluster.rows[&FIRST];
    assert!(row.committed > 1);
    assert_eq!(row.committed, row.granted);
    assert!(!row.servers.contains(&1));
    assert_eq!(durable(&mut cluster, 0, 5), b"first");
    assert_eq!(durable(&mut cluster, 8192, 11), b"overwritten");
}

#[test]
fn losing_the_lease_loses_no_synced_overwrite() {
    let revoked = |_: &mut File| {};
    let lapsed = |file: &mut File| file.session_lapsed(1);
    let ended = |file: &mut File| file.session_lost(1);
    for learn in [revoked, lapsed, ended] {
        let (mut cluster, mut a) = delegated();
        let mut cursor = a.error_cursor();
        assert_eq!(overwrite(&mut cluster, &mut a, [HELD; 2]), ["write"]);
        cluster.end_lease(1, FIRST);
        cluster.rows.get_mut(&FIRST).unwrap().granted += 1;
        learn(&mut a);
        close(&mut cluster, 1, &mut a).unwrap();
        assert!(sync_error(&mut a, &mut cursor).is_none() && a.is_clean());
        assert_eq!(durable(&mut cluster, 8192, 11), b"overwritten");
    }
}

#[test]
fn later_writes_are_still_reported_as_lost() {
    let (mut cluster, mut a) = delegated();
    let mut cursor = a.error_cursor();
    overwrite(&mut cluster, &mut a, [HELD; 2]);
    cluster.write(&mut a, 0, b"unsynced");
    let send = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, send).unwrap();
    assert!(!a.owes_only_deferred_commit());
    a.session_lost(1);
    assert!(sync_error(&mut a, &mut cursor).is_some());
}

#[test]
fn deferred_commit_does_not_undo_a_foreign_truncation() {
    let (mut cluster, mut a) = delegated();
    overwrite(&mut cluster, &mut a, [HELD; 2]);
    cluster.size = 100;
    close(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.size, 100);
}

#[test]
fn several_chunks_are_synced_separately() {
    let (mut cluster, mut a) = delegated();
    cluster.write(&mut a, CHUNK_SIZE, b"second");
    fdatasync(&mut cluster, &mut a, [HELD; 2]);
    cluster.write(&mut a, CHUNK_SIZE, b"SECOND");
    assert_eq!(overwrite(&mut cluster, &mut a, [HELD; 2]), ["write", "write", "sync", "sync"]);
    assert_eq!(durable(&mut cluster, CHUNK_SIZE, 6), b"SECOND");
}

#[test]
fn only_frequent_overwrites_request_a_delegation() {
    let (mut cluster, mut a) = delegated();
    let at = Duration::from_millis;
    cluster.write(&mut a, 0, b"page");
    let syncs = [(0, 0), (5000, 0), (5100, 0), (5200, 0), (5500, 900), (5900, 500)];
    let wanted = syncs.map(|(now, remaining)| a.wants_delegation(at(remaining), at(now)));
    assert_eq!(wanted, [false, false, true, false, false, true]);
    cluster.write(&mut a, LENGTH, b"growth");
    assert!(!a.wants_delegation(Duration::ZERO, at(6500)));
}

#[test]
fn append_defers_only_in_a_confirmed_tail_under_the_same_delegation() {
    for (has_tails, after, defers) in
        [(true, HELD, true), (false, HELD, false), (true, Some(DelegationId(2)), false)]
    {
        let (mut cluster, mut a) = delegated();
        cluster.has_tails = has_tails;
        let commits = [HELD, HELD, HELD, after].map(|after| {
            let end = a.size();
            cluster.write(&mut a, end, b"log");
            a.wants_delegation(Duration::ZERO, cluster.now);
            fdatasync(&mut cluster, &mut a, [HELD, after]).contains(&"commit")
        });
        assert_eq!(commits, [true, true, true, !defers]);
        fsync(&mut cluster, 1, &mut a).unwrap();
        assert_eq!(durable(&mut cluster, LENGTH, 99), b"log".repeat(4));
    }
}
