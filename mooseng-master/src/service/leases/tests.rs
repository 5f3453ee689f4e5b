//! Tests of which requests wait for other sessions' write-back.

use std::time::Duration;

use mooseng_protocol::frame::Frame;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, FsError, TimeNs};

use crate::conn::ConnId;
use crate::core::testing::{Leader, number};
use crate::service::tests::leases::{held, meta};

use super::*;

const EPOCH: u64 = 2;

/// Opens a session that takes read leases, over connection `client`.
fn reader(leader: &mut Leader, client: u8) -> u64 {
    let session = leader.open(client);
    (1..=EPOCH).for_each(|read_epoch| resume(leader, client, session, read_epoch, vec![]));
    session
}

fn resume(leader: &mut Leader, client: u8, session: u64, read_epoch: u64, delegated: Vec<u64>) {
    let resume = pb::ResumeSessionRequest { session, read_epoch, delegated, ..Default::default() };
    leader.call(client.into(), &resume).unwrap();
}

/// Returns a file that is created by and delegated to the first of two sessions.
fn delegated() -> (Leader, u64) {
    let mut leader = Leader::new();
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    let create = pb::CreateRequest {
        meta: meta(1, 1),
        parent: 1,
        name: "f".into(),
        kind: FileKind::File.raw().into(),
        open: true,
        delegate: true,
        ..Default::default()
    };
    let made = leader.call(1, &create).unwrap();
    assert!(made.leased && made.delegated);
    leader.pushed.clear();
    (leader, made.attr.unwrap().inode)
}

fn save(inode: u64) -> pb::BatchRequest {
    let write = pb::WriteInlineRequest { inode, data: b"content".as_ref().into(), ..Default::default() };
    let change = pb::BatchChange {
        change: Some(pb::batch_change::Change::WriteInline(write)),
        made_ns: Some(7),
        content_version: Some(0),
        ..Default::default()
    };
    pb::BatchRequest { meta: meta(1, 2), changes: vec![change] }
}

fn confirm(number: u64) -> pb::AcknowledgeForgetRequest {
    pb::AcknowledgeForgetRequest { session: 1, number, read_epoch: EPOCH, ..Default::default() }
}

/// Returns the connections that were sent invalidations since the last call.
fn invalidated(leader: &mut Leader) -> Vec<u64> {
    let pushed = std::mem::take(&mut leader.pushed).into_iter();
    pushed.filter(|(_, it)| it.header.kind == pb::Forget::KIND).map(|(conn, _)| number(conn)).collect()
}

fn answered(replies: &[(ConnId, Frame)]) -> Vec<(u64, u64)> {
    replies.iter().map(|(conn, frame)| (number(*conn), frame.header.request)).collect()
}

#[test]
fn access_recalls_data_delegation() {
    let (mut leader, inode) = delegated();
    let get = pb::LookupRequest { parent: 1, name: "f".into(), session: 2, content: false };
    let open = pb::OpenRequest { session: 2, inode, number: 1 };
    let list = pb::ReaddirRequest { inode: 1, plus: true, session: 2, ..Default::default() };
    let locate = pb::LocateRequest { session: 2, inode, first_index: 0, count: 1 };
    assert_eq!(leader.send(2, 1, &get), []);
    assert_eq!(leader.send(2, 2, &open), []);
    assert_eq!(leader.send(2, 3, &list), []);
    assert_eq!(leader.send(2, 4, &locate), []);
    assert_eq!(invalidated(&mut leader), [1], "once");
    assert_eq!(answered(&leader.send(1, 9, &save(inode))), [(1, 9)]);
    let replies = leader.send(1, 10, &confirm(1));
    assert_eq!(answered(&replies), [(1, 10), (2, 1), (2, 2), (2, 3), (2, 4)]);
    assert_eq!(Leader::read::<pb::LookupRequest>(&replies[1].1).unwrap().attr.unwrap().size, 7);
    assert_eq!(Leader::read::<pb::OpenRequest>(&replies[2].1).unwrap().inline.unwrap(), "content");
    let listed = Leader::read::<pb::ReaddirRequest>(&replies[3].1).unwrap();
    assert_eq!(listed.entries[0].attr.unwrap().size, 7);
    assert_eq!(Leader::read::<pb::LocateRequest>(&replies[4].1).unwrap().inline.unwrap(), "content");
}

