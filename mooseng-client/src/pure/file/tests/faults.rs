//! Tests of server faults and the reporting of lost data.

use super::*;

#[test]
fn fsync_reports_loss_of_unsynced_data() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    assert!(sync_error(&mut a, &mut mark).is_none());
    cluster.power_cut(1);
    cluster.power_cut(2);
    let outcome = fsync(&mut cluster, 1, &mut a);
    let error = sync_error(&mut a, &mut mark).or(outcome.err());
    assert!(matches!(error, Some(ClientError::Lost(Loss::Interrupted))), "{error:?}");
    let data = pattern(MIB, 2);
    cluster.write(&mut a, 0, &data);
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert!(sync_error(&mut a, &mut mark).is_none(), "the file stays usable");
    assert_eq!(cluster.read(1, &mut a, 0, MIB as u64).unwrap(), data);
}

#[test]
fn interrupted_copy_is_excluded_only_if_another_has_the_data() {
    for (copies, cut, left) in
        [(2, &[1, 2][..], &[1, 2][..]), (2, &[1], &[2]), (3, &[1, 2, 3], &[1, 2, 3]), (3, &[1, 2], &[3])]
    {
        let mut cluster = Cluster::new(3);
        cluster.copies = copies;
        let mut a = file();
        cluster.open(&mut a);
        let mut mark = a.error_cursor();
        cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
        close(&mut cluster, 1, &mut a).unwrap();
        cut.iter().for_each(|server| cluster.power_cut(*server));
        let outcome = fsync(&mut cluster, 1, &mut a);
        assert_eq!(sync_error(&mut a, &mut mark).or(outcome.err()).is_some(), cut == left, "{cut:?}");
        assert_eq!(cluster.rows.values().next().unwrap().servers, left, "{cut:?}");
    }
}

#[test]
fn unreachable_copy_stays_if_the_other_was_interrupted() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.power_cut(1);
    cluster.servers.get_mut(&2).unwrap().down = true;
    assert!(fsync(&mut cluster, 1, &mut a).is_err());
    assert_eq!(cluster.rows.values().next().unwrap().servers, [1, 2]);
}

#[test]
fn unreported_loss_survives_eviction() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.power_cut(1);
    cluster.power_cut(2);
    release(&mut cluster, 1, &mut a).unwrap();
    assert!(a.has_unreported_losses() && a.is_evictable());
    let mut kept = KeptLosses::default();
    kept.keep(&mut a);
    for is_reported_first in [true, false] {
        let mut next = file();
        kept.restore(&mut next);
        let mut mark = next.error_cursor();
        assert_eq!(sync_error(&mut next, &mut mark).is_some(), is_reported_first);
        kept.keep(&mut next);
    }
}

#[test]
fn server_that_lost_unsynced_data_leaves_chain() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    let data = pattern(2 * MIB, 1);
    cluster.write(&mut a, 0, &data);
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.power_cut(1);
    // The writer's read must avoid the copy that lost the data.
    assert_eq!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap(), data);
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert!(sync_error(&mut a, &mut mark).is_none());
    assert_eq!(cluster.rows[&ChunkIndex::from_raw(0)].servers, [2]);
    assert_eq!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap(), data);
}

#[test]
fn close_reports_earlier_power_cut_loss() {
    for cut in [&[1][..], &[2], &[1, 2]] {
        let mut cluster = Cluster::new(2);
        let mut a = file();
        cluster.open(&mut a);
        let mut mark = a.error_cursor();
        let data = pattern(2 * MIB, 1);
        cluster.write(&mut a, 0, &data);
        let send = Flush::only_send(&a, cluster.now);
        cluster.run(1, &mut a, send).unwrap();
        cut.iter().for_each(|server| cluster.power_cut(*server));
        cluster.now += Duration::from_millis(1);
        let outcome = close(&mut cluster, 1, &mut a);
        let error = sync_error(&mut a, &mut mark).or(outcome.err());
        if cut.len() == 2 {
            assert!(matches!(error, Some(ClientError::Lost(Loss::Interrupted))), "{error:?}");
        } else {
            assert!(error.is_none(), "{error:?}");
            assert_eq!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap(), data);
        }
    }
}

