//! Tests of cuts and clones on a leader with two chunkservers.

use mooseng_meta::command::TreeCommand;
use mooseng_meta::tree_snapshot::{NewSnapshot, Origin};
use mooseng_meta::{ExtentId, check};
use mooseng_protocol::frame::Frame;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::schema::{EndedLease, VoidTokens};
use mooseng_types::{ChunkId, ChunkIndex, FileName, InodeId};
use prost::Message;

use crate::conn::ConnId;
use crate::core::testing::{Leader, number};
use crate::service::tests::leases::{grant, held, meta};
use crate::write_lease::copies::CLONE_WAIT;
use crate::write_lease::cut::{CutStatus, HOLD};

use super::*;

const MIRROR: CellId = CellId::from_raw(2);
const TICKS: Duration = Duration::from_millis(30);

struct Fixture {
    leader: Leader,
    inode: u64,
    lease: pb::GrantWriteReply,
}

impl Fixture {
    /// Session 1 holds the lease of a committed chunk on server 1.
    fn new() -> Self {
        let (mut leader, inode, lease) = held();
        leader.serve_chunks(2);
        let mut it = Self { leader, inode, lease };
        it.commit(3, false);
        it
    }

    /// The lease has ended, and a snapshot pins the chunk.
    fn pinned() -> Self {
        let mut it = Self::new();
        it.commit(4, true);
        it.request_cut();
        assert!(it.open().is_some());
        it
    }

    /// A cut has suspended the lease of the lapsed session 1, which is back.
    fn suspended() -> Self {
        let mut it = Self::new();
        it.request_cut();
        it.pass(HOLD * 10);
        assert_eq!((it.located(), it.leader.open(1)), (Some(it.lease.chunk), 1));
        it
    }

    fn commit(&mut self, seq: u64, release: bool) {
        let (chunk, version) = (self.lease.chunk, self.lease.version);
        let chunks = vec![pb::CommittedChunk { chunk, version, release, ..Default::default() }];
        let (meta, inode) = (meta(1, seq), self.inode);
        let commit = pb::CommitWriteRequest { meta, inode, size_at_least: 1000, chunks, mtime_ns: None };
        self.leader.call(1, &commit).unwrap();
    }

    fn request_cut(&mut self) {
        let core = &mut self.leader.core;
        core.service
            .cells
            .state(CellId::ROOT)
            .snapshot_handler(&mut core.service.cluster, &mut core.service.out)
            .request_cut(core.groups.get_mut(CellId::ROOT).unwrap(), &[MIRROR], self.leader.now);
        self.pass(TICKS);
    }

