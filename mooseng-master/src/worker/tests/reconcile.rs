//! Tests of late reports, and of reconciling copies that may differ.

use super::*;

#[test]
fn all_copies_in_doubt_reconcile_on_verified_one() {
    let (mut leader, _, grant) = with_a_chunk();
    [1, 2].into_iter().for_each(|server| report(&mut leader, server, grant.chunk, true));
    pass(&mut leader, Duration::from_secs(4));
    let verified = pushed::<pb::VerifyChunks>(&mut leader);
    let [(server, order)] = &verified[..] else { panic!("{verified:?}") };
    assert_eq!(order.parts, [pb::PartRef { chunk: grant.chunk, index: 0 }]);
    let server = u8::try_from(*server).unwrap();
    let report_copy = |leader: &mut Leader, version, in_doubt, verified| {
        let copy = pb::CopyStatus { chunk: grant.chunk, version, in_doubt, verified, ..Default::default() };
        let reported =
            pb::ChunkReportRequest { server: server.into(), chunks: vec![copy], ..Default::default() };
        leader.call(100 + u64::from(server), &reported).unwrap();
        pass(leader, Duration::from_secs(4));
    };
    report_copy(&mut leader, 1, true, true);
    let settled = pushed::<pb::SettleChunk>(&mut leader);
    assert_eq!(settled, [(u64::from(server), pb::SettleChunk { chunk: grant.chunk, index: 0, version: 2 })]);
    report_copy(&mut leader, 2, false, false);
    let fetched = pushed::<pb::CopyChunk>(&mut leader);
    let [(other, order)] = &fetched[..] else { panic!("{fetched:?}") };
    assert_eq!((*other, order.version, order.replace), (u64::from(3 - server), 2, true));
}

#[test]
fn administrator_can_accept_stale_copy() {
    let (mut leader, _, grant) = with_a_chunk();
    let old = pb::CopyStatus { chunk: grant.chunk, version: 0, ..Default::default() };
    for (server, chunks) in [(1u8, vec![old]), (2, Vec::new())] {
        let reported = pb::ChunkReportRequest {
            server: server.into(),
            full: true,
            last: true,
            chunks,
            ..Default::default()
        };
        leader.call(100 + u64::from(server), &reported).unwrap();
    }
    pass(&mut leader, Duration::from_secs(4));
    assert_eq!(pushed::<pb::SettleChunk>(&mut leader), [], "it lacks committed data and is not trusted");
    let mut ask = |dry_run| {
        leader.call(9, &pb::RescueChunkRequest { chunk: grant.chunk, force: false, dry_run }).unwrap()
    };
    let (chosen, again) = (ask(true), ask(false));
    assert_eq!((chosen.server, chosen.in_doubt), (1, false));
    assert_eq!(chosen, again);
    pass(&mut leader, Duration::from_secs(4));
    let settled = pushed::<pb::SettleChunk>(&mut leader);
    assert_eq!(settled, [(1, pb::SettleChunk { chunk: grant.chunk, index: 0, version: 2 })]);
    let copy = pb::CopyStatus { chunk: grant.chunk, version: 2, ..Default::default() };
    leader
        .call(101, &pb::ChunkReportRequest { server: 1, chunks: vec![copy], ..Default::default() })
        .unwrap();
    pass(&mut leader, Duration::from_secs(4));
    let refused = leader.call(9, &pb::RescueChunkRequest { chunk: grant.chunk, ..Default::default() });
    assert!(refused.unwrap_err().to_string().contains("has a good copy"));
}

