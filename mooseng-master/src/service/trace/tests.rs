//! Tests of the spans and warnings in the log.

use std::sync::Arc;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc as _;
use prost::Message as _;

use super::*;
use crate::core::testing::{Leader, framed, principal};
use crate::service::tests::leases::{grant, held, meta};

/// Returns the lines with these words that `run` logs.
fn logged(words: &str, run: impl FnOnce()) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().with_max_level(Level::TRACE).with_ansi(false);
    // With only one dispatcher, another test's thread could disable a call site for all threads.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    tracing::subscriber::with_default(log.with_writer(Arc::new(file.reopen().unwrap())).finish(), run);
    let text = std::fs::read_to_string(file.path()).unwrap();
    text.lines().filter(|line| line.contains(words)).map(Into::into).collect()
}

#[track_caller]
fn assert_one(lines: &[String], parts: &[&str]) {
    assert!(matches!(lines, [line] if parts.iter().all(|part| line.contains(part))), "{lines:#?}");
}

/// Returns the warnings of the next two seconds.
fn warnings(leader: &mut Leader) -> Vec<String> {
    logged("a request is slow", || drop(leader.pass(Duration::from_secs(2))))
}

fn create(session: u64, delegate: bool) -> pb::CreateRequest {
    pb::CreateRequest {
        meta: meta(session, 1),
        parent: 1,
        name: "new".into(),
        kind: 8,
        open: true,
        delegate,
        ..Default::default()
    }
}

#[test]
fn reply_after_a_commit_is_in_the_span_of_its_request() {
    let (mut leader, ..) = held();
    let lines = logged("replied", || drop(leader.send(2, 77, &create(2, false))));
    assert_one(&lines, &["request{id=77", "CreateRequest", "peer=client", "session=2"]);
    assert!(warnings(&mut leader).is_empty());
}

#[test]
fn one_warning_names_the_holder_of_a_write_lease() {
    let (mut leader, inode, _) = held();
    for session in [2, 3] {
        leader.send(session, 7, &grant(session, 1, inode));
    }
    assert_one(&warnings(&mut leader), &["id=7", "the write lease of session 1", "others=1"]);
    assert_eq!(leader.send(2, 8, &grant(2, 2, inode)), []);
    assert!(warnings(&mut leader).is_empty());
}

#[test]
fn warning_names_the_session_that_ignores_a_recall() {
    for (delegate, cause) in
        [(true, "write-back by session 1 (a:/mnt)"), (false, "invalidation by session 1")]
    {
        let mut leader = Leader::new();
        let open = pb::OpenSessionRequest {
            client_id: vec![1; 16].into(),
            name: "a:/mnt".into(),
            read_epoch: 1,
            ..Default::default()
        };
        leader.call(1, &open).unwrap();
        let inode = leader.call(1, &create(1, delegate)).unwrap().attr.unwrap().inode;
        let meta = meta(leader.open(2), 1);
        leader.send(2, 7, &pb::SetAttrRequest { meta, inode, mode: Some(0o600), ..Default::default() });
        assert_one(&warnings(&mut leader), &[cause]);
    }
}

#[test]
fn warning_names_the_master_whose_log_stalls() {
    let (Leader { mut core, mut now, .. }, ..) = held();
    let header = Header { kind: pb::CreateRequest::KIND, ..Header::default() };
    core.request(now, &principal(Role::Client), framed(2), header, create(2, false).encode_to_vec().into());
    core.end_turn(now);
    now.mono += SLOW_AFTER;
    let cause = format!("the log of {}", core.groups.root().config().name);
    assert_one(&logged("a request is slow", || core.tick(now)), &[&cause]);
}

#[test]
fn eviction_and_closed_connection_cause_no_warning() {
    let (mut leader, inode, _) = held();
    assert_eq!(leader.send(99, 1, &pb::EvictSessionRequest { session: 3 }), []);
    assert_eq!(leader.send(2, 1, &grant(2, 1, inode)), []);
    leader.core.closed(leader.now, framed(2));
    assert!(warnings(&mut leader).is_empty());
}