    /// Advances time with the chunkservers up. Returns the connections whose grants succeeded.
    fn pass(&mut self, time: Duration) -> Vec<u64> {
        let mut replies: Vec<(ConnId, Frame)> = Vec::new();
        for _ in 0..time.div_duration_f32(TICKS).ceil() as u32 {
            replies.extend(self.leader.pass(TICKS));
            for server in [1, 2] {
                let disks =
                    vec![pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() }];
                let heartbeat = pb::HeartbeatRequest { server, disks, ..Default::default() };
                self.leader.call(100 + u64::from(server), &heartbeat).unwrap();
            }
        }
        replies.retain(|(_, frame)| Leader::read::<pb::GrantWriteRequest>(frame).is_ok());
        replies.into_iter().map(|(conn, _)| number(conn)).collect()
    }

    fn pushed<R: Rpc + Message + Default>(&mut self) -> Vec<(u64, R)> {
        let pushed = self.leader.pushed.extract_if(.., |(_, frame)| frame.header.kind == R::KIND);
        pushed.map(|(conn, frame)| (number(conn), R::decode(frame.body).unwrap())).collect()
    }

    /// Has session 1 ask for the lease, and returns the clone that this starts.
    fn start_clone(&mut self) -> (u64, pb::CopyChunk) {
        assert_eq!(self.leader.send(1, 7, &grant(1, 4, self.inode)), []);
        assert!(self.pass(TICKS).is_empty());
        let [copy] = self.pushed().try_into().unwrap();
        copy
    }

    fn report(&mut self, (conn, copy): &(u64, pb::CopyChunk), is_made: bool) {
        let mut report = pb::ChunkReportRequest { server: *conn as u32 - 100, ..Default::default() };
        match is_made {
            true => report.chunks.push(pb::CopyStatus {
                chunk: copy.chunk,
                version: copy.version,
                ..Default::default()
            }),
            false => report.failed.push(pb::FetchFailure { chunk: copy.chunk, ..Default::default() }),
        }
        self.leader.call(*conn, &report).unwrap();
    }

    fn open(&self) -> Option<SnapshotId> {
        self.leader.core.state().cuts().snapshots().open().next()
    }

    fn extent(&self) -> ExtentId {
        (InodeId::from_raw(self.inode), ChunkIndex::from_raw(0))
    }

    fn located(&self) -> Option<u64> {
        let (core, now) = (&self.leader.core, self.leader.now.mono);
        let (cluster, ledger) =
            (&core.service.cluster, &core.service.cells.get(CellId::ROOT).unwrap().ledger);
        Some(
            super::pinned::locate_pinned(cluster, ledger, core.state(), now, self.open()?, self.extent())??
                .chunk
                .raw(),
        )
    }

    fn assert_abandoned(&mut self, reason: &str) {
        self.pass(REVIEW_EVERY * 2);
        let core = &self.leader.core;
        let abandonment = &core.service.cells.get(CellId::ROOT).unwrap().snapshots.abandonments[&MIRROR];
        assert!(abandonment.count == 1 && abandonment.reason.contains(reason), "{abandonment:?}");
        assert!(
            core.state()
                .chunk_table()
                .chunks(ChunkId::from_raw(0), 9)
                .iter()
                .all(|(_, row)| !row.is_detached())
        );
        assert_eq!((self.open(), check(core.state())), (None, Vec::new()));
    }

    fn other_chunk(&self, session: u64, seq: u64) -> pb::GrantWriteRequest {
        pb::GrantWriteRequest { index: 1, ..grant(session, seq, self.inode) }
    }
}

#[test]
fn cut_recalls_leases_and_parks_new_writers() {
    let mut it = Fixture::new();
    it.request_cut();
    assert_eq!(it.pushed::<pb::Recall>().len(), 1);
    assert_eq!(it.leader.send(2, 7, &it.other_chunk(2, 1)), []);
    let renewal = pb::GrantWriteRequest { renew: true, ..grant(1, 4, it.inode) };
    it.lease = it.leader.call(1, &renewal).unwrap();
    assert_eq!(it.open(), None);
    it.commit(5, true);
    assert_eq!(it.pass(TICKS), [2]);
    assert_eq!(it.located(), Some(it.lease.chunk));
    assert_eq!(it.leader.core.service.cell(CellId::ROOT).snapshots.cutter.status(MIRROR), CutStatus::Idle);
}

#[test]
fn holder_that_needs_another_grant_gets_it() {
    let mut it = Fixture::new();
    it.request_cut();
    assert_eq!(it.leader.send(1, 7, &it.other_chunk(1, 4)), []);
    assert_eq!(it.pass(HOLD / 2), [1]);
}

#[test]
fn frozen_writer_is_named_and_others_continue() {
    let mut it = Fixture::new();
    it.request_cut();
    it.pass(HOLD * 5);
    let status = it.leader.core.service.cell(CellId::ROOT).snapshots.cutter.status(MIRROR);
    assert!(matches!(status, CutStatus::Waiting { attempts: 1, blocker: Some(it) } if it.holder.raw() == 1));
    it.leader.call(2, &it.other_chunk(2, 1)).unwrap();
    it.commit(4, true);
    it.pass(TICKS);
    assert!(it.open().is_some());
}

#[test]
fn writer_of_a_pinned_chunk_gets_a_patch_at_once() {
    let mut it = Fixture::pinned();
    let patch = it.leader.call(2, &grant(2, 1, it.inode)).unwrap();
    it.pass(TICKS);
    assert!(patch.chunk != it.lease.chunk && it.pushed::<pb::CopyChunk>().is_empty());
    assert_eq!((it.located(), check(it.leader.core.state())), (Some(it.lease.chunk), Vec::new()));
}