#[test]
fn fresh_copies_are_not_reported_lost() {
    let (mut leader, _, grant) = with_a_chunk();
    let shown = |leader: &mut Leader| {
        let asked = pb::ListChunksRequest { only: grant.chunk, ..Default::default() };
        let chunk = leader.call(1, &asked).unwrap().chunks.remove(0);
        let states: Vec<_> = chunk.copies.iter().map(|copy| copy.state.clone()).collect();
        (states.join(" "), chunk.live, chunk.conditions)
    };
    for server in SERVERS.map(u32::from) {
        let nothing = pb::ChunkReportRequest { server, full: true, last: true, ..Default::default() };
        leader.call(100 + u64::from(server), &nothing).unwrap();
    }
    pass(&mut leader, Duration::from_secs(1));
    assert_eq!(shown(&mut leader), ("unreported unreported".into(), 2, vec![]));
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0; 6]));
    report_copy(&mut leader, 1, grant.chunk, 1, false);
    pass(&mut leader, Duration::from_secs(4));
    let missed = pb::ChunkCondition::Endangered.into();
    assert_eq!(shown(&mut leader), ("good".into(), 1, vec![missed]), "the other would have reported by now");
}

#[test]
fn unreported_copy_is_not_removed() {
    let (mut leader, _, grant) = with_a_chunk();
    let listed = |leader: &Leader| {
        let row = leader.core.state().chunk(ChunkId::from_raw(grant.chunk)).unwrap();
        row.layout.copies().unwrap().len()
    };
    report(&mut leader, 1, grant.chunk, false);
    // This report was built before the chunk was written.
    let nothing = pb::ChunkReportRequest { server: 2, full: true, last: true, ..Default::default() };
    leader.call(102, &nothing).unwrap();
    pass(&mut leader, Duration::from_secs(2));
    assert_eq!(listed(&leader), 2);
    pass(&mut leader, Duration::from_secs(3));
    assert_eq!(listed(&leader), 1, "it would have reported by now");
}

#[test]
fn dead_writer_copies_are_reconciled() {
    let (mut leader, _, grant, first) = with_a_dead_writer();
    let (chunk, other) = (grant.chunk, 3 - first);
    pass(&mut leader, Duration::from_secs(4));
    let whole = pb::PartRef { chunk, index: 0 };
    let asked = pushed::<pb::VerifyChunks>(&mut leader);
    assert_eq!(asked, [(first.into(), pb::VerifyChunks { parts: vec![whole] })]);
    report_copy(&mut leader, first, chunk, 1, true);
    pass(&mut leader, Duration::from_secs(4));
    let settled = pushed::<pb::SettleChunk>(&mut leader);
    assert_eq!(settled, [(first.into(), pb::SettleChunk { chunk, index: 0, version: 3 })]);
    report_copy(&mut leader, first, chunk, 3, false);
    pass(&mut leader, Duration::from_secs(1));
    let fetched = pushed::<pb::CopyChunk>(&mut leader);
    let [(to, order)] = &fetched[..] else { panic!("{fetched:?}") };
    assert_eq!((*to, order.version, &order.source), (other.into(), 3, &format!("s{first}:1")));
    report_copy(&mut leader, other, chunk, 3, true);
    pass(&mut leader, Duration::from_secs(4));
    let row = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap();
    assert!(!row.differs && row.committed.raw() == 3 && row.granted.raw() == 3);
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0; 6]));
}

/// The version would belong to the writer, whose copies may also differ.
#[test]
fn writer_voids_reserved_version() {
    let (mut leader, inode, grant, first) = with_a_dead_writer();
    let chunk = grant.chunk;
    pass(&mut leader, Duration::from_secs(4));
    let session = leader.open(2);
    report_copy(&mut leader, first, chunk, 1, true);

    // The leader plans to issue version 3 while a grant of the same version is being proposed.
    let meta = Some(pb::RequestMeta { session, seq: 1, acked_below: 1 });
    let request = pb::GrantWriteRequest { meta, inode, ..Default::default() };
    let header = Header { kind: pb::GrantWriteRequest::KIND, request: 1, ..Header::default() };
    leader.core.request(
        leader.now,
        &principal(Role::Client),
        framed(2),
        header,
        request.encode_to_vec().into(),
    );
    for _ in 0..60 {
        leader.now.mono += MasterCore::next_tick();
        leader.core.tick(leader.now);
    }
    assert_eq!(leader.pass(Duration::from_millis(100)).len(), 1, "the grant is answered");
    let row = |leader: &Leader| leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap();
    assert!(row(&leader).lease.is_some() && row(&leader).granted.raw() == 3, "{:?}", row(&leader));
    let refused = leader.call(1, &pb::ClusterStatusRequest {}).unwrap().workers;
    assert!(refused.iter().any(|worker| worker.name == "heal" && worker.refused == 1), "{refused:?}");

    // The writer writes to one copy and dies.
    for server in SERVERS {
        report_copy(&mut leader, server, chunk, 3, false);
    }
    close(&mut leader, session, 2);
    pass(&mut leader, Duration::from_secs(4));
    assert!(row(&leader).differs && row(&leader).committed.raw() == 1, "{:?}", row(&leader));
    report_copy(&mut leader, first, chunk, 3, true);
    pass(&mut leader, Duration::from_secs(4));
    assert_eq!(pushed::<pb::SettleChunk>(&mut leader).last().map(|(_, order)| order.version), Some(4));
}

