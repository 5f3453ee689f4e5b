//! Attempts to leave an export, or to change a read-only one.

use std::collections::BTreeMap;

use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_protocol::{rpc, schema};

use super::*;

/// Sends every kind of request that can name `x`, and returns the outcomes by request.
#[expect(clippy::needless_update, reason = "some requests have no other field")]
#[expect(clippy::too_many_lines, reason = "one entry per kind of request")]
fn name_everywhere(rig: &mut Rig, x: u64) -> Vec<(u16, String)> {
    let (session, here, name) = (rig.session(GUEST), rig.inside, bytes("secret"));
    let class = rig.leader.core.state().goals().classes().pop().unwrap().1.name.to_string();
    let mut outcomes = Vec::new();
    macro_rules! read {
        ($request:ident { $($fields:tt)* }) => {{
            let request = schema::$request { $($fields)*, ..Default::default() };
            outcomes.push((schema::$request::KIND, format!("{:?}", rig.call(GUEST, &request))));
        }};
    }
    macro_rules! change {
        ($request:ident { $($fields:tt)* }) => {{
            read!($request { meta: rig.meta(GUEST), $($fields)* });
        }};
    }
    read!(LookupRequest { parent: x, name: name.clone(), session, content: true });
    read!(GetAttrRequest { inode: x, session, delegate: true });
    read!(ReaddirRequest { inode: x, plus: true, session });
    read!(ReadlinkRequest { inode: x });
    read!(GetXattrRequest { inode: x, name: bytes("user.a") });
    read!(ListXattrRequest { inode: x });
    read!(GetParentRequest { inode: x, session });
    read!(OpenRequest { inode: x, session, number: 1 });
    read!(LocateRequest { inode: x, session, count: 1 });
    read!(LocateFilesRequest { inodes: vec![x], session });
    read!(MapDataRequest { inode: x, session });
    read!(CheckSpaceRequest { inode: x });
    read!(QueryLockRequest { inode: x, session, lock: lock(true) });
    read!(ExplainClassRequest { inodes: vec![x] });
    read!(GetUsageRequest { inode: x });
    read!(GetQuotasRequest { inode: x });
    change!(TakeCreditRequest { inode: x, account: Some(pb::QuotaAccount { kind: 0, id: x }) });
    read!(HoldSnapshotRequest { inode: x });
    for (directory, source_directory) in [(x, here), (here, x)] {
        let clone = schema::CloneTask { source_directory, name: bytes("new"), ..Default::default() };
        let task = Some(schema::tree_job_request::Task::Clone(clone));
        let action = schema::TreeJobAction::Start.into();
        let request = schema::TreeJobRequest { directory, task, action, ..Default::default() };
        outcomes.push((schema::TreeJobRequest::KIND, format!("{:?}", rig.call(GUEST, &request))));
    }
    read!(ListChangesRequest { inode: x });
    read!(ListHistoryRequest { directory: x });
    read!(GetOriginalRequest { inode: x });
    read!(ListChunksRequest { inode: x });
    read!(SetClassRequest { name: class, inodes: vec![x] });
    read!(FollowerReadRequest {
        consistency: pb::Consistency::Eventual.into(),
        query: Some(Query::GetAttr(pb::GetAttrRequest { inode: x, ..Default::default() }))
    });
    change!(CreateRequest { parent: x, name: bytes("new"), kind: FileKind::File.raw().into() });
    change!(CreateUnnamedRequest { parent: x });
    change!(ReplaceRequest { parent: x, name: name.clone() });
    change!(ReplaceRequest { parent: here, name: bytes("new"), inode: Some(x), xattr: bytes("user.a") });
    read!(DescribeNamesRequest { parent: x, names: vec![name.clone()] });
    read!(ChangedNamesRequest { parent: x });
    read!(GetGrowthRequest { inode: x });
    change!(LinkRequest { inode: x, new_parent: here, new_name: bytes("new") });
    change!(LinkRequest { inode: here, new_parent: x, new_name: bytes("new") });
    change!(UnlinkRequest { parent: x, name: name.clone() });
    change!(RmdirRequest { parent: x, name: name.clone() });
    for exchange in [false, true] {
        change!(RenameRequest {
            parent: x,
            name: name.clone(),
            new_parent: here,
            new_name: bytes("own"),
            exchange
        });
        change!(RenameRequest {
            parent: here,
            name: bytes("own"),
            new_parent: x,
            new_name: name.clone(),
            exchange
        });
    }
    change!(WhiteoutRequest { rename: Some(renaming((x, "secret"), (here, "new"))) });
    change!(SetAttrRequest { inode: x, size: Some(0) });
    change!(SetXattrRequest { inode: x, name: bytes("user.b") });
    change!(RemoveXattrRequest { inode: x, name: bytes("user.a") });
    change!(SetAclRequest { inode: x });
    change!(SetFlagsRequest { inode: x, immutable: true });
    change!(GrantWriteRequest { inode: x });
    change!(CommitWriteRequest { inode: x, size_at_least: 1 << 30 });
    change!(WriteInlineRequest { inode: x, data: bytes("new") });
    change!(ReleaseLeaseRequest { inode: x, indexes: vec![0] });
    change!(FallocateRequest { inode: x, length: 10, punch: true, keep_size: true });
    change!(ShareChunksRequest { inode: x, source: x, length: 1 });
    change!(SetLockRequest { inode: x, lock: lock(true) });
    let atime = rig
        .leader
        .core
        .state()
        .namespace()
        .attributes(InodeId::from_raw(x))
        .map_or(0, |attr| attr.atime.raw());
    change!(SetAccessTimesRequest {
        accesses: vec![pb::AccessTime { inode: x, previous_ns: atime, atime_ns: 5 }]
    });
    let chmod =
        |inode| Change::SetAttr(pb::SetAttrRequest { inode, mode: Some(0o777), ..Default::default() });
    change!(BatchRequest { changes: vec![delegated(chmod(x), x)] });
    // An outdated operation replies with the attributes of the object that it names beside the change.
    change!(BatchRequest { changes: vec![delegated(chmod(here), x)] });
    change!(BatchRequest {
        changes: vec![delegated(Change::Create(creation(here, "n", FileKind::File, 0)), x)]
    });
    outcomes
}