#[test]
fn report_of_an_open_does_not_wait_for_the_length_of_a_log() {
    let (mut leader, inode, pb::GrantWriteReply { chunk, version, .. }) = held();
    let chunks = vec![pb::CommittedChunk { chunk, version, opens_tail: true, ..Default::default() }];
    let commit =
        pb::CommitWriteRequest { meta: meta(1, 3), inode, size_at_least: 9000, chunks, mtime_ns: None };
    assert!(leader.call(1, &commit).unwrap().is_tail_open);
    let session = reader(&mut leader, 3);
    let open = |number, is_report| schema::OpenRequest { session, inode, number, is_report };
    assert_eq!(leader.send(3, 1, &open(1, false)), []);
    assert_eq!(answered(&leader.send(3, 2, &open(2, true))), [(3, 2)]);
}

/// Reports a disk whose headroom is 1 GiB.
fn report_space(leader: &mut Leader, server: u32, free_bytes: u64) {
    let disks = vec![pb::DiskStatus { total_bytes: 1 << 35, free_bytes, ..Default::default() }];
    leader
        .call(100 + u64::from(server), &pb::HeartbeatRequest { server, disks, ..Default::default() })
        .unwrap();
}

fn has_reservation(leader: &mut Leader, client: u8, session: u64) -> bool {
    let keep_alive = pb::ResumeSessionRequest { session, ..Default::default() };
    leader.call(client.into(), &keep_alive).unwrap().write_back_bytes.unwrap() > 0
}

#[test]
fn reservation_lasts_until_the_last_server_reports_full() {
    let mut leader = Leader::new();
    let servers = [1, 2, 3].map(|number| leader.serve_chunks(number));
    let session = leader.open(1);
    for server in servers {
        assert!(has_reservation(&mut leader, 1, session));
        report_space(&mut leader, server, 3 << 20);
    }
    assert!(!has_reservation(&mut leader, 1, session));
}

#[test]
fn burst_of_sessions_reserves_no_more_than_is_free() {
    let mut leader = Leader::new();
    let sessions: Vec<_> = (1..=20).map(|client| (client, leader.open(client))).collect();
    leader.serve_chunks(1);
    leader.pass(Duration::from_millis(300));
    report_space(&mut leader, 1, (1 << 30) + 4 * (32 << 20));
    let reserved = sessions.into_iter().filter(|(client, id)| has_reservation(&mut leader, *client, *id));
    assert_eq!(reserved.count(), 4);
}

#[test]
fn full_class_gets_no_reservation_or_delegation() {
    let (mut leader, _) = delegated();
    leader.serve_chunks(1);
    leader.pass(Duration::from_millis(300));
    // No time passes, so the second report follows a recent check.
    let mut delegates = |seq, free_bytes| {
        report_space(&mut leader, 1, free_bytes);
        let create = pb::CreateRequest {
            meta: meta(1, seq),
            parent: 1,
            name: seq.to_string().into(),
            kind: FileKind::File.raw().into(),
            open: true,
            delegate: true,
            ..Default::default()
        };
        let is_delegated = leader.call(1, &create).unwrap().delegated;
        let keep_alive = pb::ResumeSessionRequest { session: 1, read_epoch: EPOCH, ..Default::default() };
        (is_delegated, leader.call(1, &keep_alive).unwrap().write_back_bytes)
    };
    assert_eq!(delegates(2, 1 << 34), (true, Some(32 << 20)));
    assert_eq!(delegates(3, 1 << 30), (false, Some(0)));
}

#[test]
fn creator_access_and_plain_listing_do_not_recall() {
    let (mut leader, inode) = delegated();
    assert!(leader.call(1, &pb::GetAttrRequest { inode, session: 1, delegate: false }).is_ok());
    let names = pb::ReaddirRequest { inode: 1, session: 2, ..Default::default() };
    assert_eq!(leader.call(2, &names).unwrap().entries.len(), 1);
    assert!(invalidated(&mut leader).is_empty());
}

