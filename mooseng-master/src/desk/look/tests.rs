//! Tests of which requests wait for other sessions' write-back.

use mooseng_protocol::frame::Frame;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;

use mooseng_types::FsError;

use super::*;
use crate::core::testing::{Leader, number};
use crate::desk::tests::leases::meta;

const EPOCH: u64 = 2;

/// Opens a session that takes read leases, over connection `client`.
fn reader(leader: &mut Leader, client: u8) -> u64 {
    let session = leader.open(client);
    (1..=EPOCH).for_each(|read_epoch| resume(leader, client, session, read_epoch, vec![]));
    session
}

fn resume(leader: &mut Leader, client: u8, session: u64, read_epoch: u64, delegated: Vec<u64>) {
    let resume = pb::ResumeSessionRequest { session, read_epoch, delegated, ..Default::default() };
    leader.ask(client.into(), &resume).unwrap();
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
    let made = leader.ask(1, &create).unwrap();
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
fn told(leader: &mut Leader) -> Vec<u64> {
    let pushed = std::mem::take(&mut leader.pushed).into_iter();
    pushed.filter(|(_, it)| it.header.kind == pb::Forget::KIND).map(|(conn, _)| number(conn)).collect()
}

fn answered(answers: &[(ConnId, Frame)]) -> Vec<(u64, u64)> {
    answers.iter().map(|(conn, frame)| (number(*conn), frame.header.request)).collect()
}

#[test]
fn whoever_looks_at_a_new_file_sees_what_its_maker_has_closed() {
    let (mut leader, inode) = delegated();
    let look = pb::LookupRequest { parent: 1, name: "f".into(), session: 2, content: false };
    let open = pb::OpenRequest { session: 2, inode, number: 1 };
    let list = pb::ReaddirRequest { inode: 1, plus: true, session: 2, ..Default::default() };
    let locate = pb::LocateRequest { session: 2, inode, first_index: 0, count: 1 };
    assert_eq!(leader.send(2, 1, &look), []);
    assert_eq!(leader.send(2, 2, &open), []);
    assert_eq!(leader.send(2, 3, &list), []);
    assert_eq!(leader.send(2, 4, &locate), []);
    assert_eq!(told(&mut leader), [1], "once");
    assert_eq!(answered(&leader.send(1, 9, &save(inode))), [(1, 9)]);
    let answers = leader.send(1, 10, &confirm(1));
    assert_eq!(answered(&answers), [(1, 10), (2, 1), (2, 2), (2, 3), (2, 4)]);
    assert_eq!(Leader::read::<pb::LookupRequest>(&answers[1].1).unwrap().attr.unwrap().size, 7);
    assert_eq!(Leader::read::<pb::OpenRequest>(&answers[2].1).unwrap().inline.unwrap(), "content");
    let listed = Leader::read::<pb::ReaddirRequest>(&answers[3].1).unwrap();
    assert_eq!(listed.entries[0].attr.unwrap().size, 7);
    assert_eq!(Leader::read::<pb::LocateRequest>(&answers[4].1).unwrap().inline.unwrap(), "content");
}

#[test]
fn a_full_class_gets_no_reservation_and_no_delegation_under_an_old_one() {
    let (mut leader, _) = delegated();
    let disk = |free_bytes| pb::DiskStatus { total_bytes: 1 << 40, free_bytes, ..Default::default() };
    leader.serve_chunks(1);
    let mut delegates = |seq, free_bytes| {
        leader.pass(Duration::from_millis(300));
        let beat = pb::HeartbeatRequest { server: 1, disks: vec![disk(free_bytes)], ..Default::default() };
        leader.ask(101, &beat).unwrap();
        let create = pb::CreateRequest {
            meta: meta(1, seq),
            parent: 1,
            name: seq.to_string().into(),
            kind: FileKind::File.raw().into(),
            open: true,
            delegate: true,
            ..Default::default()
        };
        let is_delegated = leader.ask(1, &create).unwrap().delegated;
        let keep_alive = pb::ResumeSessionRequest { session: 1, read_epoch: EPOCH, ..Default::default() };
        (is_delegated, leader.ask(1, &keep_alive).unwrap().write_back_bytes)
    };
    assert_eq!(delegates(2, 1 << 39), (true, Some(32 << 20)));
    assert_eq!(delegates(3, 1 << 30), (false, Some(0)));
}

#[test]
fn its_maker_looks_at_it_without_waiting_and_others_list_names_alone() {
    let (mut leader, inode) = delegated();
    assert!(leader.ask(1, &pb::GetAttrRequest { inode, session: 1, delegate: false }).is_ok());
    let names = pb::ReaddirRequest { inode: 1, session: 2, ..Default::default() };
    assert_eq!(leader.ask(2, &names).unwrap().entries.len(), 1);
    assert!(told(&mut leader).is_empty());
}

#[test]
fn what_others_write_into_a_new_file_comes_after_what_its_maker_has_closed() {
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
    assert_eq!(leader.ask(2, &locate).unwrap().inline.unwrap(), "laternt");
}

#[test]
fn a_maker_that_does_not_answer_is_waited_for_until_its_read_leases_are_over() {
    let (mut leader, inode) = delegated();
    let look = pb::GetAttrRequest { inode, session: 2, delegate: false };
    assert_eq!(leader.send(2, 1, &look), []);
    assert_eq!(leader.pass(Duration::from_secs(2)), []);
    assert_eq!(answered(&leader.pass(Duration::from_secs(1))), [(2, 1)]);
    assert!(leader.ask(2, &look).is_ok());
}

#[test]
fn what_is_released_or_was_looked_at_is_held_back_no_more() {
    let (mut leader, inode) = delegated();
    let release = pb::ReleaseRequest { session: 1, inodes: vec![inode], number: 9 };
    leader.ask(1, &release).unwrap();
    assert!(leader.ask(2, &pb::GetAttrRequest { inode, session: 2, delegate: false }).is_ok());
    assert!(told(&mut leader).is_empty());
}

#[test]
fn a_client_that_begins_an_epoch_says_what_it_holds_back() {
    let (mut leader, inode) = delegated();
    resume(&mut leader, 1, 1, EPOCH + 1, vec![inode]);
    assert_eq!(leader.send(2, 1, &pb::GetAttrRequest { inode, session: 2, delegate: false }), []);
    let done = pb::ResumeSessionRequest { session: 1, read_epoch: EPOCH + 2, ..Default::default() };
    assert_eq!(answered(&leader.send(1, 3, &done)), [(1, 3), (2, 1)]);
}

#[test]
fn whoever_looks_at_a_directory_sees_what_its_client_has_changed_there() {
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
    let made = leader.ask(1, &make(1, 1, "d")).unwrap();
    let (dir, first) = (made.attr.unwrap().inode, pb::ReserveInodesRequest { meta: meta(1, 2) });
    let inode = leader.ask(1, &first).unwrap().first;
    assert!(made.delegated && !made.names_delegated, "nobody has looked at the directory above");
    leader.pushed.clear();

    let look = pb::LookupRequest { parent: dir, name: "e".into(), session: 2, content: false };
    let remove = pb::RmdirRequest { meta: meta(2, 1), parent: 1, name: "d".into(), ..Default::default() };
    assert_eq!(leader.send(2, 1, &look), [], "that it is not there may be wrong");
    assert_eq!(leader.send(2, 2, &pb::GetAttrRequest { inode: dir, session: 2, delegate: false }), []);
    assert_eq!(leader.send(2, 3, &remove), []);
    assert_eq!(told(&mut leader), [1], "once");
    let create = pb::batch_change::Change::Create(pb::CreateRequest { meta: None, ..make(0, dir, "e") });
    let (change, made_ns) = (Some(create), Some(i64::MAX / 2));
    let change = pb::BatchChange { change, made_ns, inode: Some(inode), ..Default::default() };
    let batch = pb::BatchRequest { meta: meta(1, 3), changes: vec![change] };
    let answer = leader.ask(1, &batch).unwrap().answers.remove(0);
    assert!(answer.delegated && !answer.names_delegated, "somebody else wants the directory");
    let answers = leader.send(1, 10, &confirm(1));
    assert_eq!(answered(&answers), [(1, 10), (2, 2), (2, 3)]);
    let removed = Leader::read::<pb::RmdirRequest>(&answers[2].1);
    assert!(matches!(removed, Err(CallError::Refused(FsError::NotEmpty))));
    assert_eq!(told(&mut leader), [1], "and so is what was made in it");
    let answers = leader.send(1, 11, &confirm(2));
    assert_eq!(answered(&answers), [(1, 11), (2, 1)]);
    assert_eq!(Leader::read::<pb::LookupRequest>(&answers[1].1).unwrap().attr.unwrap().inode, inode);
}

#[test]
fn what_a_client_has_changed_by_itself_is_answered_before_others_have_forgotten_it() {
    let mut leader = Leader::new();
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    let (parent, name, kind) = (1, "f".into(), FileKind::File.raw().into());
    let create = pb::CreateRequest { meta: meta(1, 1), parent, name, kind, ..Default::default() };
    let inode = leader.ask(1, &create).unwrap().attr.unwrap().inode;
    assert!(leader.ask(2, &pb::GetAttrRequest { inode, session: 2, delegate: false }).unwrap().leased);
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
    assert_eq!(told(&mut leader), [2]);
}

#[test]
fn what_a_client_has_changed_under_an_earlier_leader_waits_for_no_other_client() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    // This session may hold unknown leases from an earlier leader.
    leader.open(2);
    let now = leader.now.mono;
    leader.core.desk.cell(CellId::ROOT).read_leases.begin([1, 2].map(SessionId::from_raw), now);
    let (parent, name, kind) = (1, "d".into(), FileKind::Directory.raw().into());
    let create = pb::CreateRequest { parent, name, kind, ..Default::default() };
    let first = pb::ReserveInodesRequest { meta: meta(session, 1) };
    let inode = Some(leader.ask(1, &first).unwrap().first);
    let change = Some(pb::batch_change::Change::Create(create));
    let change = pb::BatchChange { change, made_ns: Some(i64::MAX / 2), inode, ..Default::default() };
    let batch = pb::BatchRequest { meta: meta(session, 2), changes: vec![change] };
    assert_eq!(answered(&leader.send(1, 9, &batch)), [(1, 9)]);
    assert_eq!(leader.send(1, 10, &pb::GetAttrRequest { inode: 1, session, delegate: false }), []);
}

