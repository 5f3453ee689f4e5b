//! Tests of repair for continuously written chunks.

use super::*;

/// Sets up a chunk that lost server 2 while session 1 writes it; server 3 can take a copy. Returns the next sequence
/// number of session 1.
fn with_continuous_writer() -> (Leader, u64, u64) {
    let (mut leader, inode, grant) = with_a_chunk();
    assert_eq!(leader.serve_chunks(3), 3);
    for server in SERVERS {
        report(&mut leader, server, grant.chunk, false);
    }
    let nothing = pb::ChunkReportRequest { server: 3, full: true, last: true, ..Default::default() };
    leader.call(103, &nothing).unwrap();
    leader.call(1, &ask_to_write(1, 4, inode, Vec::new())).unwrap();
    leader.core.closed(leader.now, framed(102));
    let kept = leader.call(1, &ask_to_write(1, 5, inode, vec![2])).unwrap();
    assert_eq!((kept.chunk, kept.version, kept.servers.len()), (grant.chunk, 3, 1));
    report_copy(&mut leader, 1, grant.chunk, 3, false);
    (leader, inode, grant.chunk)
}

fn meta(session: u64, seq: u64) -> Option<pb::RequestMeta> {
    Some(pb::RequestMeta { session, seq, acked_below: seq })
}

fn ask_to_write(session: u64, seq: u64, inode: u64, failed_servers: Vec<u32>) -> pb::GrantWriteRequest {
    pb::GrantWriteRequest { meta: meta(session, seq), inode, failed_servers, ..Default::default() }
}

/// Makes session 1 write and sync once per second.
fn write_on(leader: &mut Leader, what: (u64, u64, u32), seq: &mut u64, seconds: u64) -> usize {
    for _ in 0..seconds {
        commit(leader, what, seq, false);
        pass_with(leader, &[1, 3], Duration::from_secs(1));
    }
    recalls(leader)
}

/// Returns the number of lease recalls since the last call.
fn recalls(leader: &mut Leader) -> usize {
    let before = leader.pushed.len();
    leader.pushed.retain(|(_, frame)| frame.header.kind != pb::Recall::KIND);
    before - leader.pushed.len()
}

/// Session 1 commits this version of a chunk of a file.
fn commit(leader: &mut Leader, (inode, chunk, version): (u64, u64, u32), seq: &mut u64, release: bool) {
    let committed = pb::CommittedChunk { index: 0, chunk, version, release, ..Default::default() };
    let commit = pb::CommitWriteRequest {
        meta: meta(1, *seq),
        inode,
        size_at_least: 10,
        chunks: vec![committed],
        mtime_ns: None,
    };
    *seq += 1;
    leader.call(1, &commit).unwrap();
}

#[test]
fn busy_chunk_is_quiesced_and_repaired() {
    let (mut leader, inode, chunk) = with_continuous_writer();
    let mut seq = 6;
    assert_eq!(write_on(&mut leader, (inode, chunk, 3), &mut seq, 4), 0, "it may pause by itself");
    assert_eq!(health(&mut leader), (vec![(2, 1, 1)], vec![0, 1, 0, 0, 0, 0]), "it is known all the same");
    assert!(write_on(&mut leader, (inode, chunk, 3), &mut seq, 4) > 0, "the lease is recalled");

    // After the writer releases the lease, no client gets it until the new copy exists.
    leader.open(2);
    commit(&mut leader, (inode, chunk, 3), &mut seq, true);
    assert_eq!(leader.send(1, 71, &ask_to_write(1, seq, inode, Vec::new())), []);
    assert_eq!(leader.send(2, 72, &ask_to_write(2, 1, inode, Vec::new())), []);
    leader.pass(Duration::from_millis(100));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    let given: Vec<_> = given.iter().map(|(server, order)| (*server, order.chunk, order.version)).collect();
    assert_eq!(given, [(3, chunk, 3)]);
    report_copy(&mut leader, 3, chunk, 3, true);
    let replies = leader.pass(Duration::from_millis(500));
    let [(_, first)] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!(first.header.request, 71, "the other one waits for a lease as ever");
    let granted = Leader::read::<pb::GrantWriteRequest>(first).unwrap();
    assert_eq!((granted.version, granted.servers.len()), (4, 2));
}