#[test]
fn outside_objects_behave_like_missing_ones() {
    let mut rig = Rig::new(Squash::None);
    rig.leader.serve_chunks(1);
    rig.file(GUEST, rig.inside, "own", 0o666);
    let secret = rig.secret;
    rig.set_xattr(FULL, secret, "user.a").unwrap();
    rig.link(FULL, secret, ROOT, "second").unwrap();
    rig.change(FULL, |meta| pb::SetLockRequest {
        meta,
        inode: secret,
        lock: lock(true),
        ..Default::default()
    })
    .unwrap();
    rig.grant(FULL, secret).unwrap();
    let symlink = pb::CreateRequest { target: bytes("t"), ..creation(ROOT, "l", FileKind::Symlink, 0o777) };
    let symlink = rig.change(FULL, |meta| pb::CreateRequest { meta, ..symlink }).unwrap().attr.unwrap().inode;
    let deleted = rig.file(FULL, rig.outside, "deleted", 0o666);
    rig.resume(FULL, &[deleted]);
    rig.unlink(FULL, rig.outside, "deleted").unwrap();

    let missing = name_everywhere(&mut rig, 1 << 30);
    assert_eq!(rig.refusals(), 0);
    for x in [ROOT, rig.outside, secret, symlink, deleted] {
        let (attr, before) = (rig.getattr(FULL, x).unwrap(), rig.refusals());
        for (outcome, expected) in name_everywhere(&mut rig, x).iter().zip(&missing) {
            assert_eq!(outcome, expected, "{} of {x}", rpc::name(outcome.0));
        }
        assert_eq!(rig.getattr(FULL, x), Ok(attr));
        // The requests of gateways are refused whatever they name, and are not counted.
        assert!(rig.refusals() - before >= missing.len() as u64 - 4);
    }
    let recalls = rig.leader.pushed.iter().filter(|(_, frame)| frame.header.kind == pb::Recall::KIND);
    assert_eq!(recalls.count(), 0, "the holder of the write lease was disturbed");
}