#[test]
fn attributes_of_a_file_are_left_to_who_knows_it_alone_and_whoever_looks_at_it_waits() {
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
        .map(|(seq, name)| leader.ask(1, &create(seq, name)).unwrap().attr.unwrap().inode);
    let look = |inode, session, delegate| pb::GetAttrRequest { inode, session, delegate };
    assert!(leader.ask(2, &look(shared, 2, false)).unwrap().leased);
    leader.pushed.clear();
    let left = [own, shared].map(|inode| leader.ask(1, &look(inode, 1, true)).unwrap().delegated);
    assert_eq!(left, [true, false]);
    // The session had the file open meanwhile.
    leader.ask(1, &pb::ReleaseRequest { session: 1, inodes: vec![own], number: 9 }).unwrap();

    assert_eq!(leader.send(2, 1, &look(own, 2, false)), []);
    assert_eq!(told(&mut leader), [1]);
    let set = pb::SetAttrRequest { inode: own, mode: Some(0o600), ..Default::default() };
    let change = pb::BatchChange {
        change: Some(pb::batch_change::Change::SetAttr(set)),
        made_ns: Some(i64::MAX / 2),
        inode: Some(own),
        ..Default::default()
    };
    leader.ask(1, &pb::BatchRequest { meta: meta(1, 3), changes: vec![change] }).unwrap();
    let answers = leader.send(1, 10, &confirm(1));
    assert_eq!(answered(&answers), [(1, 10), (2, 1)]);
    assert_eq!(Leader::read::<pb::GetAttrRequest>(&answers[1].1).unwrap().attr.unwrap().mode, 0o600);
    assert!(!leader.ask(1, &look(own, 1, true)).unwrap().delegated, "somebody else has just looked at it");
}

