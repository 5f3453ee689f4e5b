//! Tests master failover from a client's perspective.

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Mux};
use mooseng_types::{FileKind, FsError};

use crate::cluster::{Client, LIMIT, TestCluster, caller, hello, saying};

pub(crate) fn open_session(client: &mut Client, id: u8) -> u64 {
    client.become_client(id);
    let request = pb::OpenSessionRequest {
        client_id: vec![id; 16].into(),
        name: "test".into(),
        replaces: false,
        cell: 0,
        read_epoch: 0,
    };
    client.call(&request).unwrap().session
}

fn meta(session: u64, seq: u64) -> Option<pb::RequestMeta> {
    Some(pb::RequestMeta { session, seq, acked_below: 1 })
}

pub(crate) fn mkdir(session: u64, seq: u64, name: &str) -> pb::CreateRequest {
    pb::CreateRequest {
        meta: meta(session, seq),
        parent: 1,
        name: name.as_bytes().to_vec().into(),
        kind: FileKind::Directory.raw().into(),
        mode: 0o755,
        ..Default::default()
    }
}

pub(crate) fn names(client: &mut Client) -> Vec<String> {
    let request = pb::ReaddirRequest { inode: 1, entries_max: 1000, ..Default::default() };
    let reply = client.call(&request).unwrap();
    assert!(reply.end);
    let mut names: Vec<_> =
        reply.entries.iter().map(|e| String::from_utf8_lossy(&e.name).into_owned()).collect();
    names.sort();
    names
}

#[test]
fn single_master_survives_restart() {
    let mut cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "a")).unwrap();
    cluster.stop(1);
    cluster.start(1);
    let mut client = cluster.client();
    assert_eq!(names(&mut client), ["a"]);
    let refused = client.call(&mkdir(session, 2, "a")).unwrap_err();
    assert!(matches!(refused, CallError::Refused(FsError::Exists)), "{refused}");
}

#[test]
fn retry_after_failover_runs_once() {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    for seq in 1..=50 {
        client.call(&mkdir(session, seq, &format!("d{seq}"))).unwrap();
    }
    let first = client.call(&mkdir(session, 51, "again")).unwrap();
    let leader = client.leader();
    cluster.stop(leader);
    let second = client.call(&mkdir(session, 51, "again")).unwrap();
    let stored = first.attr.map(|attr| pb::Attr { bare: false, ..attr });
    assert_eq!(second.attr, stored, "the reply is the stored one, not EEXIST");
    assert_ne!(client.leader(), leader);
    assert_eq!(names(&mut client).len(), 51);
    // The old leader returns and catches up. Another master then stops, so the majority depends on the old leader.
    cluster.start(leader);
    let next = client.leader();
    cluster.stop(next);
    client.call(&mkdir(session, 52, "later")).unwrap();
    assert_eq!(names(&mut client).len(), 52);
    let check = client.call(&pb::CheckRequest {}).unwrap();
    assert_eq!(check.violations, [""; 0]);
}

#[test]
fn nothing_is_acknowledged_without_majority() {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    let leader = client.leader();
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.stop(id);
    }
    let second = Duration::from_secs(1);
    let (mut stream, _) =
        FrameStream::connect(&cluster.address(leader), &caller(Role::Client), LIMIT).unwrap();
    let error = stream.call(&mkdir(session, 1, "lost?"), &[], second).unwrap_err();
    assert!(error.is_retryable(), "{error}");
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.start(id);
    }
    client.call(&mkdir(session, 1, "lost?")).unwrap();
    assert_eq!(names(&mut client), ["lost?"]);
}

#[test]
fn foreign_cluster_client_is_refused() {
    let cluster = TestCluster::new(1);
    let foreign = saying(pb::Hello { cluster_id: vec![9; 16].into(), ..hello(Role::Client) });
    let error = FrameStream::connect(&cluster.address(1), &foreign, Duration::from_secs(5)).unwrap_err();
    assert!(error.to_string().contains("another cluster"), "{error}");
}

#[test]
fn session_is_notified_of_new_leader() {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    let leader = client.leader();
    let (heard, events) = sync_channel(16);
    let listen = |id: u64| {
        let heard = heard.clone();
        let listener = saying(pb::Hello { node_id: session, ..hello(Role::Client) });
        let on_push = move |kind, body| drop(heard.try_send((id, kind, body)));
        Mux::connect(&cluster.address(id), &listener, LIMIT, on_push).unwrap().0
    };
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let connections: Vec<_> = others.iter().map(|id| listen(*id)).collect();
    cluster.stop(leader);
    let (from, kind, body) = events.recv_timeout(Duration::from_secs(10)).unwrap();
    assert_eq!(kind, pb::LeaderChanged::KIND);
    let pushed = <pb::LeaderChanged as prost::Message>::decode(body).unwrap();
    assert_eq!(pushed.leader_address, cluster.address(from));
    drop(connections);
}

