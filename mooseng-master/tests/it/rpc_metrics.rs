//! Tests the RPC metrics in a master's status.

use std::time::{Duration, Instant};

use mooseng_protocol::frame::Header;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::{RequestStats, Snapshot};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::{FileKind, FsError};

use crate::cluster::{Client, TestCluster, hello, saying};
use crate::failover::{mkdir, open_session};

const SOON: Duration = Duration::from_secs(20);

fn metrics(status: pb::ClusterStatusReply) -> Snapshot {
    status.door.unwrap().into()
}

fn passed<R: Rpc>(client: &mut Client) -> RequestStats {
    let metrics = metrics(client.call(&pb::ClusterStatusRequest {}).unwrap());
    metrics.of(R::KIND).cloned().unwrap_or_default()
}

/// Connects as the client with this id.
fn connect(cluster: &TestCluster, id: u8) -> FrameStream {
    let hello = pb::Hello { client_id: vec![id; 16].into(), ..hello(Role::Client) };
    FrameStream::connect(&cluster.address(1), &saying(hello), SOON).unwrap().0
}

/// Returns the counts of one request kind: received, refused, failed, lost, in flight.
fn counts(row: &RequestStats) -> [u64; 5] {
    [row.requests, row.refused, row.failed, row.lost, row.in_flight()]
}

#[test]
fn requests_and_auth_failures_are_counted() {
    let cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    for seq in [1, 1, 2] {
        // A repeated request gets the same reply; a new request for the same name is refused.
        drop(client.call(&mkdir(session, seq, "a")));
    }
    let row = passed::<pb::CreateRequest>(&mut client);
    assert_eq!(counts(&row), [3, 1, 0, 0, 0]);
    assert!(row.total_us >= row.max_us && row.max_us >= row.percentile_us(99) && row.percentile_us(50) > 0);
    // The status request that returns the metrics is itself still in flight.
    let row = passed::<pb::ClusterStatusRequest>(&mut client);
    assert_eq!(counts(&row), [2, 0, 0, 0, 1]);

    let mut raw = connect(&cluster, 1);
    raw.writer().send(Header { kind: 0x01ff, request: 1, ..Header::default() }, &pb::Empty {}, &[]).unwrap();
    assert!(raw.reader().receive().is_ok());
    let keys = Keyring::derive(&[9; 32]);
    let outsider = Caller::new(hello(Role::Client), keys.of(Role::Client).clone(), mooseng_env::nonce);
    let refused = FrameStream::connect(&cluster.address(1), &outsider, SOON).unwrap_err();
    assert!(matches!(refused, CallError::Rejected { .. }), "{refused}");
    let metrics = metrics(client.call(&pb::ClusterStatusRequest {}).unwrap());
    assert_eq!(counts(metrics.of(0).unwrap()), [1, 1, 0, 0, 0], "an unknown kind");
    assert_eq!((metrics.strangers, metrics.of(pb::Proof::KIND).unwrap().refused), (1, 1));
    // No role may send an unknown request kind.
    assert_eq!(metrics.forbidden, 1);
}

#[test]
fn waiting_request_is_timed_or_counted_lost() {
    let cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let server = pb::RegisterServerRequest {
        uuid: vec![1; 16].into(),
        name: "s".into(),
        address: "127.0.0.1:1".into(),
        disks: vec![pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() }],
        ..Default::default()
    };
    client.call(&server).unwrap();
    let (holder, other) = (open_session(&mut client, 1), open_session(&mut client, 2));
    client.become_client(1);
    let file = pb::CreateRequest { kind: FileKind::File.raw().into(), ..mkdir(holder, 1, "f") };
    let inode = client.call(&file).unwrap().attr.unwrap().inode;
    let meta = |session, seq| Some(pb::RequestMeta { session, seq, acked_below: 1 });
    let lease =
        |session, seq| pb::GrantWriteRequest { meta: meta(session, seq), inode, ..Default::default() };
    client.call(&lease(holder, 2)).unwrap();

    // This request waits for the other session's lease.
    let mut waiting = connect(&cluster, 2);
    let number = waiting.send(&lease(other, 1), &[], SOON).unwrap();
    client.wait_for("it waits", |status| {
        let metrics = metrics(status.clone());
        metrics.of(pb::GrantWriteRequest::KIND).is_some_and(|row| counts(row) == [2, 0, 0, 0, 1])
    });
    let seen = Instant::now();
    let mut gone = connect(&cluster, 2);
    gone.send(&lease(other, 2), &[], SOON).unwrap();
    client.wait_for("one more waits", |status| {
        let metrics = metrics(status.clone());
        metrics.of(pb::GrantWriteRequest::KIND).is_some_and(|row| counts(row) == [3, 0, 0, 0, 2])
    });
    drop(gone);
    client.wait_for("it is lost with its connection", |status| {
        let metrics = metrics(status.clone());
        metrics.of(pb::GrantWriteRequest::KIND).is_some_and(|row| counts(row) == [3, 0, 0, 1, 1])
    });
    let waited = seen.elapsed();
    let release = pb::ReleaseLeaseRequest { meta: meta(holder, 3), inode, indexes: vec![0] };
    client.call(&release).unwrap();
    match waiting.receive_reply::<pb::GrantWriteRequest>(number, SOON) {
        // On a slow machine the wait may have timed out.
        Ok(_) | Err(CallError::Refused(FsError::LeaseHeld)) => {}
        Err(error) => panic!("{error}"),
    }
    let row = passed::<pb::GrantWriteRequest>(&mut client);
    assert_eq!((row.requests, row.lost, row.in_flight()), (3, 1, 0));
    assert!(row.refused == 1 || u128::from(row.max_us) >= waited.as_micros(), "{row:?} {waited:?}");
}
