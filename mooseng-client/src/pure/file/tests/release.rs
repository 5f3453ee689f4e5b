//! Tests of releasing and losing write leases.

use super::*;

#[test]
fn lost_lease_affects_only_its_chunk() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    for index in 0..3u64 {
        cluster.write(&mut a, index * CHUNK_SIZE, b"data");
    }
    let send = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, send).unwrap();
    cluster.end_lease(1, ChunkIndex::from_raw(1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    let error = sync_error(&mut a, &mut mark);
    assert!(matches!(error, Some(ClientError::Lost(Loss::LeaseTaken))), "{error:?}");
    let committed = |index| cluster.rows[&ChunkIndex::from_raw(index)].committed > 0;
    assert!(committed(0) && !committed(1) && committed(2));
}

#[test]
fn inline_write_and_first_chunk_lease_do_not_deadlock() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"small");
    let mut first = Flush::new(&a, true, cluster.now);
    let Step::Do(inline) = first.next(&mut a, cluster.now) else { panic!("nothing to do") };
    // Before the masters reply, the file grows and another thread starts to flush it.
    cluster.write(&mut a, 5000, b"more");
    let mut second = Flush::new(&a, true, cluster.now);
    let step = second.next(&mut a, cluster.now);
    assert!(matches!(step, Step::Wait(_)), "the masters refuse one of both: {step:?}");
    let event = cluster.execute(1, inline);
    a.apply(event, EventTime::new(cluster.now, 50, 51)).unwrap();
    cluster.run(1, &mut a, second).unwrap();
    cluster.run(1, &mut a, first).unwrap();
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, 0, 5).unwrap(), b"small");
    assert_eq!(cluster.read(2, &mut b, 5000, 4).unwrap(), b"more");
}

#[test]
fn requested_lease_is_not_released_unused() {
    let mut cluster = Cluster::new(2);
    let (mut a, chunk) = (file(), ChunkIndex::from_raw(0));
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let mut append = Append::new(&a, Bytes::from_static(b"record"), TimeNs::from_raw(3), cluster.now);
    let Step::Do(grant @ Action::Grant(..)) = append.next(&mut a, cluster.now) else { panic!("no grant") };
    // Another client wants the lease that was just released, or the one being granted.
    assert!(LeaseRelease::recalled(&mut a, chunk, cluster.now).is_none());
    cluster.step(1, &mut a, grant).unwrap();
    for what in ["cut", "locate"] {
        let Step::Do(action) = append.next(&mut a, cluster.now) else { panic!("no {what}") };
        assert!(LeaseRelease::recalled(&mut a, chunk, cluster.now).is_none(), "during the {what}");
        cluster.step(1, &mut a, action).unwrap();
    }
    assert_eq!(cluster.run(1, &mut a, append).unwrap().offset, 10_000);
    let recalled = LeaseRelease::recalled(&mut a, chunk, cluster.now).unwrap();
    cluster.run(1, &mut a, recalled).unwrap();
    assert!(a.has_no_lease(chunk) && a.is_clean());
    assert_eq!(cluster.size, 10_006);
}

#[test]
fn lease_is_not_released_while_distant_copies_are_prepared() {
    let mut cluster = Cluster::new(2);
    let (mut a, chunk) = (file(), ChunkIndex::from_raw(0));
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let mut b = file();
    b.set_timers(crate::pure::rpc::Timers::FIRST_CONTACT);
    cluster.open(&mut b);
    let mut append = Append::new(&b, Bytes::from_static(b"record"), TimeNs::from_raw(3), cluster.now);
    let Step::Do(grant @ Action::Grant(..)) = append.next(&mut b, cluster.now) else { panic!("no grant") };
    cluster.step(2, &mut b, grant).unwrap();
    let Step::Do(cut @ Action::Prepare(..)) = append.next(&mut b, cluster.now) else { panic!("no cut") };
    assert!(LeaseRelease::recalled(&mut b, chunk, cluster.now).is_none());
    cluster.step(2, &mut b, cut).unwrap();
    assert_eq!(cluster.run(2, &mut b, append).unwrap().offset, 10_000);
    assert!(LeaseRelease::recalled(&mut b, chunk, cluster.now).is_some());
}

#[test]
fn idle_lease_is_released_while_another_is_pending() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, CHUNK_SIZE, &pattern(10_000, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut a, 0, &pattern(10_000, 2));
    let mut flush = Flush::new(&a, true, cluster.now);
    let Step::Do(grant @ Action::Grant(..)) = flush.next(&mut a, cluster.now) else { panic!("no grant") };
    // The client that holds it may wait for the one that is held here.
    release(&mut cluster, 1, &mut a).unwrap();
    assert!(a.has_no_lease(ChunkIndex::from_raw(1)));
    cluster.step(1, &mut a, grant).unwrap();
    cluster.run(1, &mut a, flush).unwrap();
    assert_eq!(cluster.read(1, &mut a, 0, 10_000).unwrap(), pattern(10_000, 2));
}

