//! Tests of the leader's background work, with simulated chunkserver reports.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Batch, ClusterCommand, INDEX_MAX};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{ChunkId, FormatVersion, FormatVersions, ReplicaId, ServerId};
use prost::Message as _;

use crate::core::MasterCore;
use crate::core::testing::{Leader, framed, number, principal};
use crate::group::{Proposal, Ticket};

mod absence;
mod archive;
mod balance;
mod chains;
mod clones;
mod disks;
mod drain;
mod health;
mod holders;
mod orphans;
mod packed;
mod quiesce;
mod reconcile;
mod regions;
mod restore;
mod scale;
mod spread;
mod stuck;
mod trash;

const SERVERS: [u8; 2] = [1, 2];

/// Returns a leader with two chunkservers and a file with one committed chunk on both, its lease released.
fn with_a_chunk() -> (Leader, u64, pb::GrantWriteReply) {
    with_a_chunk_of(Leader::new())
}

/// Like `with_a_chunk`, for the given leader.
fn with_a_chunk_of(mut leader: Leader) -> (Leader, u64, pb::GrantWriteReply) {
    assert_eq!(SERVERS.map(|number| leader.serve_chunks(number)), [1, 2]);
    let session = leader.open(1);
    let meta = |seq| Some(pb::RequestMeta { session, seq, acked_below: seq });
    let create =
        pb::CreateRequest { meta: meta(1), parent: 1, name: "f".into(), kind: 8, ..Default::default() };
    let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
    let grant =
        leader.call(1, &pb::GrantWriteRequest { meta: meta(2), inode, ..Default::default() }).unwrap();
    assert!(grant.fresh && grant.servers.len() == 2 && grant.attr.is_some_and(|attr| attr.inode == inode));
    let chunk = pb::CommittedChunk {
        index: 0,
        chunk: grant.chunk,
        version: grant.version,
        release: true,
        ..Default::default()
    };
    let commit = pb::CommitWriteRequest {
        meta: meta(3),
        inode,
        size_at_least: 10,
        chunks: vec![chunk],
        mtime_ns: None,
    };
    assert_eq!(leader.call(1, &commit).unwrap().attr.unwrap().content_version, 1);
    (leader, inode, grant)
}

fn report(leader: &mut Leader, server: u8, chunk: u64, in_doubt: bool) {
    let chunks = vec![pb::CopyStatus { chunk, version: 1, in_doubt, ..Default::default() }];
    let server = server.into();
    let report = pb::ChunkReportRequest { server, full: true, last: true, chunks, ..Default::default() };
    leader.call(100 + u64::from(server), &report).unwrap();
}

fn orders(leader: &mut Leader) -> Vec<(u64, pb::CopyChunk)> {
    let pushed = std::mem::take(&mut leader.pushed).into_iter();
    let orders = pushed.filter(|(_, frame)| frame.header.kind == pb::CopyChunk::KIND);
    orders.map(|(conn, frame)| (number(conn), pb::CopyChunk::decode(frame.body).unwrap())).collect()
}

/// Keeps both servers up.
fn pass(leader: &mut Leader, time: Duration) {
    pass_with(leader, &SERVERS, time);
}

/// Keeps these servers up.
fn pass_with(leader: &mut Leader, servers: &[u8], time: Duration) {
    let until = leader.now.mono + time;
    while leader.now.mono < until {
        for server in servers.iter().copied().map(u32::from) {
            let disk = pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() };
            let beat = pb::HeartbeatRequest { server, disks: vec![disk], ..Default::default() };
            leader.call(100 + u64::from(server), &beat).unwrap();
        }
        leader.pass(Duration::from_millis(500));
    }
}

#[test]
fn copy_in_doubt_is_listed_last_and_refetched() {
    let (mut leader, inode, grant) = with_a_chunk();
    let locate = pb::LocateRequest { session: 1, inode, first_index: 0, count: 1 };
    let first = |leader: &mut Leader| leader.call(1, &locate).unwrap().chunks[0].servers[0].server;
    let doubtful = u8::try_from(first(&mut leader)).unwrap();
    let whole = 3 - doubtful;
    report(&mut leader, doubtful, grant.chunk, true);
    pass(&mut leader, Duration::from_secs(1));
    assert_eq!(orders(&mut leader), [], "no copy is known to be intact");
    report(&mut leader, whole, grant.chunk, false);
    assert_eq!(first(&mut leader), u32::from(whole));
    pass(&mut leader, Duration::from_secs(1));
    let given = orders(&mut leader);
    let [(conn, order)] = &given[..] else { panic!("{given:?}") };
    assert_eq!((*conn, order.chunk, order.version), (100 + u64::from(doubtful), grant.chunk, 1));
    assert!(order.replace && order.source == format!("s{whole}:1"), "{order:?}");
    pass(&mut leader, Duration::from_secs(61));
    assert_eq!(orders(&mut leader).len(), 1, "it is given again");
    report(&mut leader, doubtful, grant.chunk, false);
    pass(&mut leader, Duration::from_secs(61));
    assert_eq!(orders(&mut leader), []);
    assert_eq!(first(&mut leader), u32::from(doubtful), "the order of the row");
}