#[test]
fn foreign_write_waits_for_creator_write_back() {
    let (mut leader, inode) = delegated();
    let write = pb::WriteInlineRequest {
        meta: meta(2, 1),
        inode,
        data: b"later".as_ref().into(),
        ..Default::default()
    };
    assert_eq!(leader.send(2, 1, &write), []);
    leader.send(1, 9, &save(inode));
    assert_eq!(answered(&leader.send(1, 10, &confirm(1))), [(1, 10), (2, 1)]);
    let locate = pb::LocateRequest { session: 2, inode, first_index: 0, count: 1 };
    assert_eq!(leader.call(2, &locate).unwrap().inline.unwrap(), "laternt");
}

#[test]
fn unresponsive_creator_delays_access_until_lease_expiry() {
    let (mut leader, inode) = delegated();
    let get = pb::GetAttrRequest { inode, session: 2, delegate: false };
    assert_eq!(leader.send(2, 1, &get), []);
    assert_eq!(leader.pass(Duration::from_secs(2)), []);
    assert_eq!(answered(&leader.pass(Duration::from_secs(1))), [(2, 1)]);
    assert!(leader.call(2, &get).is_ok());
}

#[test]
fn release_or_recall_ends_delegation() {
    let (mut leader, inode) = delegated();
    let release = pb::ReleaseRequest { session: 1, inodes: vec![inode], number: 9 };
    leader.call(1, &release).unwrap();
    assert!(leader.call(2, &pb::GetAttrRequest { inode, session: 2, delegate: false }).is_ok());
    assert!(invalidated(&mut leader).is_empty());
}

#[test]
fn new_epoch_reclaims_delegations() {
    let (mut leader, inode) = delegated();
    resume(&mut leader, 1, 1, EPOCH + 1, vec![inode]);
    assert_eq!(leader.send(2, 1, &pb::GetAttrRequest { inode, session: 2, delegate: false }), []);
    let done = pb::ResumeSessionRequest { session: 1, read_epoch: EPOCH + 2, ..Default::default() };
    assert_eq!(answered(&leader.send(1, 3, &done)), [(1, 3), (2, 1)]);
}

#[test]
fn access_recalls_directory_delegation() {
    let mut leader = Leader::new();
    leader.serve_chunks(1);
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    // Wait until anything cached from an earlier leader has expired.
    leader.pass(Duration::from_millis(1600));
    let make = |seq, parent: u64, name: &'static str| pb::CreateRequest {
        meta: meta(1, seq),
        parent,
        name: name.into(),
        kind: FileKind::Directory.raw().into(),
        delegate_names: true,
        ..Default::default()
    };
    let made = leader.call(1, &make(1, 1, "d")).unwrap();
    let (dir, first) = (made.attr.unwrap().inode, pb::ReserveInodesRequest { meta: meta(1, 2) });
    let inode = leader.call(1, &first).unwrap().first;
    assert!(made.delegated && !made.names_delegated, "no other client has accessed the parent");
    leader.pushed.clear();

    let get = pb::LookupRequest { parent: dir, name: "e".into(), session: 2, content: false };
    let remove = pb::RmdirRequest { meta: meta(2, 1), parent: 1, name: "d".into(), ..Default::default() };
    assert_eq!(leader.send(2, 1, &get), [], "a negative result could be stale");
    assert_eq!(leader.send(2, 2, &pb::GetAttrRequest { inode: dir, session: 2, delegate: false }), []);
    assert_eq!(leader.send(2, 3, &remove), []);
    assert_eq!(invalidated(&mut leader), [1], "once");
    let create = pb::batch_change::Change::Create(pb::CreateRequest { meta: None, ..make(0, dir, "e") });
    let (change, made_ns) = (Some(create), Some(i64::MAX / 2));
    let change = pb::BatchChange { change, made_ns, inode: Some(inode), ..Default::default() };
    let batch = pb::BatchRequest { meta: meta(1, 3), changes: vec![change] };
    let answer = leader.call(1, &batch).unwrap().answers.remove(0);
    assert!(answer.delegated && !answer.names_delegated, "another client wants the directory");
    let replies = leader.send(1, 10, &confirm(1));
    assert_eq!(answered(&replies), [(1, 10), (2, 2), (2, 3)]);
    let removed = Leader::read::<pb::RmdirRequest>(&replies[2].1);
    assert!(matches!(removed, Err(CallError::Refused(FsError::NotEmpty))));
    assert_eq!(invalidated(&mut leader), [1], "and so is the object created in it");
    let replies = leader.send(1, 11, &confirm(2));
    assert_eq!(answered(&replies), [(1, 11), (2, 1)]);
    assert_eq!(Leader::read::<pb::LookupRequest>(&replies[1].1).unwrap().attr.unwrap().inode, inode);
}

