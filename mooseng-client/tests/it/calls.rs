//! Calls to the masters: retries, failover, sessions.

use std::sync::Arc;

use mooseng_client::Client;
use mooseng_env::reserved_port::ReservedPort;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::RequestStats;
use mooseng_types::{FsError, InodeId};

use crate::fake::{Fault, World, key};
use crate::stalls::until;
use crate::{client, client_and_clock, config, create, file_node, name, pattern, read_all};

#[test]
fn lost_reply_is_retried_exactly_once() {
    let world = World::new(0);
    let client = client(&world);
    world.fault("CreateRequest", Fault::DoAndReset);
    let (attr, _file) = create(&client, "once");
    let metas = world.state().metas.clone();
    let seqs: Vec<_> = metas.iter().filter(|(of, _)| *of == "CreateRequest").map(|(_, m)| m.seq).collect();
    assert_eq!(seqs.len(), 2);
    assert_eq!(seqs[0], seqs[1]);
    assert_eq!(client.lookup(InodeId::ROOT, &name("once")).unwrap().inode, attr.inode);
}

#[test]
fn closed_idle_connections_cost_no_error_and_no_new_chain() {
    let world = World::new(2);
    let client = client(&world);
    let ((attr, file), data) = (create(&client, "file"), pattern(1 << 20, 1));
    for round in 0..3 {
        client.write(&file, round << 20, &data).unwrap();
        client.fsync(&file).unwrap();
        assert!(world.close_pooled() >= 2);
    }
    assert_eq!(world.state().granted, [Vec::<u32>::new()], "one grant, with no failed server");
    assert!(read_all(&client, attr.inode) == data.repeat(3));
}

#[test]
fn write_whose_connection_breaks_is_repeated_under_a_new_version() {
    let world = World::new(2);
    let client = client(&world);
    let (attr, file) = create(&client, "file");
    let data = pattern(1 << 20, 1);
    client.write(&file, 0, &data).unwrap();
    client.fsync(&file).unwrap();
    let versions = || -> Vec<u32> {
        world.state().servers.values().flat_map(|server| server.copies.values().map(|copy| copy.0)).collect()
    };
    assert_eq!(versions(), [1, 1]);
    // The first server has forwarded the write, and accepts a new connection at once.
    world.fault("WriteChunkRequest", Fault::DoAndReset);
    client.write(&file, 1 << 20, &data).unwrap();
    client.fsync(&file).unwrap();
    assert_eq!(versions(), [2, 2]);
    assert!(read_all(&client, attr.inode) == data.repeat(2));
}

#[test]
fn request_keeps_its_number_across_leader_change() {
    let world = World::new(0);
    let (old, new) = (world.master(), world.master());
    let client = Client::connect(config(vec![old, new.clone()]), key()).unwrap();
    world.fault("CreateRequest", Fault::NotLeader(new));
    world.fault("CreateRequest", Fault::Unavailable);
    create(&client, "followed");
    let metas = world.state().metas.clone();
    // The request may have been resent if the client learnt of the leader meanwhile.
    let numbers: Vec<_> = metas.iter().map(|(_, meta)| (meta.session, meta.seq)).collect();
    assert!(numbers.iter().all(|number| *number == numbers[0]), "under one number: {metas:?}");
    assert!(client.lookup(InodeId::ROOT, &name("followed")).is_ok());
}

#[test]
fn announcement_avoids_timeout_on_frozen_leader() {
    let world = World::new(0);
    let (old, new) = (world.master(), world.master());
    // The client does not know the new leader, so no probe finds it.
    let (client, clock) = client_and_clock(old.clone());
    let announce = |leader: &str| world.push(&pb::LeaderChanged { leader_address: leader.to_owned() });
    until(|| announce(&old) > 0);
    world.fault("CreateRequest", Fault::Hang);
    clock.while_stopped(|| {
        std::thread::scope(|scope| {
            scope.spawn(|| create(&client, "thawed"));
            until(|| !world.state().hung.is_empty());
            announce(&new);
        })
    });
}

#[test]
fn one_reachable_master_suffices_to_connect() {
    let world = World::new(0);
    let closed_port = ReservedPort::new().unwrap();
    Client::connect(config(vec![closed_port.address(), world.master()]), key()).unwrap();
}

#[test]
fn acknowledgements_follow_replies() {
    let world = World::new(0);
    let client = client(&world);
    for i in 0..3 {
        create(&client, &format!("f{i}"));
    }
    let state = world.state();
    for (_, meta) in &state.metas {
        assert_eq!(meta.acked_below, meta.seq);
    }
}

