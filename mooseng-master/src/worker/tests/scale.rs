//! Tests of the leader with many chunks and servers. They count steps and commands, not time.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_meta::ClassCommand;
use mooseng_types::{ClassId, InodeId, SessionId};

use super::*;

const FILES: usize = 3072;
const FILE_BYTES: u32 = 5000;
const DISK_BYTES: u64 = 1 << 40;
const SECOND: Duration = Duration::from_secs(1);

/// A leader with small files on servers 1 and 2, and the chunks that each running server has.
struct Cluster {
    leader: Leader,
    inodes: Vec<InodeId>,
    servers: BTreeMap<u8, BTreeSet<u64>>,
    /// The servers that report their disk as half full; the others are empty.
    half_full: Vec<u8>,
}

impl Cluster {
    fn of(mut leader: Leader) -> Self {
        assert_eq!((SERVERS.map(|number| leader.serve_chunks(number)), leader.open(1)), ([1, 2], 1));
        let mut seqs = 1..;
        let mut meta = || seqs.next().map(|seq| pb::RequestMeta { session: 1, seq, acked_below: seq });
        let (mut inodes, mut chunks) = (Vec::new(), BTreeSet::new());
        while inodes.len() < FILES {
            let reserve = pb::ReserveChunksRequest { meta: meta(), count: 256, ..Default::default() };
            let first = leader.call(1, &reserve).unwrap().first;
            let mut changes = Vec::new();
            for chunk in first..first + 256 {
                let name = chunk.to_string().into();
                let create =
                    pb::CreateRequest { meta: meta(), parent: 1, name, kind: 8, ..Default::default() };
                let inode = leader.call(1, &create).unwrap().attr.unwrap().inode;
                let commit = pb::CommitPackedRequest { inode, chunk, length: FILE_BYTES };
                let change = Some(pb::batch_change::Change::CommitPacked(commit));
                let (made_ns, content_version) = (Some(1), Some(0));
                changes.push(pb::BatchChange { change, made_ns, content_version, ..Default::default() });
                inodes.push(InodeId::from_raw(inode));
                chunks.insert(chunk);
            }
            leader.call(1, &pb::BatchRequest { meta: meta(), changes }).unwrap();
        }
        let servers = SERVERS.map(|number| (number, chunks.clone())).into();
        let mut cluster = Self { leader, inodes, servers, half_full: Vec::new() };
        SERVERS.into_iter().for_each(|number| cluster.start(number));
        cluster.pass(5 * SECOND);
        assert_eq!(health(&mut cluster.leader), (vec![(2, 2, FILES as u64)], vec![0; 6]));
        cluster
    }

    /// Registers a server, and sends its full report.
    fn start(&mut self, number: u8) {
        let server = self.leader.serve_chunks(number);
        let copy = |&chunk| pb::CopyStatus { chunk, version: 1, ..Default::default() };
        let chunks = self.servers.entry(number).or_default().iter().map(copy).collect();
        let report = pb::ChunkReportRequest { server, full: true, last: true, chunks, ..Default::default() };
        self.leader.call(100 + u64::from(number), &report).unwrap();
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / 250 {
            for &number in self.servers.keys() {
                let free_bytes = if self.half_full.contains(&number) { DISK_BYTES / 2 } else { DISK_BYTES };
                let disks =
                    vec![pb::DiskStatus { total_bytes: DISK_BYTES, free_bytes, ..Default::default() }];
                let beat = pb::HeartbeatRequest { server: number.into(), disks, ..Default::default() };
                self.leader.call(100 + u64::from(number), &beat).unwrap();
            }
            self.leader.pass(SECOND / 4);
        }
    }

    /// Carries out the leader's commands, and lets a quarter of a second pass. Returns the number of fetches,
    /// verifications and removals.
    fn obey(&mut self) -> [usize; 3] {
        let mut done = BTreeMap::<u64, (Vec<u64>, Vec<u64>)>::new();
        let fetches = pushed::<pb::CopyChunk>(&mut self.leader);
        fetches.iter().for_each(|(on, it)| done.entry(*on).or_default().0.push(it.chunk));
        for (on, it) in pushed::<pb::VerifyChunks>(&mut self.leader) {
            done.entry(on).or_default().0.extend(it.parts.iter().map(|part| part.chunk));
        }
        for (on, it) in pushed::<pb::QuarantineChunks>(&mut self.leader) {
            done.entry(on).or_default().1.extend(it.copies.iter().map(|copy| copy.chunk));
        }
        let mut counts = [fetches.len(), 0, 0];
        for (on, (present, lost)) in done {
            let has = self.servers.get_mut(&(on as u8)).unwrap();
            counts[1] += present.iter().filter(|chunk| !has.insert(**chunk)).count();
            counts[2] += lost.iter().filter(|chunk| has.remove(chunk)).count();
            let copy = |chunk| pb::CopyStatus { chunk, version: 1, verified: true, ..Default::default() };
            let chunks = present.into_iter().map(copy).collect();
            let report = pb::ChunkReportRequest { server: on as u32, chunks, lost, ..Default::default() };
            self.leader.call(100 + on, &report).unwrap();
        }
        self.pass(SECOND / 4);
        counts
    }