#[test]
fn close_verifies_background_commits() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    close(&mut cluster, 1, &mut a).unwrap();
    assert!(a.is_clean() && a.owes_flush(true), "it is not synced yet");
    assert!(!a.owes_flush(false), "a handle without writes needs no flush");
    cluster.power_cut(1);
    cluster.power_cut(2);
    cluster.now += Duration::from_millis(1);
    let outcome = close(&mut cluster, 1, &mut a);
    let error = sync_error(&mut a, &mut mark).or(outcome.err());
    assert!(matches!(error, Some(ClientError::Lost(Loss::Interrupted))), "{error:?}");
    assert!(!a.owes_flush(true));
}

#[test]
fn close_that_writes_needs_no_extra_chain_request() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    let send = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, send).unwrap();
    cluster.now += Duration::from_millis(1);
    cluster.write(&mut a, 2 * MIB as u64, b"end");
    close(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.log, ["grant", "write", "write", "write", "commit"]);
}

#[test]
fn power_cut_after_sync_keeps_all_copies() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    // The copy was marked dirty at the power cut, though everything was synced.
    let chunk = cluster.rows[&ChunkIndex::from_raw(0)].chunk;
    cluster.servers.get_mut(&2).unwrap().copies.get_mut(&chunk).unwrap().interrupted = true;
    cluster.write(&mut a, 100, b"more");
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert_eq!(cluster.rows[&ChunkIndex::from_raw(0)].servers, [1, 2]);
    assert!(cluster.servers.values().all(|server| &server.copies[&chunk].bytes[100..104] == b"more"));
}

#[test]
fn uncommitted_data_of_dead_writer_stays_hidden() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    let send = Flush::only_send(&a, cluster.now);
    cluster.run(1, &mut a, send).unwrap();
    // The writer dies without a commit.
    cluster.end_lease(1, ChunkIndex::from_raw(0));
    let mut b = file();
    cluster.open(&mut b);
    cluster.write(&mut b, 10, b"x");
    cluster.write(&mut b, 8000, b"y");
    fsync(&mut cluster, 2, &mut b).unwrap();
    release(&mut cluster, 2, &mut b).unwrap();
    let mut c = file();
    cluster.open(&mut c);
    let visible = cluster.read(3, &mut c, 0, 8001).unwrap();
    let written: Vec<_> =
        visible.iter().enumerate().filter(|(_, byte)| **byte != 0).map(|(at, _)| at).collect();
    assert_eq!(written, [10, 8000]);
}

#[test]
fn full_server_is_reported_and_keeps_its_copy() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    cluster.servers.get_mut(&2).unwrap().full = true;
    cluster.write(&mut a, MIB as u64, &pattern(MIB, 2));
    let outcome = fsync(&mut cluster, 1, &mut a);
    let error = sync_error(&mut a, &mut mark).or(outcome.err()).unwrap();
    assert_eq!(error.errno(), FsError::NoSpace.errno());
    assert_eq!(cluster.rows[&ChunkIndex::from_raw(0)].servers, [1, 2]);
    cluster.servers.get_mut(&2).unwrap().full = false;
    cluster.write(&mut a, MIB as u64, &pattern(MIB, 3));
    fsync(&mut cluster, 1, &mut a).unwrap();
    assert!(sync_error(&mut a, &mut mark).is_none());
    // The first server may have what the second refused, so the masters must reconcile the copies.
    let release = LeaseRelease::new(&mut a, None, cluster.now);
    cluster.run(1, &mut a, release).unwrap();
    let row = &cluster.rows[&ChunkIndex::from_raw(0)];
    assert!(row.lease.is_none() && row.committed > 0 && row.granted > row.committed, "{row:?}");
}