#[test]
fn every_client_request_is_screened_or_forbidden() {
    let mut rig = Rig::new(Squash::None);
    let mut forbidden = BTreeMap::new();
    for &kind in
        rpc::KINDS.iter().filter(|kind| rpc::senders(**kind).contains(&Role::Client) && **kind >> 8 != 4)
    {
        let header = Header { kind, request: 1, ..Header::default() };
        let replies = rig.leader.send_as(&rig.clients[GUEST].from, 2, header, &pb::StatFsRequest {});
        let replies = if replies.is_empty() { rig.leader.pass(Duration::from_millis(100)) } else { replies };
        let is_error = replies[0].1.header.flags & mooseng_protocol::frame::FLAG_ERROR != 0;
        if is_error
            && matches!(Leader::read::<pb::StatFsRequest>(&replies[0].1), Err(CallError::Forbidden { .. }))
        {
            forbidden.insert(kind, rpc::name(kind).trim_end_matches("Request"));
        }
    }
    let expected =
        "Check ChunkHealth ListChunks BalanceStatus ListSettings GetTopology ListRegions GetSecurity ServeS3";
    assert_eq!(forbidden.into_values().collect::<Vec<_>>().join(" "), expected);
}

#[test]
fn root_of_the_export_is_its_own_parent() {
    let mut rig = Rig::new(Squash::None);
    let inode = rig.inside;
    assert_eq!(rig.call(GUEST, &pb::GetParentRequest { session: 0, inode }).unwrap().parent, Some(inode));
    let listing = pb::ReaddirRequest { inode, ..Default::default() };
    assert_eq!(rig.call(GUEST, &listing).unwrap().parent, inode);
    let read = pb::FollowerReadRequest {
        consistency: pb::Consistency::Eventual.into(),
        query: Some(Query::Readdir(listing)),
        ..Default::default()
    };
    let reply = rig.call(GUEST, &read).unwrap().reply;
    assert_eq!(<pb::ReaddirReply as prost::Message>::decode(reply).unwrap().parent, inode);
    assert!(rig.lookup(GUEST, inode, "..").is_err());
    assert_eq!(rig.call(GUEST, &pb::ListCellsRequest::default()).unwrap().directories, []);
}

#[test]
fn repeated_number_reveals_no_directory_and_renews_no_token() {
    let mut rig = Rig::new(Squash::None);
    rig.leader.serve_chunks(1);
    let (meta, outside) = (rig.meta(GUEST), rig.outside);
    let request =
        |parent| pb::CreateRequest { meta, delegate_names: true, ..creation(parent, "f", FileKind::File, 0) };
    let inode = rig.call(GUEST, &request(rig.inside)).unwrap().attr.unwrap().inode;
    let again = rig.call(GUEST, &request(outside)).unwrap();
    assert_eq!((again.directories.unwrap().attrs, again.names_delegated), (vec![], false));

    let grant = pb::GrantWriteRequest { meta: rig.meta(GUEST), inode, ..Default::default() };
    rig.call(GUEST, &grant).unwrap();
    rig.call(GUEST, &grant).unwrap();
    rig.rename(FULL, (rig.inside, "f"), (outside, "f")).unwrap();
    assert_eq!(rig.call(GUEST, &grant), refused(FsError::NotFound));
}