#[test]
fn delegated_operation_skips_invalidation_wait() {
    let mut leader = Leader::new();
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    let (parent, name, kind) = (1, "f".into(), FileKind::File.raw().into());
    let create = pb::CreateRequest { meta: meta(1, 1), parent, name, kind, ..Default::default() };
    let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
    assert!(leader.call(2, &pb::GetAttrRequest { inode, session: 2, delegate: false }).unwrap().leased);
    leader.pushed.clear();
    let remove = pb::UnlinkRequest { parent, name: "f".into(), ..Default::default() };
    let change = pb::BatchChange {
        change: Some(pb::batch_change::Change::Unlink(remove)),
        made_ns: Some(i64::MAX / 2),
        inode: Some(inode),
        ..Default::default()
    };
    let batch = pb::BatchRequest { meta: meta(1, 2), changes: vec![change] };
    assert_eq!(answered(&leader.send(1, 9, &batch)), [(1, 9)]);
    assert_eq!(invalidated(&mut leader), [2]);
}

#[test]
fn delegated_operation_behind_content_skips_invalidation_wait() {
    let (mut leader, new) = delegated();
    let (parent, name, kind) = (1, "old".into(), FileKind::File.raw().into());
    let create = pb::CreateRequest { meta: meta(1, 2), parent, name, kind, ..Default::default() };
    let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
    assert!(leader.call(2, &pb::GetAttrRequest { inode, session: 2, delegate: false }).unwrap().leased);
    leader.pushed.clear();
    let remove = pb::UnlinkRequest { parent, name: "old".into(), ..Default::default() };
    let mut batch = pb::BatchRequest { meta: meta(1, 3), ..save(new) };
    batch.changes.push(pb::BatchChange {
        change: Some(pb::batch_change::Change::Unlink(remove)),
        made_ns: Some(i64::MAX / 2),
        inode: Some(inode),
        ..Default::default()
    });
    assert_eq!(answered(&leader.send(1, 9, &batch)), [(1, 9)], "the other client may wait for this one");
    assert_eq!(invalidated(&mut leader), [2]);
}

#[test]
fn delegated_operation_skips_inherited_lease_wait() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    // This session may hold unknown leases from an earlier leader.
    leader.open(2);
    let now = leader.now.mono;
    leader.core.service.cell(CellId::ROOT).leases.begin([1, 2].map(SessionId::from_raw), now);
    let (parent, name, kind) = (1, "d".into(), FileKind::Directory.raw().into());
    let create = pb::CreateRequest { parent, name, kind, ..Default::default() };
    let first = pb::ReserveInodesRequest { meta: meta(session, 1) };
    let inode = Some(leader.call(1, &first).unwrap().first);
    let change = Some(pb::batch_change::Change::Create(create));
    let change = pb::BatchChange { change, made_ns: Some(i64::MAX / 2), inode, ..Default::default() };
    let batch = pb::BatchRequest { meta: meta(session, 2), changes: vec![change] };
    assert_eq!(answered(&leader.send(1, 9, &batch)), [(1, 9)]);
    assert_eq!(leader.send(1, 10, &pb::GetAttrRequest { inode: 1, session, delegate: false }), []);
}