#[test]
fn finished_lease_is_released_before_another_syncs() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    for offset in [0, CHUNK_SIZE] {
        cluster.write(&mut a, offset, &pattern(10_000, 1));
    }
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut a, 0, b"on no disk yet");
    close(&mut cluster, 1, &mut a).unwrap();
    let mut all = LeaseRelease::new(&mut a, None, cluster.now);
    let first = all.next(&mut a, cluster.now);
    let Step::Do(release @ Action::ReleaseLeases(_)) = first else { panic!("{first:?}") };
    cluster.step(1, &mut a, release).unwrap();
    assert!(a.has_no_lease(ChunkIndex::from_raw(1)) && !a.has_no_lease(ChunkIndex::from_raw(0)));
    cluster.run(1, &mut a, all).unwrap();
    assert!(a.has_no_lease(ChunkIndex::from_raw(0)));
    cluster.power_cut(1);
    cluster.power_cut(2);
    assert_eq!(cluster.read(2, &mut a, 0, 14).unwrap(), b"on no disk yet");
}

#[test]
fn unknown_lease_is_released_and_not_requested_meanwhile() {
    let mut cluster = Cluster::new(2);
    let (mut a, chunk) = (file(), ChunkIndex::from_raw(0));
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    let mut recalled = LeaseRelease::recalled(&mut a, chunk, cluster.now).unwrap();
    let Step::Do(release @ Action::ReleaseLeases(_)) = recalled.next(&mut a, cluster.now) else {
        panic!("the lease was not released, or another was requested first");
    };
    // The release would undo a grant that overtook it.
    let mut flush = Flush::new(&a, true, cluster.now);
    let step = flush.next(&mut a, cluster.now);
    assert!(matches!(step, Step::Wait(_)), "{step:?}");
    cluster.step(1, &mut a, release).unwrap();
    cluster.run(1, &mut a, flush).unwrap();
    cluster.run(1, &mut a, recalled).unwrap();
    assert!(!a.has_no_lease(chunk), "the lease that came after is another one");
}

#[test]
fn unknown_lease_is_released_during_inline_write() {
    let mut cluster = Cluster::new(2);
    let (mut before, index) = (file(), ChunkIndex::from_raw(0));
    cluster.open(&mut before);
    cluster.write(&mut before, 0, &pattern(10_000, 1));
    let mut flush = Flush::new(&before, true, cluster.now);
    let Step::Do(grant @ Action::Grant(..)) = flush.next(&mut before, cluster.now) else {
        panic!("no grant")
    };
    cluster.step(1, &mut before, grant).unwrap();
    // Nothing was sent under the lease, and this client has evicted the file along with it.
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, b"small");
    let mut flush = Flush::new(&a, true, cluster.now);
    let Step::Do(inline @ Action::WriteInline(_)) = flush.next(&mut a, cluster.now) else {
        panic!("no write")
    };
    // The masters refuse the write and recall the lease, and the write is retried.
    let recalled = LeaseRelease::recalled(&mut a, index, cluster.now).unwrap();
    cluster.run(1, &mut a, recalled).unwrap();
    cluster.step(1, &mut a, inline).unwrap();
    cluster.run(1, &mut a, flush).unwrap();
    assert_eq!(cluster.read(2, &mut a, 0, 5).unwrap(), b"small");
}

#[test]
fn cached_hole_is_invalidated_when_lease_ends() {
    let mut cluster = Cluster::new(1);
    let (mut a, index) = (file(), ChunkIndex::from_raw(0));
    cluster.open(&mut a);
    resize(&mut cluster, 1, &mut a, 20_000);
    assert_eq!(cluster.read(1, &mut a, 0, 4).unwrap(), [0; 4], "a hole");
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    let chunk = cluster.rows[&index].chunk;
    cluster.servers.get_mut(&1).unwrap().copies.get_mut(&chunk).unwrap().refused = Some(ChunkCause::Damaged);
    // The lease ends because the only copy is no longer writable.
    cluster.write(&mut a, 0, b"more");
    drop(fsync(&mut cluster, 1, &mut a));
    assert_eq!(cluster.read(1, &mut a, 0, 4).unwrap(), pattern(4, 1));
}

#[test]
fn waiting_step_wakes_no_waiters() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    let mut first = Flush::new(&a, true, cluster.now);
    let Step::Do(grant) = first.next(&mut a, cluster.now) else { panic!("nothing to do") };
    a.take_wakeup();
    let mut second = Flush::new(&a, true, cluster.now);
    assert!(matches!(second.next(&mut a, cluster.now), Step::Wait(_)));
    assert!(!a.take_wakeup(), "waiters would wake each other forever");
    cluster.step(1, &mut a, grant).unwrap();
    assert!(a.take_wakeup());
    cluster.run(1, &mut a, first).unwrap();
    cluster.run(1, &mut a, second).unwrap();
}