#[test]
fn change_is_checked_against_a_rename_that_is_still_pending() {
    let mut rig = Rig::new(Squash::None);
    let directory = rig.directory(GUEST, rig.inside, "d", 0o777);
    let rename =
        pb::RenameRequest { meta: rig.meta(FULL), ..renaming((rig.inside, "d"), (rig.outside, "d")) };
    let header = Header { kind: pb::RenameRequest::KIND, request: 1, ..Header::default() };
    let (now, body) = (rig.leader.now, prost::Message::encode_to_vec(&rename).into());
    rig.leader.core.request(now, &rig.clients[FULL].from, crate::core::testing::framed(1), header, body);
    let create = pb::CreateRequest { meta: rig.meta(GUEST), ..creation(directory, "f", FileKind::File, 0) };
    let header = Header { kind: pb::CreateRequest::KIND, ..header };
    let replies = rig.leader.send_as(&rig.clients[GUEST].from, 2, header, &create);
    assert_eq!(
        Leader::read::<pb::CreateRequest>(&replies[1].1).map_err(Failure::from),
        refused(FsError::NotFound)
    );
    assert_eq!(rig.lookup(FULL, directory, "f"), refused(FsError::NotFound));
}

#[test]
fn other_clients_sessions_are_out_of_reach() {
    let mut rig = Rig::new(Squash::None);
    let named = pb::OpenSessionRequest { name: "host:/mnt".into(), ..Default::default() };
    let victim = rig.connect_with(0, 7, named.clone());
    rig.leader.core.closed(rig.leader.now, crate::core::testing::framed(victim as u64 + 1));
    // The same client id and the same name.
    let thief = rig.connect_with(rig.export.id, 7, pb::OpenSessionRequest { replaces: true, ..named });
    assert_ne!(rig.session(thief), rig.session(victim));
    for session in [rig.session(victim), rig.session(GUEST), rig.session(thief) + 1] {
        let meta = Some(pb::RequestMeta { session, seq: 1, acked_below: 0 });
        assert!(matches!(
            rig.call(thief, &pb::RestartSessionRequest { meta }),
            Err(Failure::Rejected { .. })
        ));
        assert!(matches!(rig.call(thief, &pb::CloseSessionRequest { meta }), Err(Failure::Rejected { .. })));
        let resume = pb::ResumeSessionRequest { session, ..Default::default() };
        assert!(matches!(rig.call(thief, &resume), Err(Failure::Rejected { .. })));
    }
    rig.leader.pass(Duration::from_secs(4));
    rig.resume(victim, &[]);
}

#[test]
fn foreign_reservations_and_chunks_cannot_be_taken() {
    let mut rig = Rig::new(Squash::None);
    rig.leader.serve_chunks(1);
    let other = rig.export_of("out", Squash::None).id;
    let other = rig.connect(other, 3);
    for owner in [FULL, other] {
        let first = rig.reserve(owner);
        let create = |parent| {
            vec![delegated(Change::Create(creation(parent, &format!("{owner}"), FileKind::File, 0)), first)]
        };
        assert_eq!(rig.batch(GUEST, create(rig.inside)), [FsError::Stale.code()]);
        assert_eq!(rig.batch(owner, create(rig.outside)), [0]);
    }
    let (own, grant) = (rig.file(GUEST, rig.inside, "own", 0o666), rig.grant(FULL, rig.secret).unwrap());
    rig.grant(GUEST, own).unwrap();
    assert_eq!(rig.commit(GUEST, own, &grant), refused(FsError::LeaseLost));
    assert_eq!(rig.commit(GUEST, rig.secret, &grant), refused(FsError::NotFound));
    let expected = Err(Failure::Rejected {
        message: format!("no file has {}", mooseng_types::ChunkId::from_raw(grant.chunk)),
    });
    assert_eq!(
        rig.call(GUEST, &pb::ListChunksRequest { only: grant.chunk, ..Default::default() }).map(drop),
        expected
    );
    assert_eq!(
        rig.call(GUEST, &pb::RescueChunkRequest { chunk: grant.chunk, ..Default::default() }).map(drop),
        expected
    );
}