    /// Obeys for this long. Returns the largest numbers of commands that were outstanding at once.
    fn obey_for(&mut self, seconds: u32) -> [usize; 3] {
        let larger = |most: [usize; 3], now: [usize; 3]| [0, 1, 2].map(|at| most[at].max(now[at]));
        (0..4 * seconds).map(|_| self.obey()).fold([0; 3], larger)
    }

    /// Does the spare work while no time passes. Returns the number of steps.
    fn catch_up(&mut self) -> usize {
        let Leader { core, now, .. } = &mut self.leader;
        std::iter::from_fn(|| core.has_spare_work(now.mono).then(|| core.catch_up(*now))).count()
    }

    /// Lets time pass until a round has seen what happened, without the steps between rounds.
    fn begin_round(&mut self) {
        self.leader.now.mono += SECOND / 20;
        self.leader.core.tick(self.leader.now);
    }

    fn totals(&mut self) -> pb::ChunkHealthReply {
        self.leader.call(1, &pb::ChunkHealthRequest {}).unwrap()
    }
}

#[test]
fn new_leader_counts_without_pauses_and_visits_each_chunk_once() {
    let mut cluster = Cluster::of(Leader::new());
    cluster.leader.core.flush(cluster.leader.now.mono);
    cluster.pass(SECOND);
    let mut cluster = Cluster { leader: cluster.leader.restarted(), ..cluster };
    while cluster.leader.core.groups.root().must_serve_reads(cluster.leader.now.mono).is_err() {
        cluster.leader.pass(MasterCore::next_tick());
    }
    SERVERS.into_iter().for_each(|number| cluster.start(number));
    cluster.begin_round();
    assert!(!cluster.totals().complete);
    let steps = cluster.catch_up();
    assert!(steps <= FILES / 256 + 6, "{steps}");
    assert!(cluster.totals().complete && !cluster.totals().provisional);
    assert_eq!(health(&mut cluster.leader), (vec![(2, 2, FILES as u64)], vec![0; 6]));
}

#[test]
fn nodes_that_cannot_connect_to_a_congested_master_are_not_lost() {
    let mut cluster = Cluster::of(Leader::new());
    cluster.start(3);
    let session = SessionId::from_raw(cluster.leader.open(2));
    cluster.leader.core.flush(cluster.leader.now.mono);
    cluster.pass(SECOND);
    let mut cluster = Cluster { leader: cluster.leader.restarted(), ..cluster };
    let started = cluster.leader.now.mono;
    cluster.leader.pass(SECOND);
    cluster.servers.remove(&2);
    [1, 3].into_iter().for_each(|number| cluster.start(number));
    let mut verdicts = |seconds, is_congested| {
        for _ in 0..seconds {
            if is_congested {
                cluster.leader.core.service.cluster.connections_wait(started, cluster.leader.now.mono);
            }
            cluster.pass(SECOND);
        }
        [
            !orders(&mut cluster.leader).is_empty(),
            !cluster.leader.core.state().session_table().session_is_active(session),
            cluster.leader.events("server").iter().any(|message| message.ends_with("is down")),
            cluster.leader.health().iter().any(|it| it.id == "CHUNKS_ENDANGERED"),
            cluster.leader.health().iter().any(|it| it.id == "SERVER_DOWN"),
        ]
    };
    assert_eq!(verdicts(40, true), [false; 5]);
    assert_eq!(verdicts(6, false), [true; 5]);
}

#[test]
fn small_copies_are_rebuilt_in_batches_once_all_servers_can() {
    for (highest, window, length) in
        [(FormatVersion::RESILIENCE, 1024, FILE_BYTES), (FormatVersion::PACKED, 32, 0)]
    {
        let versions = FormatVersions::new(FormatVersion::FIRST, highest).unwrap();
        let mut cluster = Cluster::of(Leader::bootstrapped_by(versions));
        cluster.start(3);
        cluster.servers.remove(&2);
        cluster.pass(9 * SECOND);
        let first = pb::CopyChunk::decode(cluster.leader.pushed.last().unwrap().1.body.clone()).unwrap();
        assert_eq!(first.length, length);
        for _ in 0..3 {
            assert_eq!(cluster.obey(), [window, 0, 0]);
        }
        cluster.pass(4 * SECOND);
        assert!(health(&mut cluster.leader).0.contains(&(2, 2, 3 * window as u64)));
    }
}