#[test]
fn writer_without_its_server_stops_neither_cut_nor_round() {
    let mut it = Fixture::new();
    it.request_cut();
    for _ in 0..11 {
        it.leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
        it.pass(HOLD);
    }
    let snapshot = it.open().unwrap();
    assert_eq!(it.leader.send(1, 7, &grant(1, 4, it.inode)), []);
    it.pass(HOLD * 5 / 2);
    assert_eq!(it.pushed::<pb::CopyChunk>(), [], "the copy may be lost");
    it.leader.core.closed(it.leader.now, ConnId::Framed(101));
    assert_eq!(it.leader.send(1, 7, &grant(1, 4, it.inode)), []);
    it.leader.pass(HOLD / 2);
    assert_eq!((it.open(), it.leader.core.state().cuts().cut_blockers(9).len()), (Some(snapshot), 1));
}

#[test]
fn lapsed_writer_keeps_its_lease_and_waits_for_a_local_clone() {
    let mut it = Fixture::suspended();
    let copy = it.start_clone();
    assert_eq!(
        (copy.0, copy.1.source_chunk, copy.1.length, copy.1.awaited),
        (101, it.lease.chunk, 1000, true)
    );
    it.report(&copy, true);
    assert_eq!(it.pass(TICKS), [1]);
    it.commit(5, true);
    assert_eq!(it.located(), Some(copy.1.chunk));
    assert_eq!(check(it.leader.core.state()), []);
}

#[test]
fn copy_of_a_lost_history_does_not_stand_for_a_clone() {
    let lost = Fixture::suspended().start_clone();
    let mut it = Fixture::suspended();
    it.report(&lost, true);
    assert_eq!(it.leader.send(1, 7, &grant(1, 4, it.inode)), []);
    let core = &mut it.leader.core;
    let mark = pb::TimelineMark { highest_chunk: lost.1.chunk, ..Default::default() };
    core.service.timelines.witness(ConnId::Framed(101), &[mark]).unwrap();
    // An applied command polls before the next tick can propose the timeline.
    core.service
        .cells
        .state(CellId::ROOT)
        .snapshot_handler(&mut core.service.cluster, &mut core.service.out)
        .poll_snapshots(&core.service.timelines, core.groups.root_mut(), it.leader.now);
    assert_eq!(it.pass(TICKS * 3), [1]);
    assert_eq!(it.open(), None, "the rollback ends the round");
}

#[test]
fn new_leader_continues_a_clone() {
    let mut it = Fixture::suspended();
    let copy = it.start_clone();
    it.leader.core.service.cell(CellId::ROOT).snapshots = SnapshotWork::default();
    it.leader.core.closed(it.leader.now, ConnId::Framed(1));
    it.pass(TICKS);
    assert_eq!(it.pushed::<pb::CopyChunk>().pop().map(|it| it.1.chunk), Some(copy.1.chunk));
    it.report(&copy, true);
    it.pass(TICKS);
    assert_eq!(it.located(), Some(copy.1.chunk));
}

#[test]
fn failed_clone_moves_to_another_server_and_then_ends_the_round() {
    let mut it = Fixture::suspended();
    let first = it.start_clone();
    it.report(&first, false);
    it.pass(TICKS);
    let [second] = it.pushed().try_into().unwrap();
    assert_eq!(second.0, 102);
    it.report(&second, false);
    assert_eq!(it.pass(TICKS), [1]);
    it.assert_abandoned("no chunkserver has made a copy");
}

#[test]
fn slow_clone_ends_the_round() {
    let mut it = Fixture::suspended();
    it.start_clone();
    it.pass(CLONE_WAIT);
    it.assert_abandoned("took too long");
    it.leader.open(1);
    it.leader.call(1, &grant(1, 4, it.inode)).unwrap();
}

#[test]
fn deleted_data_is_kept_until_space_is_short() {
    let mut it = Fixture::pinned();
    let truncate =
        pb::SetAttrRequest { meta: meta(1, 5), inode: it.inode, size: Some(0), ..Default::default() };
    it.leader.call(1, &truncate).unwrap();
    it.pass(HOLD * 5);
    assert_eq!(it.located(), Some(it.lease.chunk));
    for server in [1, 2] {
        let disks = vec![pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 100, ..Default::default() }];
        it.leader
            .call(100 + u64::from(server), &pb::HeartbeatRequest { server, disks, ..Default::default() })
            .unwrap();
    }
    it.leader.pass(REVIEW_EVERY * 2);
    it.assert_abandoned("add space");
}