#[test]
fn dead_chunk_is_dropped_after_all_deletions() {
    let (mut leader, ..) = with_a_chunk();
    let chunk = ChunkId::from_raw(99);
    // Server 1 has shard 3 and server 2 a full copy, encoded as in docs/formats/metadata-rows.md.
    let key = [&b"g"[..], &chunk.raw().to_be_bytes()].concat();
    let rows = [(key, Some(Bytes::from_static(&[2, 2, 1, 3, 2, 0])))].into();
    leader.core.state().store().write(&Batch { applied_index: 0, rows });
    pass(&mut leader, Duration::from_secs(1));
    let pushed = std::mem::take(&mut leader.pushed).into_iter();
    let orders = pushed.filter(|(_, frame)| frame.header.kind == pb::DeleteChunks::KIND);
    let given: Vec<_> =
        orders.map(|(conn, frame)| (number(conn), pb::DeleteChunks::decode(frame.body).unwrap())).collect();
    let part = pb::PartRef { chunk: 99, index: 3 };
    let of_part = pb::DeleteChunks { chunks: Vec::new(), parts: vec![part] };
    let of_copy = pb::DeleteChunks { chunks: vec![99], parts: Vec::new() };
    assert_eq!(given, [(101, of_part), (102, of_copy)]);
    let gone = |leader: &mut Leader, server, lost, lost_parts| {
        let report = pb::ChunkReportRequest { server, lost, lost_parts, ..Default::default() };
        leader.call(100 + u64::from(server), &report).unwrap();
        pass(leader, Duration::from_secs(1));
        leader.core.state().chunk_table().dead_chunks(chunk, 9).len()
    };
    assert_eq!(gone(&mut leader, 1, vec![99], Vec::new()), 1, "the shard is still there");
    assert_eq!(gone(&mut leader, 2, vec![99], Vec::new()), 1);
    assert_eq!(gone(&mut leader, 1, Vec::new(), vec![part]), 0);
}

#[test]
fn upgrade_builds_server_to_chunk_index() {
    let old = FormatVersions::new(FormatVersion::FIRST, FormatVersion::FIRST).unwrap();
    let (mut leader, _, grant) = with_a_chunk_of(Leader::bootstrapped_by(old));
    leader.core.groups.root_mut().upgrade(SUPPORTED);
    // The store already holds one more chunk than a round indexes.
    let row = |chunk: u64| {
        let value = Bytes::from_static(&[1, 77, 0, 1, 1, 0, 1, 2, 10, 0]);
        ([&b"c"[..], &chunk.to_be_bytes()].concat(), Some(value))
    };
    let rows = (1000..1000 + u64::from(INDEX_MAX)).map(row).collect();
    leader.core.state().store().write(&Batch { applied_index: 0, rows });
    pass(&mut leader, Duration::from_secs(1));
    assert_eq!(leader.core.state().chunk_table().next_to_index(), None, "not at this format version");
    let command = ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY }.into();
    let proposal = Proposal::own(command, Ticket(u64::MAX));
    leader.core.groups.root_mut().enqueue(proposal);
    pass(&mut leader, Duration::from_secs(1));
    let state = leader.core.state();
    assert!(state.chunk_table().is_indexed());
    let held =
        |server| state.chunk_table().replicas_on(ServerId::from_raw(server), None, usize::MAX).unwrap();
    assert_eq!(held(1), [ReplicaId::full_copy(ChunkId::from_raw(grant.chunk))]);
    assert_eq!(held(2).len(), 1 + INDEX_MAX as usize);
    let index = state.applied_index();
    pass(&mut leader, Duration::from_secs(1));
    assert_eq!(leader.core.state().applied_index(), index, "no work remains");
}