#[test]
fn remount_ends_previous_session() {
    let cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let open = |id: u8, replaces| pb::OpenSessionRequest {
        client_id: vec![id; 16].into(),
        name: "host:/mnt".into(),
        replaces,
        cell: 0,
        read_epoch: 0,
    };
    let first = client.call(&open(1, true)).unwrap().session;
    client.call(&mkdir(first, 1, "a")).unwrap();
    // The first session's connection closes, as if its process had died.
    client = cluster.client();
    client.become_client(2);
    let outsider = client.call(&open(2, false)).unwrap().session;
    client.become_client(1);
    client.call(&mkdir(first, 2, "b")).unwrap();
    client = cluster.client();
    client.become_client(3);
    client.call(&open(3, true)).unwrap();
    // A live mount with the same name would have time to respond.
    client.wait_for("they end", |status| status.sessions == 1);
    for (session, seq) in [(first, 3), (outsider, 1)] {
        let error = client.call(&mkdir(session, seq, "c")).unwrap_err();
        assert!(matches!(error, CallError::Refused(FsError::SessionExpired)), "{error}");
    }
}

#[test]
fn open_files_and_write_leases_survive_failover() {
    let mut cluster = TestCluster::new(3);
    let (mut client, mut other_client) = (cluster.client(), cluster.client());
    let server = pb::RegisterServerRequest {
        uuid: vec![1; 16].into(),
        name: "s".into(),
        address: "127.0.0.1:1".into(),
        disks: vec![pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() }],
        ..Default::default()
    };
    let server_id = client.call(&server).unwrap().server;
    let (writer, other) = (open_session(&mut client, 1), open_session(&mut other_client, 2));
    let file =
        |seq, name: &str| pb::CreateRequest { kind: FileKind::File.raw().into(), ..mkdir(writer, seq, name) };
    let create = pb::CreateRequest { open: true, open_number: 1, ..file(1, "unlinked") };
    let unlinked = client.call(&create).unwrap().attr.unwrap().inode;
    let written = client.call(&file(2, "written")).unwrap().attr.unwrap().inode;
    let unlink =
        pb::UnlinkRequest { meta: meta(writer, 3), parent: 1, name: "unlinked".into(), ..Default::default() };
    client.call(&unlink).unwrap();
    let lease = |session, seq| pb::GrantWriteRequest {
        meta: meta(session, seq),
        inode: written,
        index: 0,
        ..Default::default()
    };
    client.call(&lease(writer, 4)).unwrap();
    let leader = client.leader();
    cluster.stop(leader);
    let resume = |session, open_inodes| pb::ResumeSessionRequest {
        session,
        open_inodes,
        list_follows: true,
        as_of: 9,
        ..Default::default()
    };
    client.call(&resume(writer, vec![unlinked, written])).unwrap();
    other_client.call(&resume(other, vec![])).unwrap();
    let heartbeat = pb::HeartbeatRequest {
        server: server_id,
        disks: server.disks,
        address: server.address,
        ..Default::default()
    };
    client.call(&heartbeat).unwrap();
    // Once every session has reported, unopened orphans are reaped. One reaping round passes before this request is
    // answered.
    client.call(&mkdir(writer, 5, "later")).unwrap();
    client.wait_for("the leader reaps unlinked files", |status| status.orphans == 1);
    client.call(&pb::GetAttrRequest { inode: unlinked, ..Default::default() }).unwrap();
    let held = other_client.call(&lease(other, 1)).unwrap_err();
    assert!(matches!(held, CallError::Refused(FsError::LeaseHeld)), "{held}");
    client.call(&pb::ReleaseRequest { session: writer, inodes: vec![unlinked], number: 10 }).unwrap();
    client.wait_for("the file is gone", |status| status.orphans == 0);
    let gone = client.call(&pb::GetAttrRequest { inode: unlinked, ..Default::default() }).unwrap_err();
    assert!(matches!(gone, CallError::Refused(FsError::NotFound)), "{gone}");
}

#[test]
fn request_above_read_limit_completes() {
    let cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    let mut stream =
        FrameStream::connect(&cluster.address(1), &caller(Role::Client), Duration::from_secs(5)).unwrap().0;
    let endless = "x".repeat(6 << 20);
    for seq in 1..=20 {
        // The kernel decides how much data is available at once. Over several attempts, one exceeds what the master
        // reads per turn.
        let refused = stream.call(&mkdir(session, seq, &endless), &[], Duration::from_secs(5)).unwrap_err();
        assert!(matches!(refused, CallError::Refused(FsError::NameTooLong)), "{refused}");
    }
}