#[test]
fn first_write_of_a_lease_fails_on_full_servers_that_can_still_truncate() {
    let (mut cluster, mut a) = (Cluster::new(2), file());
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    cluster.write(&mut a, MIB as u64, &pattern(MIB, 2));
    let mut flush = Flush::new(&a, true, cluster.now);
    for _ in 0..30 {
        match flush.next(&mut a, cluster.now) {
            Step::Done(_) => break,
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Do(action) => {
                let full = matches!(action, Action::Write(_));
                cluster.servers.values_mut().for_each(|server| server.full = full);
                cluster.step(1, &mut a, action).unwrap();
            }
        }
    }
    assert_eq!(sync_error(&mut a, &mut mark).unwrap().errno(), FsError::NoSpace.errno());
}

/// Two pieces are in flight to a new chunk. A server accepts the first and has no space for the second, so the chunk is
/// recreated elsewhere.
#[test]
fn recreated_chunk_is_rewritten() {
    for first_comes_late in [false, true] {
        let (mut cluster, mut a) = (Cluster::new(3), file());
        cluster.open(&mut a);
        let data = pattern(2 * MIB, 1);
        cluster.write(&mut a, 0, &data);
        let grant = next_action(&cluster, &mut a);
        cluster.step(1, &mut a, grant).unwrap();
        let pieces = [next_action(&cluster, &mut a), next_action(&cluster, &mut a)];
        let [taken, refused] = pieces.map(|piece| {
            let result = cluster.execute(1, piece);
            cluster.servers.get_mut(&1).unwrap().full = true;
            result
        });
        cluster.apply(&mut a, refused);
        cluster.now += Duration::from_secs(1);
        let regrant = next_action(&cluster, &mut a);
        let regrant = cluster.execute(1, regrant);
        let results = if first_comes_late { [regrant, taken] } else { [taken, regrant] };
        results.into_iter().for_each(|result| cluster.apply(&mut a, result));
        fsync(&mut cluster, 1, &mut a).unwrap();
        assert!(cluster.read(1, &mut a, 0, data.len() as u64).unwrap() == data, "{first_comes_late}");
    }
}

#[test]
fn consecutive_failures_request_one_grant() {
    let (mut cluster, mut a) = (Cluster::new(3), file());
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(2 * MIB, 1));
    let grant = next_action(&cluster, &mut a);
    cluster.step(1, &mut a, grant).unwrap();
    let pieces = [next_action(&cluster, &mut a), next_action(&cluster, &mut a)];
    cluster.servers.get_mut(&1).unwrap().full = true;
    let [first, second] = pieces.map(|piece| cluster.execute(1, piece));
    cluster.apply(&mut a, first);
    cluster.now += Duration::from_secs(1);
    let regrant = next_action(&cluster, &mut a);
    assert!(matches!(regrant, Action::Grant(..)));
    cluster.apply(&mut a, second);
    cluster.now += Duration::from_secs(1);
    let next = SendFull.next(&mut a, cluster.now);
    assert!(matches!(next, Step::Done(Ok(()))), "{next:?}");
}

#[test]
fn stopping_server_gets_grace_period_and_dead_one_does_not() {
    assert_eq!(written_while_away(Duration::from_millis(40)).0, [1, 2]);
    let (servers, waited) = written_while_away(Duration::from_secs(60));
    assert_eq!(servers, [1]);
    assert!(waited < Duration::from_millis(200), "{waited:?}");
}

#[test]
fn session_loss_drops_and_reports_dirty_data() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.write(&mut a, 0, b"old");
    a.session_lost(1);
    let data = pattern(10_000, 4);
    let mut b = file();
    cluster.open(&mut b);
    cluster.write(&mut b, 0, &data);
    fsync(&mut cluster, 2, &mut b).unwrap();
    release(&mut cluster, 2, &mut b).unwrap();
    fsync(&mut cluster, 1, &mut a).unwrap();
    let error = sync_error(&mut a, &mut mark);
    assert!(matches!(error, Some(ClientError::Lost(Loss::SessionExpired))), "{error:?}");
    cluster.open(&mut a);
    assert_eq!(cluster.read(1, &mut a, 0, 10_000).unwrap(), data, "the newer data was overwritten");
}