#[test]
fn write_to_encoded_chunk_gets_patch() {
    let (mut leader, inode, _) = with_a_chunk();
    // Chunk 99 is the file's second, with two data shards and one parity shard, encoded as in
    // docs/formats/metadata-rows.md.
    let file = [&b"f"[..], &inode.to_be_bytes(), &1u32.to_be_bytes()].concat();
    let chunk = [&b"c"[..], &99u64.to_be_bytes()].concat();
    let row = [2, u8::try_from(inode).unwrap(), 1, 1, 1, 0, 1, 2, 1, 3, 1, 2, 1, 10, 0];
    let rows = [(file, Bytes::from_static(&[1, 99])), (chunk, Bytes::copy_from_slice(&row))];
    let rows = rows.map(|(key, value)| (key, Some(value))).into();
    leader.core.state().store().write(&Batch { applied_index: 0, rows });
    let locate = |count| pb::LocateRequest { session: 1, inode, first_index: 0, count };
    assert_eq!(leader.call(1, &locate(1)).unwrap().chunks.len(), 1);
    let found = leader.call(1, &locate(2)).unwrap().chunks.pop().unwrap();
    let servers: Vec<u32> = found.servers.iter().map(|at| at.server).collect();
    assert_eq!((found.data_parts, servers), (2, vec![1, 2, 1]));
    let meta = Some(pb::RequestMeta { session: 1, seq: 4, acked_below: 4 });
    let grant = pb::GrantWriteRequest { meta, inode, index: 1, ..Default::default() };
    let patch = leader.call(1, &grant).unwrap();
    let below = patch.below.unwrap();
    assert_eq!((patch.data_parts, below.patched, below.chunk.as_deref()), (0, vec![], Some(&found)));
    assert_eq!(leader.call(1, &locate(2)).unwrap().chunks[1], found, "nothing of it is committed");

    let written = vec![pb::ByteRange { from: 3, to: 5 }];
    let chunk = pb::CommittedChunk {
        opens_tail: false,
        blocks: None,
        index: 1,
        chunk: patch.chunk,
        version: patch.version,
        release: false,
        written: written.clone(),
    };
    let meta = Some(pb::RequestMeta { session: 1, seq: 5, acked_below: 5 });
    let size_at_least = (64 << 20) + 10;
    let commit = pb::CommitWriteRequest { meta, inode, size_at_least, chunks: vec![chunk], mtime_ns: None };
    leader.call(1, &commit).unwrap();
    let both = leader.call(1, &locate(2)).unwrap().chunks.pop().unwrap();
    assert_eq!((both.chunk, both.data_parts), (patch.chunk, 0));
    let below = both.below.unwrap();
    assert_eq!((below.patched, below.chunk.map(|parts| parts.chunk)), (written, Some(99)));
}

#[test]
fn grant_keeps_servers_if_only_down_ones_remain() {
    let (mut leader, inode, first) = with_a_chunk();
    for server in SERVERS {
        report(&mut leader, server, first.chunk, false);
    }
    let (session, mut seq) = (1, 10);
    let mut grant = |leader: &mut Leader, failed: u32| {
        seq += 1;
        let meta = Some(pb::RequestMeta { session, seq, acked_below: seq });
        let failed_servers = vec![failed];
        leader.call(1, &pb::GrantWriteRequest { meta, inode, failed_servers, ..Default::default() }).unwrap()
    };
    let lease = pb::RequestMeta { session, seq: 10, acked_below: 10 };
    leader.call(1, &pb::GrantWriteRequest { meta: Some(lease), inode, ..Default::default() }).unwrap();
    leader.core.closed(leader.now, framed(102));
    let kept = grant(&mut leader, 1);
    assert_eq!((kept.chunk, kept.version, kept.servers.len()), (first.chunk, 3, 2));
    assert_eq!(kept.servers[0].server, 1, "servers that are up come first");
    let dropped = grant(&mut leader, 2);
    assert_eq!((dropped.version, dropped.servers.len(), dropped.fresh), (4, 1, false));
    let last = grant(&mut leader, 1);
    assert_eq!((last.version, last.servers.len()), (5, 1));
}

#[test]
fn idle_workers_poll_slowly() {
    let (mut leader, ..) = with_a_chunk();
    let turns = |leader: &mut Leader, time: Duration| {
        let before = leader.core.service.turns_of_workers();
        leader.pass(time);
        leader.core.service.turns_of_workers() - before
    };
    leader.pass(Duration::from_secs(9));
    assert_eq!(turns(&mut leader, Duration::from_secs(2)), 4);
    leader.open(7);
    assert_eq!(turns(&mut leader, Duration::from_millis(60)), 1, "a session has come");
}