#[test]
fn full_report_reveals_lost_copy() {
    let (mut leader, ..) = with_a_chunk();
    // The chunk id belongs to no file, as after a lost log entry.
    let unknown = pb::CopyStatus { chunk: 0, version: 1, ..Default::default() };
    let full =
        |chunks| pb::ChunkReportRequest { server: 1, full: true, last: true, chunks, ..Default::default() };
    leader.call(101, &full(vec![unknown])).unwrap();
    pass(&mut leader, Duration::from_secs(1));
    let ask = |leader: &mut Leader| leader.call(1, &pb::ChunkHealthRequest {}).unwrap();
    assert_eq!((ask(&mut leader).unknown, pushed::<pb::QuarantineChunks>(&mut leader).len()), (1, 1));
    leader.call(101, &full(Vec::new())).unwrap();
    pass(&mut leader, Duration::from_secs(62));
    assert_eq!((ask(&mut leader).unknown, pushed::<pb::QuarantineChunks>(&mut leader).len()), (0, 0));
}

#[test]
fn reconciliation_ends_only_once_the_holes_are_confirmed() {
    use mooseng_protocol::schema;

    let (mut leader, inode, grant) = with_a_chunk();
    let chunk = grant.chunk;
    let meta = |seq| Some(pb::RequestMeta { session: 1, seq, acked_below: seq });
    let blocks = |from: u32, to: u32| vec![pb::ByteRange { from: from << 16, to: to << 16 }];
    leader.call(1, &pb::GrantWriteRequest { meta: meta(4), inode, ..Default::default() }).unwrap();
    let changes = Some(pb::BlockChanges { written: blocks(0, 1), punched: Vec::new() });
    let chunks = vec![pb::CommittedChunk { chunk, version: 2, blocks: changes, ..Default::default() }];
    let commit =
        pb::CommitWriteRequest { meta: meta(5), inode, size_at_least: 10 << 16, chunks, mtime_ns: None };
    leader.call(1, &commit).unwrap();
    close(&mut leader, 1, 6);
    for server in SERVERS {
        report(&mut leader, server, chunk, false);
        report_copy(&mut leader, server, chunk, 2, true);
    }
    pass(&mut leader, Duration::from_secs(8));
    let (server, command) = pushed::<schema::SettleChunk>(&mut leader).pop().unwrap();
    assert_eq!(command.holes, blocks(1, 10));

    for server in SERVERS {
        report_copy(&mut leader, server, chunk, command.version, true);
    }
    let mut answer = |version| {
        let holes = vec![schema::ConfirmedHoles { chunk, version, zeros: blocks(3, 10) }];
        let report = schema::ChunkReportRequest { server: server as u32, holes, ..Default::default() };
        leader.call(100 + server, &report).unwrap();
        pass(&mut leader, Duration::from_secs(4));
        let state = leader.core.state();
        let allocated =
            state.namespace().attributes(mooseng_types::InodeId::from_raw(inode)).unwrap().allocated();
        (state.chunk(ChunkId::from_raw(chunk)).unwrap().differs, allocated)
    };
    assert_eq!(answer(command.version - 1), (true, Some(1 << 16)), "the writer may have written since");
    assert_eq!(answer(command.version), (false, Some(3 << 16)));
}
