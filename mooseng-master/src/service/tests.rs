//! Tests of how the service handles group events.

mod classes;
pub(crate) mod leases;
mod limits;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use mooseng_meta::{ClusterCommand, Entry, MetaState};
use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change as Item;
use mooseng_protocol::status::CallError;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, ChunkId, FormatVersion, FormatVersions, FsError, InodeId, ServerId, TimeNs};

use crate::core::Effect;
use crate::core::testing::{Leader, core, framed};
use crate::group::testing::{NOW, config, snapshot};
use crate::raft::{HardState, LogEntry, Recovered};
use crate::registry::Registry;
use crate::service;

impl service::Service {
    /// Has all chunks of the root cell assessed again.
    pub(crate) fn sweep_rows(&mut self) {
        self.cell(CellId::ROOT).ledger.sweep_rows();
    }
}

#[test]
fn follower_learns_registered_server_address() {
    let (uuid, name, address) = ([1; 16], "s".to_owned(), "s:1".to_owned());
    let command = ClusterCommand::RegisterServer { uuid, name, address, place: None }.into();
    let entry = Entry { stamp: TimeNs::from_raw(0), request: None, command };
    let logged = LogEntry { term: 1, index: 1, kind: 0, data: entry.encode().into() };
    let hard_state = HardState { term: 1, vote: 0, commit: 1 };
    let recovered = Recovered { hard_state, purged: (0, 0), entries: vec![logged] };
    let mut core = core(config(3), recovered);
    core.end_turn(NOW);
    assert_eq!(core.state().applied_index(), 1);
    let server = core.state().servers()[0].server;
    assert_eq!(server, ServerId::from_raw(1));
    let known = core.service.cluster.registry.addresses(ChunkId::from_raw(1), &[server], Duration::ZERO);
    assert_eq!(known, [(server, "s:1".to_owned())]);
}

#[test]
fn rebuilt_master_awaits_its_servers_however_long_it_was_empty() {
    let mut core = core(config(3), Recovered::default());
    let mono = NOW.mono + Duration::from_secs(600);
    core.tick(crate::core::Now { mono, ..NOW });
    assert_eq!(
        [3, 4].map(|after| core.service.cluster.is_young(mono + Duration::from_secs(after))),
        [true, false]
    );
}

#[test]
fn name_change_returns_directory_attributes() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: seq });
    let make = |seq, name: &'static str| pb::CreateRequest {
        meta: meta(seq),
        parent: 1,
        name: name.into(),
        kind: 4,
        ..Default::default()
    };
    // Extract the log index and each directory's inode number, link count and entry count.
    let read = |said: Option<pb::Directories>| -> (u64, Vec<(u64, u32, u64)>) {
        let pb::Directories { index, attrs, .. } = said.unwrap();
        (index, attrs.iter().map(|attr| (attr.inode, attr.nlink, attr.size)).collect())
    };
    let first = leader.call(1, &make(1, "a")).unwrap();
    let a = first.attr.unwrap().inode;
    let (index, left) = read(first.directories);
    assert_eq!((index, left), (leader.core.state().applied_index(), vec![(1, 3, 1)]));
    leader.call(1, &make(2, "b")).unwrap();
    let (new_parent, name, new_name) = (a, "b".into(), "c".into());
    let rename =
        pb::RenameRequest { meta: meta(3), parent: 1, name, new_parent, new_name, ..Default::default() };
    assert_eq!(read(leader.call(1, &rename).unwrap().directories).1, [(1, 3, 1), (a, 3, 1)]);
    let rmdir = pb::RmdirRequest { meta: meta(4), parent: a, name: "c".into(), ..Default::default() };
    let (later, left) = read(leader.call(1, &rmdir).unwrap().directories);
    assert_eq!(left, [(a, 2, 0)]);
    assert!(later > index);
}