#[test]
fn failed_repair_releases_writer() {
    let (mut leader, inode, chunk) = with_continuous_writer();
    let mut seq = 6;
    write_on(&mut leader, (inode, chunk, 3), &mut seq, 7);
    commit(&mut leader, (inode, chunk, 3), &mut seq, true);
    let begun = leader.now.mono;
    let request = ask_to_write(1, seq, inode, Vec::new());
    let granted = loop {
        match leader.call(1, &request) {
            Ok(granted) => break granted,
            Err(_) => pass_with(&mut leader, &[1, 3], Duration::from_millis(500)),
        }
    };
    let waited = leader.now.mono - begun;
    assert!((Duration::from_secs(2)..Duration::from_secs(11)).contains(&waited), "{waited:?}");
    seq += 1;
    let what = (inode, chunk, granted.version);
    assert_eq!(write_on(&mut leader, what, &mut seq, 25), 0, "and then it has its time");
}

#[test]
fn failed_transfers_of_a_busy_chunk_add_up_over_its_pauses() {
    let (mut leader, inode, chunk) = with_continuous_writer();
    let (mut seq, mut version) = (6, Some(3));
    for _ in 0..150 {
        match version {
            Some(held) => {
                let is_recalled = recalls(&mut leader) > 0;
                commit(&mut leader, (inode, chunk, held), &mut seq, is_recalled);
                version.take_if(|_| is_recalled);
            }
            None => {
                version = leader.call(1, &ask_to_write(1, seq, inode, Vec::new())).ok().map(|it| it.version);
                seq += u64::from(version.is_some());
                if let Some(granted) = version {
                    report_copy(&mut leader, 1, chunk, granted, false);
                }
            }
        }
        pass_with(&mut leader, &[1, 3], Duration::from_secs(1));
        for (_, order) in pushed::<pb::CopyChunk>(&mut leader) {
            let failed = vec![pb::FetchFailure { chunk, source: order.source, ..Default::default() }];
            leader.call(103, &pb::ChunkReportRequest { server: 3, failed, ..Default::default() }).unwrap();
        }
    }
    assert_eq!(
        stuck::obstacles(&mut leader),
        [(mooseng_protocol::schema::RepairObstacle::FailingTransfers, 1)]
    );
}

#[test]
fn repaired_copy_precedes_the_server_after_which_the_chain_broke() {
    let (mut leader, (inode, chunk)) = with_shared_log();
    let wait = |leader: &mut Leader, seconds| {
        for _ in 0..seconds {
            leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
            pass_with(leader, &[1, 2, 3], Duration::from_secs(1));
        }
    };
    let chain = |grant: pb::GrantWriteReply| Vec::from_iter(grant.servers.iter().map(|it| it.server));
    let [sender, failed] = chain(leader.call(1, &ask_to_write(1, 4, inode, Vec::new())).unwrap())[..] else {
        panic!("two copies")
    };
    let version = leader.call(1, &ask_to_write(1, 5, inode, vec![failed])).unwrap().version;
    report_copy(&mut leader, sender as u8, chunk, version, false);
    commit(&mut leader, (inode, chunk, version), &mut 6, true);
    wait(&mut leader, 5);
    let (added, _) = pushed::<pb::CopyChunk>(&mut leader).pop().unwrap();
    report_copy(&mut leader, added as u8, chunk, version, true);
    wait(&mut leader, 1);
    let grant = leader.call(1, &ask_to_write(1, 7, inode, Vec::new())).unwrap();
    assert_eq!(chain(grant), [added as u32, sender]);
}

#[test]
fn writer_is_not_paused_without_target() {
    let (mut leader, inode, chunk) = with_continuous_writer();
    leader.core.closed(leader.now, framed(103));
    let mut seq = 6;
    for _ in 0..20 {
        commit(&mut leader, (inode, chunk, 3), &mut seq, false);
        pass_with(&mut leader, &[1], Duration::from_secs(1));
    }
    assert_eq!(recalls(&mut leader), 0);
}