#[test]
fn attribute_delegation_is_exclusive_and_recalled() {
    let mut leader = Leader::new();
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    // Wait until anything cached from an earlier leader has expired.
    leader.pass(Duration::from_millis(1600));
    let create = |seq, name: &'static str| pb::CreateRequest {
        meta: meta(1, seq),
        parent: 1,
        name: name.into(),
        kind: FileKind::File.raw().into(),
        ..Default::default()
    };
    let [own, shared] = [(1, "own"), (2, "shared")]
        .map(|(seq, name)| leader.call(1, &create(seq, name)).unwrap().attr.unwrap().inode);
    let get = |inode, session, delegate| pb::GetAttrRequest { inode, session, delegate };
    assert!(leader.call(2, &get(shared, 2, false)).unwrap().leased);
    leader.pushed.clear();
    let left = [own, shared].map(|inode| leader.call(1, &get(inode, 1, true)).unwrap().delegated);
    assert_eq!(left, [true, false]);
    // The session had the file open meanwhile.
    leader.call(1, &pb::ReleaseRequest { session: 1, inodes: vec![own], number: 9 }).unwrap();

    assert_eq!(leader.send(2, 1, &get(own, 2, false)), []);
    assert_eq!(invalidated(&mut leader), [1]);
    let set = pb::SetAttrRequest { inode: own, mode: Some(0o600), ..Default::default() };
    let change = pb::BatchChange {
        change: Some(pb::batch_change::Change::SetAttr(set)),
        made_ns: Some(i64::MAX / 2),
        inode: Some(own),
        ..Default::default()
    };
    leader.call(1, &pb::BatchRequest { meta: meta(1, 3), changes: vec![change] }).unwrap();
    let replies = leader.send(1, 10, &confirm(1));
    assert_eq!(answered(&replies), [(1, 10), (2, 1)]);
    assert_eq!(Leader::read::<pb::GetAttrRequest>(&replies[1].1).unwrap().attr.unwrap().mode, 0o600);
    assert!(!leader.call(1, &get(own, 1, true)).unwrap().delegated, "another client has just accessed it");
}

#[test]
fn requested_directory_delegation_outlives_leader() {
    let mut leader = Leader::new();
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    leader.pass(Duration::from_millis(1600));
    let get = |session| pb::GetAttrRequest { inode: 1, session, delegate: true };
    let left = leader.call(1, &get(1)).unwrap();
    assert!(left.delegated);
    assert_eq!(leader.send(2, 1, &get(2)), []);
    let replies = leader.send(1, 10, &confirm(1));
    assert!(!Leader::read::<pb::GetAttrRequest>(&replies[1].1).unwrap().delegated, "both use it");
    let old = mooseng_protocol::convert::attributes(left.attr)
        .unwrap()
        .with(|it| it.ctime = TimeNs::from_raw(i64::MIN));
    let levels = [FormatVersion::DELEGATED_ATTRS, FormatVersion::DELEGATED_DIRS];
    assert_eq!(levels.map(|level| may_be_delegated(&old, level, leader.now)), [false, true]);
}

#[test]
fn lookup_returns_content_on_request() {
    let (mut leader, inode) = delegated();
    leader.call(1, &save(inode)).unwrap();
    let mut get = |session, content| {
        let request = pb::LookupRequest { parent: 1, name: "f".into(), session, content };
        leader.call(1, &request).unwrap().content.and_then(|content| content.inline)
    };
    assert_eq!([get(1, true), get(1, false)], [Some("content".into()), None]);
    for contents_max in [0, 1, u32::MAX] {
        let list =
            pb::ReaddirRequest { inode: 1, cookie: 0, entries_max: 9, plus: true, session: 1, contents_max };
        assert_eq!(leader.call(1, &list).unwrap().contents.len() as u32, contents_max.min(1));
    }
}

#[test]
fn ended_session_does_not_wait_for_its_own_client() {
    let (mut leader, inode) = delegated();
    leader.call(1, &pb::CloseSessionRequest { meta: meta(1, 3) }).unwrap();
    let next = reader(&mut leader, 1);
    resume(&mut leader, 1, next, EPOCH, vec![inode]);
    let replies = leader.send(1, 9, &save(inode));
    assert_eq!(answered(&replies), [(1, 9)]);
    let answer = Leader::read::<pb::BatchRequest>(&replies[0].1);
    assert!(matches!(answer, Err(CallError::Refused(FsError::SessionExpired))), "{answer:?}");
}