#[test]
fn unknown_servers_do_not_make_chunk_lost() {
    let (mut leader, inode, chunk) = leases::held();
    let committed = pb::CommittedChunk {
        index: 0,
        chunk: chunk.chunk,
        version: chunk.version,
        release: true,
        ..Default::default()
    };
    let commit = pb::CommitWriteRequest {
        meta: leases::meta(1, 3),
        inode,
        size_at_least: 10,
        chunks: vec![committed],
        mtime_ns: None,
    };
    leader.call(1, &commit).unwrap();
    let locate = pb::LocateRequest { session: 2, inode, first_index: 0, count: 1 };
    assert_eq!(leader.call(2, &locate).unwrap().chunks[0].servers.len(), 1);
    // Simulate a master that leads another cell's group but has no root state yet.
    leader.core.service.cluster.registry = Registry::of(&[]);
    let waits = |answer: Result<(), CallError>| matches!(answer, Err(CallError::Unavailable { .. }));
    assert!(waits(leader.call(2, &locate).map(drop)));
    assert!(waits(leader.call(2, &leases::grant(2, 1, inode)).map(drop)));
}

#[test]
fn new_leader_keeps_files_of_inherited_session() {
    let command = ClusterCommand::OpenSession { client: [1; 16], name: "mount".to_owned() }.into();
    let entry = Entry { stamp: TimeNs::from_raw(0), request: None, command };
    let logged = LogEntry { term: 1, index: 1, kind: 0, data: entry.encode().into() };
    // The entry is not known to be committed, so it is applied after this master becomes leader.
    let hard_state = HardState { term: 1, vote: 0, commit: 0 };
    let recovered = Recovered { hard_state, purged: (0, 0), entries: vec![logged] };
    let mut leader = Leader::with(core(config(1), recovered));
    let session = 1;
    let meta = Some(pb::RequestMeta { session, seq: 1, acked_below: 1 });
    let create = pb::CreateRequest { meta, parent: 1, name: "f".into(), kind: 8, ..Default::default() };
    let file = leader.call(1, &create).unwrap().attr.unwrap().inode;
    leader.call(1, &pb::OpenRequest { session, inode: file, number: 1 }).unwrap();
    assert!(leader.core.service.cell(CellId::ROOT).sessions.is_open(InodeId::from_raw(file)));
    assert!(
        !leader.core.service.cell(CellId::ROOT).sessions.all_confirmed(),
        "it may have more open than this master knows"
    );
}

#[test]
fn removed_leader_stops_claiming_leadership() {
    let mut leader = Leader::new();
    let server = leader.serve_chunks(1);
    let heartbeat = pb::HeartbeatRequest { server, ..Default::default() };
    assert!(leader.call(101, &heartbeat).unwrap().leader);
    leader.core.groups.root_mut().membership_handler().leave_permanently(9);
    let reply = leader.call(101, &heartbeat).unwrap();
    assert!(!reply.leader && !reply.want_full_report && reply.masters.is_empty(), "{reply:?}");
}

#[test]
fn snapshot_install_disconnects_outdated_node() {
    let mut core = core(config(1), Recovered::default());
    let old = FormatVersions::new(FormatVersion::FIRST, FormatVersion::FIRST).unwrap();
    core.welcome(framed(5), &pb::Hello::new(pb::Role::Client, "old", None, old)).unwrap();
    core.welcome(framed(6), &pb::Hello::new(pb::Role::Client, "new", None, SUPPORTED)).unwrap();
    let (_, store) = snapshot(41, 3);
    let (message, _) = snapshot(42, 3);
    let mut state = MetaState::open(Arc::clone(&store), CellId::ROOT).unwrap();
    let command = ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY }.into();
    state.apply_entry(42, &Entry { stamp: NOW.wall, request: None, command });
    store.write(&state.freeze().unwrap());
    core.snapshot_received(NOW, CellId::ROOT, message, store);
    core.end_turn(NOW);
    assert_eq!(core.state().format_version(), FormatVersion::IDENTITY);
    let cut = |effect| match effect {
        Effect::Desk(service::Effect::Cut(conn)) => Some(conn),
        _ => None,
    };
    let cut: Vec<_> = core.take_effects().into_iter().filter_map(cut).collect();
    assert_eq!(cut, [framed(5)]);
}