#[test]
fn held_lease_is_retried_and_refusal_is_final() {
    let world = World::new(0);
    let client = client(&world);
    world.fault("CreateRequest", Fault::Refuse(FsError::LeaseHeld));
    create(&client, "a");
    let again = client.create(InodeId::ROOT, &name("a"), &file_node(), true).unwrap_err();
    assert!(again.is(FsError::Exists));
    assert!(client.create(InodeId::ROOT, &name("a"), &file_node(), false).is_ok());
}

#[test]
fn request_is_retried_under_new_session() {
    let world = World::new(0);
    let client = client(&world);
    create(&client, "before");
    let session = world.state().metas[0].1.session;
    world.state().expired.insert(session);
    create(&client, "after");
    let last = world.state().metas.last().unwrap().1;
    assert_ne!(last.session, session);
    assert_eq!(last.seq, 1);
}

#[test]
fn unresponsive_masters_cause_eio_at_limit() {
    let world = World::new(0);
    let client =
        Client::connect(mooseng_client::ClientConfig { retry_ms: 50, ..config(vec![world.master()]) }, key())
            .unwrap();
    for _ in 0..1000 {
        world.fault("GetAttrRequest", Fault::Unavailable);
    }
    assert_eq!(client.getattr(InodeId::ROOT).unwrap_err().errno(), 5);
}

#[test]
fn unlink_fails_if_open_cannot_be_reported() {
    let world = World::new(0);
    world.state().gives_read_leases = true;
    let (attr, _file) = create(&client(&world), "kept");
    let reader =
        Client::connect(mooseng_client::ClientConfig { retry_ms: 50, ..config(vec![world.master()]) }, key())
            .unwrap();
    reader.getattr(attr.inode).unwrap();
    world.take_log();
    let _open = reader.open_named(attr.inode, true).unwrap();
    assert!(!world.take_log().contains(&"OpenRequest"), "the masters need not be asked");
    for _ in 0..1000 {
        world.fault("OpenRequest", Fault::Unavailable);
    }
    assert_eq!(reader.unlink(InodeId::ROOT, &name("kept")).unwrap_err().errno(), 5);
    assert!(!world.take_log().contains(&"UnlinkRequest"));
    world.state().faults.clear();
    reader.unlink(InodeId::ROOT, &name("kept")).unwrap();
    assert_eq!(world.take_log(), ["OpenRequest", "UnlinkRequest"]);
}

#[test]
fn close_saves_data_and_ends_session() {
    let world = World::new(2);
    let client = client(&world);
    let (attr, file) = create(&client, "saved");
    client.write(&file, 0, b"content").unwrap();
    client.close().unwrap();
    assert_eq!(world.state().nodes[&attr.inode.raw()].inline.as_deref(), Some(&b"content"[..]));
    assert!(world.take_log().contains(&"CloseSessionRequest"));
    assert_eq!(Arc::strong_count(&client), 1);
}

/// Counts of requests of a kind: sent, refused, failed, lost, in flight.
fn passed<R: Rpc>(client: &Client) -> [u64; 5] {
    let metrics = client.requests();
    let counts = |row: &RequestStats| [row.requests, row.refused, row.failed, row.lost, row.in_flight()];
    metrics.of(R::KIND).map_or([0; 5], counts)
}

#[test]
fn metrics_count_each_request_once() {
    let world = World::new(2);
    let client = client(&world);
    let (attr, file) = create(&client, "f");
    assert_eq!(passed::<pb::CreateRequest>(&client), [1, 0, 0, 0, 0]);
    world.fault("CreateRequest", Fault::Unavailable);
    create(&client, "tried again");
    world.fault("CreateRequest", Fault::DoAndReset);
    create(&client, "lost once");
    assert_eq!(passed::<pb::CreateRequest>(&client), [5, 0, 1, 1, 0]);
    assert!(client.lookup(InodeId::ROOT, &name("none")).is_err());
    assert_eq!(passed::<pb::LookupRequest>(&client), [1, 1, 0, 0, 0]);

    let bytes = pattern(200_000, 1);
    client.write(&file, 0, &bytes).unwrap();
    client.flush(&file).unwrap();
    client.release(&file);
    assert_eq!(read_all(&client, attr.inode), bytes);
    let asked = |name: &str| world.state().log.iter().filter(|asked| **asked == name).count() as u64;
    for (name, passed) in [
        ("WriteChunkRequest", passed::<pb::WriteChunkRequest>(&client)),
        ("ReadChunkRequest", passed::<pb::ReadChunkRequest>(&client)),
    ] {
        assert!(passed[0] > 0 && passed[1..] == [0; 4], "{name}: {passed:?}");
        assert!(passed[0] >= asked(name), "{name}");
    }
    client.close().unwrap();
    assert_eq!(passed::<pb::CloseSessionRequest>(&client), [1, 0, 0, 0, 0]);
}