/// Returns the pushed frames of one kind, each with the number of its server.
fn pushed<R: Rpc>(leader: &mut Leader) -> Vec<(u64, R)> {
    let (of_kind, others): (Vec<_>, Vec<_>) =
        std::mem::take(&mut leader.pushed).into_iter().partition(|(_, frame)| frame.header.kind == R::KIND);
    leader.pushed = others;
    of_kind.into_iter().map(|(conn, frame)| (number(conn) - 100, R::decode(frame.body).unwrap())).collect()
}

/// Reports that a server has fetched or verified its copy.
fn verified(leader: &mut Leader, server: u8, chunk: u64) {
    let chunks = vec![pb::CopyStatus { chunk, version: 1, verified: true, ..Default::default() }];
    let report = pb::ChunkReportRequest { server: server.into(), chunks, ..Default::default() };
    leader.call(100 + u64::from(server), &report).unwrap();
}

fn health(leader: &mut Leader) -> (Vec<(u32, u32, u64)>, Vec<u64>) {
    let reply = leader.call(1, &pb::ChunkHealthRequest {}).unwrap();
    let matrix = reply.matrix.iter().map(|count| (count.wanted, count.live, count.chunks)).collect();
    (matrix, reply.conditions.iter().map(|count| count.chunks).collect())
}

#[test]
fn lost_copy_is_re_replicated_and_surplus_removed() {
    let (mut leader, _, grant) = with_a_chunk();
    let chunk = grant.chunk;
    assert_eq!(leader.serve_chunks(3), 3);
    for server in [1, 2] {
        report(&mut leader, server, chunk, false);
    }
    let nothing = pb::ChunkReportRequest { server: 3, full: true, last: true, ..Default::default() };
    leader.call(103, &nothing).unwrap();
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(4));
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0; 6]));
    let servers = |leader: &Leader| -> Vec<u32> {
        let row = leader.core.state().chunk(ChunkId::from_raw(chunk)).unwrap();
        row.layout.copies().unwrap().iter().map(|server| server.raw()).collect()
    };

    // Server 2 goes silent. Repair waits, because the outage may be brief.
    pass_with(&mut leader, &[1, 3], Duration::from_secs(7));
    assert_eq!(health(&mut leader), (vec![(2, 1, 1)], vec![0, 1, 0, 0, 0, 0]));
    assert_eq!(pushed::<pb::CopyChunk>(&mut leader), []);
    pass_with(&mut leader, &[1, 3], Duration::from_secs(5));
    let given = pushed::<pb::CopyChunk>(&mut leader);
    let [(3, order)] = &given[..] else { panic!("{given:?}") };
    assert!(order.source == "s1:1" && order.chunk == chunk && !order.replace, "{order:?}");

    // A new copy counts once verified. The silent server's copy is removed from the row once the server is considered
    // lost.
    verified(&mut leader, 3, chunk);
    pass_with(&mut leader, &[1, 3], Duration::from_secs(1));
    assert!(servers(&leader).contains(&3));
    pass_with(&mut leader, &[1, 3], Duration::from_secs(30));
    assert_eq!((servers(&leader), health(&mut leader)), (vec![1, 3], (vec![(2, 2, 1)], vec![0; 6])));

    // Server 2 returns. Its copy is removed only after both others are verified.
    report(&mut leader, 2, chunk, false);
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(1));
    assert_eq!(pushed::<pb::QuarantineChunks>(&mut leader), []);
    let asked = pushed::<pb::VerifyChunks>(&mut leader);
    let whole = pb::PartRef { chunk, index: 0 };
    assert_eq!(
        asked,
        [(1, pb::VerifyChunks { parts: vec![whole] })],
        "that of server 3 was verified as it came"
    );
    verified(&mut leader, 1, chunk);
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(1));
    let copies = vec![pb::CondemnedCopy { chunk, index: 0, version: 1 }];
    let order = pb::QuarantineChunks { copies, keep_s: 24 * 3600 };
    assert_eq!(pushed::<pb::QuarantineChunks>(&mut leader), [(2, order)]);
    let lost = pb::ChunkReportRequest { server: 2, lost: vec![chunk], ..Default::default() };
    leader.call(102, &lost).unwrap();
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(61));
    assert_eq!(health(&mut leader), (vec![(2, 2, 1)], vec![0; 6]));
    assert_eq!(pushed::<pb::QuarantineChunks>(&mut leader), []);
}