#[test]
fn truncation_is_repeated_after_power_cut() {
    let mut expected = pattern(1000, 1);
    expected.resize(50_001, 0);
    expected[50_000] = b'y';
    // No write was acknowledged after the truncation, so the write is retried and nothing is lost.
    let visible = cut_then_power_cut("Write");
    expected[40_000] = b'x';
    assert!(visible == expected, "before the write: old bytes are back, or new ones gone");
    // The write was acknowledged but not synced, so it is lost and reported. The truncated data does not reappear.
    let visible = cut_then_power_cut("Sync");
    expected[40_000] = 0;
    assert!(visible == expected, "before the sync: old bytes are back");
}

#[test]
fn flush_completes_other_chunks_after_losing_one() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    cluster.no_space_for = Some(ChunkIndex::from_raw(0));
    cluster.write(&mut a, 0, &pattern(MIB, 1));
    cluster.write(&mut a, CHUNK_SIZE, b"other");
    let outcome = fsync(&mut cluster, 1, &mut a);
    let error = sync_error(&mut a, &mut mark).or(outcome.err()).unwrap();
    assert_eq!(error.errno(), FsError::NoSpace.errno());
    // If sent later, the data would overwrite other clients' newer writes.
    assert!(a.is_clean(), "something is still to be sent");
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, CHUNK_SIZE, 5).unwrap(), b"other");
}

#[test]
fn write_to_damaged_sole_copy_fails_fast() {
    [ChunkCause::Damaged, ChunkCause::Stale].into_iter().for_each(fails_soon_where_the_only_copy_is);
}

#[test]
fn briefly_silent_chain_head_keeps_last_intact_copy() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    let mut mark = a.error_cursor();
    let data = pattern(MIB, 1);
    cluster.write(&mut a, 0, &data);
    close(&mut cluster, 1, &mut a).unwrap();
    cluster.power_cut(2);
    let mut flush = Flush::new(&a, true, cluster.now);
    // The server is silent until the client times out, then replies again.
    cluster.servers.get_mut(&1).unwrap().silent = true;
    loop {
        match flush.next(&mut a, cluster.now) {
            Step::Do(action) => {
                let event = cluster.execute(1, action);
                cluster.servers.get_mut(&1).unwrap().silent = false;
                a.apply(event, EventTime::new(cluster.now, 50, 51)).unwrap();
            }
            Step::Wait(until) => cluster.now = until.unwrap(),
            Step::Done(result) => break result.unwrap(),
        }
    }
    assert!(sync_error(&mut a, &mut mark).is_none(), "nothing was lost");
    assert_eq!(cluster.rows[&ChunkIndex::from_raw(0)].servers, [1]);
    assert_eq!(cluster.read(1, &mut a, 0, MIB as u64).unwrap(), data);
}

#[test]
fn process_kill_keeps_closed_data() {
    let mut cluster = Cluster::new(2);
    let mut a = file();
    cluster.open(&mut a);
    cluster.write(&mut a, 0, &pattern(10_000, 1));
    fsync(&mut cluster, 1, &mut a).unwrap();
    release(&mut cluster, 1, &mut a).unwrap();
    let data = pattern(5000, 2);
    cluster.write(&mut a, 10_000, &data);
    close(&mut cluster, 1, &mut a).unwrap();
    // The servers are killed and restarted in turn. No data is lost, but they cannot know that.
    let chunk = cluster.rows[&ChunkIndex::from_raw(0)].chunk;
    for server in cluster.servers.values_mut() {
        server.copies.get_mut(&chunk).unwrap().interrupted = true;
    }
    drop(fsync(&mut cluster, 1, &mut a));
    release(&mut cluster, 1, &mut a).unwrap();
    let mut b = file();
    cluster.open(&mut b);
    assert_eq!(cluster.read(2, &mut b, 10_000, 5000).unwrap(), data);
}