#[test]
fn busy_chunk_whose_copies_may_differ_is_quiesced_unless_its_disks_hang() {
    for stalled in [false, true] {
        let (mut leader, inode, grant) = with_a_chunk();
        SERVERS.iter().for_each(|server| report(&mut leader, *server, grant.chunk, false));
        leader.call(1, &ask_to_write(1, 4, inode, Vec::new())).unwrap();
        leader.call(1, &pb::ReleaseLeaseRequest { meta: meta(1, 5), inode, indexes: vec![0] }).unwrap();
        let version = leader.call(1, &ask_to_write(1, 6, inode, Vec::new())).unwrap().version;
        report_copy(&mut leader, 1, grant.chunk, version, false);
        report_copy(&mut leader, 2, grant.chunk, version, false);
        let mut seq = 7;
        for _ in 0..15 {
            for server in [1, 2] {
                let disks = vec![pb::DiskStatus { stalled, ..Default::default() }];
                let beat = pb::HeartbeatRequest { server, disks, ..Default::default() };
                leader.call(100 + u64::from(server), &beat).unwrap();
            }
            commit(&mut leader, (inode, grant.chunk, version), &mut seq, false);
            leader.pass(Duration::from_secs(1));
        }
        assert_eq!(recalls(&mut leader) == 0, stalled);
    }
}

/// Session 1 takes, commits and releases the lease ten times a second, and `servers` report twice a second. Calls `look`
/// after each report, and stops when the lease is withheld.
fn hand_over(
    leader: &mut Leader,
    (inode, chunk): (u64, u64),
    servers: &[u8],
    seconds: u64,
    mut look: impl FnMut(&mut Leader),
) {
    let mut seq = 1000 * leader.now.mono.as_secs() + 1000;
    for _ in 0..2 * seconds {
        let reported = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap().committed.raw();
        for _ in 0..5 {
            let replies = leader.send(1, 1, &ask_to_write(1, seq, inode, Vec::new()));
            let Some((_, frame)) = replies.first() else { return };
            let version = Leader::read::<pb::GrantWriteRequest>(frame).unwrap().version;
            seq += 1;
            commit(leader, (inode, chunk, version), &mut seq, true);
        }
        servers
            .iter()
            .filter(|it| **it < 3)
            .for_each(|server| report_copy(leader, *server, chunk, reported, false));
        pass_with(leader, servers, Duration::from_millis(500));
        look(leader);
    }
}

fn with_shared_log() -> (Leader, (u64, u64)) {
    let (leader, chunk) = with_three_servers();
    let inode = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap().inode.raw();
    (leader, (inode, chunk))
}

#[test]
fn versions_that_outrun_their_reports_raise_no_alarm() {
    let (mut leader, (inode, chunk)) = with_shared_log();
    hand_over(&mut leader, (inode, chunk), &[1, 2, 3], 30, |leader| {
        leader.core.service.sweep_rows();
        pass_with(leader, &[1, 2, 3], Duration::from_millis(1));
        assert_eq!(health(leader), (vec![(2, 2, 1)], vec![0; 6]));
    });
    assert!(leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap().committed.raw() > 300);
}

#[test]
fn copy_that_falls_behind_a_busy_row_is_found() {
    let (mut leader, log) = with_shared_log();
    let mut found = false;
    hand_over(&mut leader, log, &[1, 3], 20, |leader| {
        pass_with(leader, &[1, 2, 3], Duration::from_millis(1));
        found |= health(leader).0 == [(2, 1, 1)];
    });
    assert!(found);
}

#[test]
fn chunk_that_no_assessment_finds_leased_is_quiesced() {
    let (mut leader, (inode, chunk)) = with_shared_log();
    let begun = leader.now.mono;
    set_mode(&mut leader, 2, pb::ServerMode::Draining, 0);
    hand_over(&mut leader, (inode, chunk), &[1, 2, 3], 60, |_| {});
    assert!(leader.now.mono - begun < Duration::from_secs(8), "the writer was never stopped");
    let (server, order) = pushed::<pb::CopyChunk>(&mut leader).pop().unwrap();
    let committed = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap().committed.raw();
    assert_eq!((server, order.version, order.awaited), (3, committed, true));
}