#[test]
fn unknown_chunks_are_quarantined_unless_newer() {
    let (mut leader, _, grant) = with_a_chunk();
    let (known, later) = (grant.chunk, grant.chunk + 1000);
    let unknown = grant.chunk - 1;
    assert!(leader.core.state().chunk(ChunkId::from_raw(unknown)).is_none() || unknown == 0);
    let status = |chunk| pb::CopyStatus { chunk, version: 1, ..Default::default() };
    for server in SERVERS {
        let chunks = vec![status(unknown), status(known), status(later)];
        let report = pb::ChunkReportRequest {
            server: server.into(),
            full: true,
            last: true,
            chunks,
            ..Default::default()
        };
        leader.call(100 + u64::from(server), &report).unwrap();
    }
    pass(&mut leader, Duration::from_secs(5));
    let orders = pushed::<pb::QuarantineChunks>(&mut leader);
    let condemned = |(_, order): &(u64, pb::QuarantineChunks)| (order.copies[0].chunk, order.keep_s);
    assert_eq!(orders.iter().map(condemned).collect::<Vec<_>>(), [(unknown, 7 * 24 * 3600); 2]);
    let listed = pb::ListChunksRequest { only: known, ..Default::default() };
    let shown = leader.call(1, &listed).unwrap().chunks;
    assert_eq!((shown[0].inode, shown[0].live, shown[0].copies.len()), (grant.attr.unwrap().inode, 2, 2));
}

#[test]
fn file_chunks_are_listed_from_index() {
    let (mut leader, inode, grant) = with_a_chunk();
    let mut listed = |inode, from_index| {
        let request = pb::ListChunksRequest { inode, from_index, limit: 1, ..Default::default() };
        let reply = leader.call(1, &request).unwrap();
        (reply.chunks.iter().map(|it| it.chunk).collect::<Vec<_>>(), reply.end)
    };
    assert_eq!(listed(inode, 0), (vec![grant.chunk], false));
    assert_eq!(listed(inode, 1), (vec![], true));
    let unknown = pb::ListChunksRequest { inode: inode + 99, ..Default::default() };
    assert!(leader.call(1, &unknown).is_err());
}

/// Reports that the copy on `server` has this version.
fn report_copy(leader: &mut Leader, server: u8, chunk: u64, version: u32, verified: bool) {
    let chunks = vec![pb::CopyStatus { chunk, version, verified, ..Default::default() }];
    let report = pb::ChunkReportRequest { server: server.into(), chunks, ..Default::default() };
    leader.call(100 + u64::from(server), &report).unwrap();
}

/// Returns a chunk whose writer has died, and the server that readers try first.
fn with_a_dead_writer() -> (Leader, u64, pb::GrantWriteReply, u8) {
    let (mut leader, inode, grant) = with_a_chunk();
    for server in SERVERS {
        report(&mut leader, server, grant.chunk, false);
    }
    let lease = pb::RequestMeta { session: 1, seq: 4, acked_below: 4 };
    leader.call(1, &pb::GrantWriteRequest { meta: Some(lease), inode, ..Default::default() }).unwrap();
    close(&mut leader, 1, 5);
    let row = leader.core.state().chunk(ChunkId::from_raw(grant.chunk)).unwrap();
    assert!(row.differs && row.granted.raw() == 2 && row.committed.raw() == 1);
    let first = u8::try_from(row.layout.copies().unwrap()[0].raw()).unwrap();
    (leader, inode, grant, first)
}

fn close(leader: &mut Leader, session: u64, seq: u64) {
    let meta = Some(pb::RequestMeta { session, seq, acked_below: seq });
    leader.call(1, &pb::CloseSessionRequest { meta }).unwrap();
}

/// Returns three servers and a chunk stored on the first two.
fn with_three_servers() -> (Leader, u64) {
    let (mut leader, _, grant) = with_a_chunk();
    assert_eq!(leader.serve_chunks(3), 3);
    for server in [1, 2] {
        report(&mut leader, server, grant.chunk, false);
    }
    let nothing = pb::ChunkReportRequest { server: 3, full: true, last: true, ..Default::default() };
    leader.call(103, &nothing).unwrap();
    pass_with(&mut leader, &[1, 2, 3], Duration::from_secs(4));
    (leader, grant.chunk)
}

fn set_mode(leader: &mut Leader, server: u32, mode: pb::ServerMode, maintenance_s: u64) {
    let mode = mode.into();
    let request = pb::SetServerModeRequest { server, mode, maintenance_s, ..Default::default() };
    leader.call(1, &request).unwrap();
}

/// Returns the mode of server 2, and whether no chunk lists a copy on it.
fn second(leader: &mut Leader) -> (pb::ServerMode, Option<bool>) {
    let status = leader.call(1, &pb::ClusterStatusRequest {}).unwrap();
    let second = status.servers.iter().find(|it| it.id == 2).unwrap();
    (second.mode(), second.empty)
}