#[test]
fn lists_hold_nothing_outside() {
    let mut rig = Rig::new(Squash::None);
    let (secret, session) = (rig.secret, rig.session(GUEST));
    let (open_inodes, delegated) = (vec![secret], vec![secret, rig.outside]);
    let resume = pb::ResumeSessionRequest {
        session,
        open_inodes,
        delegated,
        list_follows: true,
        read_epoch: 1,
        ..Default::default()
    };
    rig.call(GUEST, &resume).unwrap();
    rig.call(
        GUEST,
        &pb::AcknowledgeForgetRequest {
            session,
            open_inodes: vec![secret],
            open_number: 9,
            ..Default::default()
        },
    )
    .unwrap();
    let before = rig.leader.now.mono;
    rig.unlink(FULL, rig.outside, "secret").unwrap();
    assert_eq!(rig.leader.now.mono, before, "it waited for a delegation");
    rig.idle(4);
    assert!(!rig.exists(secret));
}

#[test]
fn deleted_files_stay_hidden_from_later_sessions_and_after_a_move() {
    let mut rig = Rig::new(Squash::None);
    let (own, secret) = (rig.file(GUEST, rig.inside, "own", 0o666), rig.secret);
    rig.resume(FULL, &[own, secret]);
    rig.unlink(FULL, rig.inside, "own").unwrap();
    rig.unlink(FULL, rig.outside, "secret").unwrap();
    rig.rename(FULL, (ROOT, "out"), (rig.inside, "out")).unwrap();
    let later = rig.connect(rig.export.id, 3);
    rig.resume(later, &[own, secret]);
    assert!(rig.exists(own) && rig.exists(secret));
    assert_eq!(rig.read(later, own), refused(FsError::NotFound));
    assert_eq!(rig.read(GUEST, secret), refused(FsError::NotFound));
}

#[test]
fn read_only_applies_to_open_sessions() {
    let mut rig = Rig::new(Squash::None);
    rig.leader.serve_chunks(1);
    let (here, first) = (rig.inside, rig.reserve(GUEST));
    let (inode, leased) = (rig.file(GUEST, here, "own", 0o666), rig.file(GUEST, here, "leased", 0o666));
    let grant = rig.grant(GUEST, leased).unwrap();
    rig.change_export(|it| it.read_only = true);
    rig.commit(GUEST, leased, &grant).unwrap();

    let before = (rig.getattr(FULL, inode), rig.getattr(FULL, here));
    let outcomes = [name_everywhere(&mut rig, inode), name_everywhere(&mut rig, here)].concat();
    assert!(
        outcomes.iter().filter(|(_, outcome)| outcome == "Err(Refused(ReadOnly))").count() >= 40,
        "{outcomes:#?}"
    );
    assert_eq!((rig.getattr(FULL, inode), rig.getattr(FULL, here)), before);
    for parent in [here, 0] {
        let create = delegated(Change::Create(creation(parent, "n", FileKind::File, 0)), first);
        assert_eq!(rig.batch(GUEST, vec![create]), [FsError::ReadOnly.code()]);
    }
    assert_eq!(rig.grant(GUEST, inode), refused(FsError::ReadOnly));
    assert_eq!(rig.read(GUEST, inode), Ok(bytes("own")));
    rig.change(GUEST, |meta| pb::SetLockRequest { meta, inode, lock: lock(false), ..Default::default() })
        .unwrap();

    rig.change_export(|it| it.read_only = false);
    rig.write(GUEST, inode, "new").unwrap();
}

#[test]
fn removed_export_and_deleted_root_give_no_access() {
    let mut rig = Rig::new(Squash::None);
    rig.getattr(GUEST, rig.inside).unwrap();
    rig.rmdir(FULL, ROOT, "in").unwrap();
    let successor = rig.directory(FULL, ROOT, "in", 0o777);
    for inode in [rig.inside, successor] {
        assert_eq!(rig.make(GUEST, inode, "f", FileKind::File, 0), refused(FsError::NotFound));
    }
    rig.leader.call(99, &pb::RemoveExportRequest { name: "in".into(), dry_run: false }).unwrap();
    assert!(matches!(rig.make(GUEST, 0, "f", FileKind::File, 0), Err(Failure::Rejected { .. })));
}