/// Writes one byte to a chunk of the fixture's file, with two requests from `seq` on.
fn write_byte(fixture: &mut Fixture, seq: u64, index: u32, offset: u32) {
    let inode = fixture.inode;
    let lease = fixture.leader.call(1, &pb::GrantWriteRequest { index, ..grant(1, seq, inode) }).unwrap();
    let pb::GrantWriteReply { chunk, version, .. } = lease;
    let written = vec![pb::ByteRange { from: offset, to: offset + 1 }];
    let chunks =
        vec![pb::CommittedChunk { index, chunk, version, release: true, written, ..Default::default() }];
    let size_at_least = ChunkIndex::from_raw(index).start() + 1000;
    let commit =
        pb::CommitWriteRequest { meta: meta(1, seq + 1), inode, size_at_least, chunks, mtime_ns: None };
    fixture.leader.call(1, &commit).unwrap();
    for conn in [101, 102] {
        fixture.report(&(conn, pb::CopyChunk { chunk, version, ..Default::default() }), true);
    }
}

#[test]
fn merge_for_a_writer_comes_early_and_waits_for_no_tick() {
    const INDEX: u32 = 3;
    let mut fixture = Fixture::new();
    fixture.commit(4, true);
    let mut seq = 5;
    // The first round writes the chunk, and each further one a patch.
    for round in 0..=16 - INDEX {
        write_byte(&mut fixture, seq, INDEX, 2 * round);
        seq += 2;
        let name = FileName::parse(format!("s{round}").as_bytes()).unwrap();
        let new =
            NewSnapshot { root: InodeId::ROOT, path: "/".into(), name, origin: Origin::Manual, token: 0 };
        propose(fixture.leader.core.groups.root_mut(), TreeCommand::Create(new));
        fixture.pass(TICKS);
    }

    // No time passes from here on.
    let request = pb::GrantWriteRequest { index: INDEX, ..grant(1, seq, fixture.inode) };
    assert_eq!(fixture.leader.send(1, 7, &request), []);
    let copies = fixture.pushed::<pb::CopyChunk>();
    assert_eq!(copies.len(), 2);
    let mut replies = Vec::new();
    for (conn, copy) in copies {
        let chunks = vec![pb::CopyStatus { chunk: copy.chunk, version: copy.version, ..Default::default() }];
        let report = pb::ChunkReportRequest { server: conn as u32 - 100, chunks, ..Default::default() };
        replies.extend(fixture.leader.send(conn, 8, &report));
    }
    let (_, granted) = replies.iter().find(|(conn, _)| number(*conn) == 1).unwrap();
    Leader::read::<pb::GrantWriteRequest>(granted).unwrap();
    assert_eq!(check(fixture.leader.core.state()), []);
}

#[test]
fn snapshot_just_after_another_voids_the_tokens_in_between() {
    let snapshot = |it: &mut Fixture, name: &[u8]| {
        let (name, path) = (FileName::parse(name).unwrap(), "/".into());
        let new = NewSnapshot { root: InodeId::ROOT, path, name, origin: Origin::Manual, token: 0 };
        propose(it.leader.core.groups.root_mut(), TreeCommand::Create(new));
        it.pass(TICKS);
        it.pushed::<VoidTokens>().into_iter().map(|(_, command)| command.ended).collect::<Vec<_>>()
    };
    let mut it = Fixture::new();
    it.commit(4, true);
    assert_eq!(snapshot(&mut it, b"first"), [[], []]);
    it.lease = it.leader.call(1, &grant(1, 5, it.inode)).unwrap();
    it.commit(6, true);
    let lease = EndedLease { chunk: it.lease.chunk, version: it.lease.version };
    let commands = snapshot(&mut it, b"second").into_iter().filter(|ended| ended.contains(&lease));
    assert_eq!(commands.count(), it.lease.servers.len());
}