#[test]
fn small_copies_are_drained_in_batches() {
    let mut cluster = Cluster::of(Leader::new());
    cluster.start(3);
    let drain =
        pb::SetServerModeRequest { server: 2, mode: pb::ServerMode::Draining.into(), ..Default::default() };
    cluster.leader.call(1, &drain).unwrap();
    assert_eq!(cluster.obey_for(10), [1024; 3]);
    assert_eq!(cluster.servers.values().map(BTreeSet::len).collect::<Vec<_>>(), [FILES, 0, FILES]);
    assert_eq!(health(&mut cluster.leader), (vec![(2, 2, FILES as u64)], vec![0; 6]));
}

#[test]
fn small_copies_are_balanced_in_batches() {
    let mut cluster = Cluster::of(Leader::new());
    cluster.start(3);
    cluster.half_full = vec![1];
    cluster.obey_for(45);
    assert_eq!(cluster.servers.values().map(BTreeSet::len).collect::<Vec<_>>(), [0, FILES, FILES]);
}

#[test]
fn class_change_visits_only_its_files() {
    let mut cluster = Cluster::of(Leader::new());
    let command =
        ClassCommand::Set { id: ClassId::from_raw(2), inodes: cluster.inodes[..600].to_vec() }.into();
    cluster.leader.core.groups.root_mut().enqueue(Proposal::own(command, Ticket(u64::MAX)));
    cluster.leader.core.tick(cluster.leader.now);
    cluster.totals();
    assert!(!cluster.totals().complete);
    assert_eq!(cluster.catch_up(), 3);
    assert_eq!(health(&mut cluster.leader).0, [(2, 2, FILES as u64 - 600), (3, 2, 600)]);
}

#[test]
fn returning_server_does_not_show_chunks_as_missing_while_another_is_down() {
    let mut cluster = Cluster::of(Leader::new());
    let chunks = cluster.servers.remove(&1).unwrap();
    cluster.servers.clear();
    cluster.pass(5 * SECOND);
    let has = |cluster: &mut Cluster, id: &str| cluster.leader.health().iter().any(|it| it.id == id);
    assert!(has(&mut cluster, "CHUNKS_MISSING"));
    cluster.servers.insert(1, chunks);
    cluster.start(1);
    for _ in 0..50 {
        assert!(!has(&mut cluster, "CHUNKS_MISSING"));
        cluster.leader.pass(MasterCore::next_tick());
    }
    assert!(has(&mut cluster, "CHUNKS_ENDANGERED"));
}

fn beat(leader: &mut Leader, server: u8) -> pb::HeartbeatReply {
    let beat = pb::HeartbeatRequest { server: server.into(), ..Default::default() };
    leader.call(100 + u64::from(server), &beat).unwrap()
}

fn page(leader: &mut Leader, server: u8, last: bool) {
    let page = pb::ChunkReportRequest { server: server.into(), full: true, last, ..Default::default() };
    leader.call(100 + u64::from(server), &page).unwrap();
}

#[test]
fn few_servers_send_full_reports_at_once() {
    let mut leader = Leader::new();
    (1..=20).for_each(|number| assert_eq!(leader.serve_chunks(number), u32::from(number)));
    let asked = |leader: &mut Leader| -> Vec<u8> {
        let replies = (1..=20).map(|number| (number, beat(leader, number)));
        replies.filter(|(_, reply)| reply.leader && reply.want_full_report).map(|it| it.0).collect()
    };
    assert_eq!(asked(&mut leader), Vec::from_iter(1..=8));
    assert!(!beat(&mut leader, 9).leader, "a chunkserver reports to any master that claims to lead");
    (1..=3).for_each(|number| page(&mut leader, number, true));
    assert_eq!(asked(&mut leader), Vec::from_iter(4..=11));
    leader.pass(SECOND);
    assert_eq!(asked(&mut leader), Vec::from_iter(4..=19), "slow servers hold up no others");
}

#[test]
fn server_counts_as_up_while_it_sends_its_report() {
    let mut leader = Leader::new();
    leader.serve_chunks(1);
    for _ in 0..5 {
        page(&mut leader, 1, false);
        leader.pass(SECOND);
    }
    assert!(leader.health().iter().all(|it| it.id != "SERVER_DOWN"));
    leader.pass(3 * SECOND);
    assert!(leader.health().iter().any(|it| it.id == "SERVER_DOWN"));
}