#[test]
fn a_directory_is_left_to_who_asks_for_it_and_the_next_leader_reckons_with_that_at_any_age() {
    let mut leader = Leader::new();
    assert_eq!([1, 2].map(|client| reader(&mut leader, client)), [1, 2]);
    leader.pass(Duration::from_millis(1600));
    let look = |session| pb::GetAttrRequest { inode: 1, session, delegate: true };
    let left = leader.ask(1, &look(1)).unwrap();
    assert!(left.delegated);
    assert_eq!(leader.send(2, 1, &look(2)), []);
    let answers = leader.send(1, 10, &confirm(1));
    assert!(!Leader::read::<pb::GetAttrRequest>(&answers[1].1).unwrap().delegated, "both use it");
    let old =
        Attr { ctime: TimeNs::from_raw(i64::MIN), ..mooseng_protocol::convert::attr(left.attr).unwrap() };
    let levels = [Level::OWN_ATTRIBUTES, Level::OWN_DIRECTORIES];
    assert_eq!(levels.map(|level| may_be_delegated(&old, level, leader.now)), [false, true]);
}

#[test]
fn content_comes_with_a_name_for_a_session_that_asks_for_it() {
    let (mut leader, inode) = delegated();
    leader.ask(1, &save(inode)).unwrap();
    let mut look = |session, content| {
        let request = pb::LookupRequest { parent: 1, name: "f".into(), session, content };
        leader.ask(1, &request).unwrap().content.and_then(|content| content.inline)
    };
    assert_eq!([look(1, true), look(1, false)], [Some("content".into()), None]);
    for contents_max in [0, 1, u32::MAX] {
        let list =
            pb::ReaddirRequest { inode: 1, cookie: 0, entries_max: 9, plus: true, session: 1, contents_max };
        assert_eq!(leader.ask(1, &list).unwrap().contents.len() as u32, contents_max.min(1));
    }
}

#[test]
fn content_sent_under_a_session_that_has_ended_does_not_wait_for_its_own_client() {
    let (mut leader, inode) = delegated();
    leader.ask(1, &pb::CloseSessionRequest { meta: meta(1, 3) }).unwrap();
    let next = reader(&mut leader, 1);
    resume(&mut leader, 1, next, EPOCH, vec![inode]);
    let answers = leader.send(1, 9, &save(inode));
    assert_eq!(answered(&answers), [(1, 9)]);
    let answer = Leader::read::<pb::BatchRequest>(&answers[0].1);
    assert!(matches!(answer, Err(CallError::Refused(FsError::SessionExpired))), "{answer:?}");
}
