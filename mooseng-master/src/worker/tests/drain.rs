//! Tests of draining chunkservers and of maintenance mode.

use super::*;

#[test]
fn drained_server_keeps_copy_until_replaced() {
    let (mut leader, chunk) = with_three_servers();
    assert_eq!(second(&mut leader), (pb::ServerMode::Normal, Some(false)));
    set_mode(&mut leader, 2, pb::ServerMode::Draining, 0);
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(1));
    assert_eq!(second(&mut leader), (pb::ServerMode::Draining, Some(false)));
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0, 0, 0, 0, 0, 1]));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    assert_eq!(given.iter().map(|(server, order)| (*server, order.chunk)).collect::<Vec<_>>(), [(3, chunk)]);
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(2));
    assert_eq!(second(&mut leader).1, Some(false), "the other copy is not there yet");

    // The remaining copies are verified before one is removed.
    verified(&mut leader, 3, chunk);
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(5));
    assert_eq!(second(&mut leader).1, Some(false));
    let asked: Vec<u64> = pushed::<pb::VerifyChunks>(&mut leader).iter().map(|(server, _)| *server).collect();
    assert_eq!(asked, [1]);
    verified(&mut leader, 1, chunk);
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(5));
    assert_eq!(second(&mut leader), (pb::ServerMode::Draining, Some(true)));
    let gone = pushed::<pb::QuarantineChunks>(&mut leader);
    assert_eq!(gone.iter().map(|(server, _)| *server).collect::<Vec<_>>(), [2]);

    // The server can be removed from the cluster once it is down.
    let forget = pb::ForgetServerRequest { server: 2 };
    let refused = leader.call(1, &forget).unwrap_err().to_string();
    assert!(refused.contains("is up: stop it first"), "{refused}");
    pass_with(&mut leader, &[1, 3], Duration::from_secs(5));
    leader.call(1, &forget).unwrap();
    let status = leader.call(1, &pb::ClusterStatusRequest {}).unwrap();
    assert_eq!(status.servers.iter().map(|it| it.id).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn impossible_drain_needs_force() {
    let (mut leader, _, grant) = with_a_chunk();
    let mut request =
        pb::SetServerModeRequest { server: 2, mode: pb::ServerMode::Draining.into(), ..Default::default() };
    let early = leader.call(1, &request);
    assert!(matches!(early, Err(CallError::Unavailable { .. })), "its copies are unknown: {early:?}");
    report(&mut leader, 2, grant.chunk, false);
    let refused = leader.call(1, &request).unwrap_err().to_string();
    assert!(refused.contains("class default (2) needs it"), "{refused}");
    request.dry_run = true;
    assert_eq!(leader.call(1, &request).unwrap().warnings.len(), 1, "nothing is of class 2CP");
    (request.dry_run, request.force) = (false, true);
    leader.call(1, &request).unwrap();
    assert_eq!(second(&mut leader).0, pb::ServerMode::Draining);
    let no_such = pb::SetServerModeRequest { server: 9, ..request };
    assert!(leader.call(1, &no_such).unwrap_err().to_string().contains("there is no chunkserver 9"));
    let forget = leader.call(1, &pb::ForgetServerRequest { server: 9 });
    assert!(forget.unwrap_err().to_string().contains("there is no chunkserver 9"));
}

#[test]
fn maintenance_delays_re_replication() {
    let (mut leader, chunk) = with_three_servers();
    let mut request = pb::SetServerModeRequest {
        server: 2,
        mode: pb::ServerMode::Maintenance.into(),
        maintenance_s: 0,
        ..Default::default()
    };
    assert!(leader.call(1, &request).is_err(), "without an end");
    request.maintenance_s = 120;
    leader.call(1, &request).unwrap();
    pass_with(&mut leader, &[1, 3], Duration::from_secs(110));
    assert_eq!(second(&mut leader), (pb::ServerMode::Maintenance, Some(false)));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), []);
    let forget = leader.call(1, &pb::ForgetServerRequest { server: 2 }).unwrap_err().to_string();
    assert!(forget.contains("chunks count copies"), "{forget}");
    pass_with(&mut leader, &[1, 3], Duration::from_secs(15));
    assert_eq!(second(&mut leader).0, pb::ServerMode::Normal);
    let given = pushed::<pb::CopyChunk>(&mut leader);
    assert_eq!(given.iter().map(|(server, order)| (*server, order.chunk)).collect::<Vec<_>>(), [(3, chunk)]);
}