/// Returns a batch that creates files with these names and then removes one.
fn batch(session: u64, seq: u64, create: &[&'static str], unlink: &'static str) -> pb::BatchRequest {
    let change = |change| pb::BatchChange { change: Some(change), ..Default::default() };
    let created = |name: &&'static str| {
        let open = *name == "open";
        let it = pb::CreateRequest {
            parent: 1,
            name: (*name).into(),
            kind: 8,
            open,
            open_number: 1,
            ..Default::default()
        };
        change(Item::Create(it))
    };
    let removed = pb::UnlinkRequest { parent: 1, name: unlink.into(), ..Default::default() };
    let changes = create.iter().map(created).chain([change(Item::Unlink(removed))]).collect();
    pb::BatchRequest { meta: Some(pb::RequestMeta { session, seq, acked_below: 1 }), changes }
}

#[test]
fn batch_is_one_entry_and_stops_at_first_refusal() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    let before = leader.core.state().applied_index();
    let done = leader.call(1, &batch(session, 1, &["a", "open"], "a")).unwrap().answers;
    assert_eq!(leader.core.state().applied_index(), before + 1);
    let refusals = |replies: &[pb::BatchAnswer]| replies.iter().map(|it| it.refusal).collect::<Vec<_>>();
    assert_eq!((refusals(&done), done[2].attr.is_none()), (vec![0, 0, 0], true));
    let open = InodeId::from_raw(done[1].attr.unwrap().inode);
    assert!(leader.core.service.cell(CellId::ROOT).sessions.is_open(open));
    let again = leader.call(1, &batch(session, 1, &["a", "open"], "a")).unwrap().answers;
    let made = |replies: &[pb::BatchAnswer]| {
        replies.iter().map(|it| (it.refusal, it.attr.map(|attr| attr.inode))).collect::<Vec<_>>()
    };
    assert_eq!(made(&again), made(&done), "the same request, sent again");
    let stopped = leader.call(1, &batch(session, 2, &["b", "open", "c"], "b")).unwrap().answers;
    assert_eq!(refusals(&stopped), [0, FsError::Exists.code()]);
    let lookup =
        |name: &'static str| pb::LookupRequest { parent: 1, name: name.into(), ..Default::default() };
    assert!(leader.call(1, &lookup("b")).is_ok() && leader.call(1, &lookup("c")).is_err());
}

#[test]
fn invalid_batch_is_refused_before_proposal() {
    let mut leader = Leader::new();
    let session = leader.open(1);
    let before = leader.core.state().applied_index();
    let mut empty = batch(session, 1, &[], "a");
    empty.changes.clear();
    assert!(leader.call(1, &empty).is_err());
    empty.changes.push(pb::BatchChange::default());
    assert!(leader.call(1, &empty).is_err());
    assert!(leader.call(1, &batch(session, 1, &["a"; LARGE_BATCH_MAX], "a")).is_err());
    assert_eq!(leader.core.state().applied_index(), before);
    let old = FormatVersions::new(FormatVersion::FIRST, FormatVersion::FIRST).unwrap();
    let mut leader = Leader::bootstrapped_by(old);
    let session = leader.open(1);
    let before = leader.core.state().applied_index();
    let refused = leader.call(1, &batch(session, 1, &["a"], "b")).unwrap_err();
    assert!(matches!(refused, CallError::Refused(FsError::NotSupported)), "{refused}");
    assert_eq!(leader.core.state().applied_index(), before);
}

#[test]
fn silent_chunkservers_do_not_cause_enospc() {
    let (mut leader, inode, _) = leases::held();
    leader.core.closed(NOW, framed(101));
    let next_chunk = pb::GrantWriteRequest { index: 1, ..leases::grant(1, 3, inode) };
    let answer = leader.call(1, &next_chunk);
    assert!(matches!(answer, Err(CallError::Unavailable { .. })), "{answer:?}");
    leader.serve_chunks(2);
    leader.call(1, &next_chunk).unwrap();
}
