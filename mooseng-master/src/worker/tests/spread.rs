//! Tests that repair keeps the replicas of a chunk apart while servers are busy, and ends although some fail.

mod hosts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mooseng_protocol::schema::{RegisterServerRequest, RepairObstacle};
use mooseng_types::CHUNK_SIZE;

use super::stuck::obstacles;
use super::*;

/// Several times as many as one server fetches at once.
const CHUNKS: u32 = 36;

/// What a server does when it should fetch a replica.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Silence,
    Failure,
    /// It reports one failure every ten seconds.
    SlowFailure,
}

/// Racks of two servers each, which complete their commands every second.
struct Site {
    leader: Leader,
    file: u64,
    running: BTreeSet<u32>,
    faults: BTreeMap<u32, Fault>,
    /// The addresses of servers that reach the leader, but that no other server reaches.
    unreachable: Vec<String>,
    /// The used share of some servers, in percent. The others are empty.
    used: BTreeMap<u32, u64>,
    unsent: VecDeque<pb::ChunkReportRequest>,
    /// The version of each replica, by chunk, server and index.
    replicas: BTreeMap<(u64, u32, u32), u32>,
}

fn rack_of(server: u32) -> u32 {
    server.div_ceil(2)
}

impl Site {
    /// Returns a site with one file of whole chunks that meet this goal.
    fn new(racks: u32, goal: &str) -> Self {
        let mut site = Self::empty();
        (1..=2 * racks).for_each(|server| site.start(server));
        site.pass_a_second();
        site.write_file();
        site.set_goal(goal);
        site.obey_for(80);
        site.settle();
        site
    }

    fn empty() -> Self {
        let (running, faults, unreachable, used, unsent, replicas) = Default::default();
        Self { leader: Leader::new(), file: 0, running, faults, unreachable, used, unsent, replicas }
    }

    fn start(&mut self, server: u32) {
        let rack = format!("r{}", rack_of(server));
        let labels = vec![if server % 2 == 1 { "odd" } else { "even" }.into()];
        self.start_as(server, RegisterServerRequest { rack, labels, ..Default::default() });
    }

    /// Starts a server with the location, the labels and the machine of `request`.
    fn start_as(&mut self, server: u32, mut request: RegisterServerRequest) {
        request.uuid = vec![server as u8; 16].into();
        request.address = format!("s{server}:1");
        assert_eq!(self.leader.call(100 + u64::from(server), &request).unwrap().server, server);
        let nothing = pb::ChunkReportRequest { server, full: true, last: true, ..Default::default() };
        self.leader.call(100 + u64::from(server), &nothing).unwrap();
        self.running.insert(server);
    }

    fn write_file(&mut self) {
        let (session, mut seqs) = (self.leader.open(1), 1..);
        let mut meta = || seqs.next().map(|seq| pb::RequestMeta { session, seq, acked_below: seq });
        let create =
            pb::CreateRequest { meta: meta(), parent: 1, name: "f".into(), kind: 8, ..Default::default() };
        let inode = self.leader.call(1, &create).unwrap().attr.unwrap().inode;
        for index in 0..CHUNKS {
            let grant = pb::GrantWriteRequest { meta: meta(), inode, index, ..Default::default() };
            let pb::GrantWriteReply { chunk, version, servers, .. } = self.leader.call(1, &grant).unwrap();
            let chunks =
                vec![pb::CommittedChunk { index, chunk, version, release: true, ..Default::default() }];
            let size_at_least = u64::from(index + 1) * CHUNK_SIZE;
            let commit =
                pb::CommitWriteRequest { meta: meta(), inode, size_at_least, chunks, mtime_ns: None };
            self.leader.call(1, &commit).unwrap();
            for it in servers {
                self.store((chunk, it.server, 0), version);
            }
        }
        self.file = inode;
    }

    fn set_goal(&mut self, goal: &str) {
        let name = format!("c{}", goal.replace(|it: char| !it.is_alphanumeric(), "-"));
        let class = Some(pb::StorageClass { name: name.clone(), keep: goal.into(), ..Default::default() });
        self.leader.call(9, &pb::PutClassRequest { class, ..Default::default() }).unwrap();
        self.leader.call(9, &pb::SetClassRequest { name, inodes: vec![self.file], dry_run: false }).unwrap();
    }

    fn store(&mut self, (chunk, server, part): (u64, u32, u32), version: u32) {
        self.replicas.insert((chunk, server, part), version);
        let chunks = vec![pb::CopyStatus { chunk, version, part, verified: true, ..Default::default() }];
        let report = pb::ChunkReportRequest { server, chunks, ..Default::default() };
        self.leader.call(100 + u64::from(server), &report).unwrap();
    }

    fn fetch(&mut self, server: u32, order: &pb::CopyChunk) {
        let shards = order.parts.iter().take(order.data_parts as usize).map(|shard| &shard.address);
        let mut sources = shards.chain([&order.source]).filter(|address| !address.is_empty());
        let failed_source = match self.faults.get(&server) {
            Some(Fault::Silence) => return,
            Some(Fault::Failure | Fault::SlowFailure) => sources.next(),
            None => sources.find(|address| self.unreachable.contains(address)),
        };
        let (chunk, index) = (order.chunk, order.part);
        let Some(source) = failed_source.cloned() else {
            return self.store((chunk, server, index), order.version);
        };
        let failed = vec![pb::FetchFailure { chunk, index, source, ..Default::default() }];
        let report = pb::ChunkReportRequest { server, failed, ..Default::default() };
        if self.faults.get(&server) == Some(&Fault::SlowFailure) {
            self.unsent.push_back(report);
        } else {
            self.leader.call(100 + u64::from(server), &report).unwrap();
        }
    }

    fn remove(&mut self, (chunk, server, index): (u64, u32, u32)) {
        self.replicas.remove(&(chunk, server, index));
        let part = pb::PartRef { chunk, index };
        let (lost, lost_parts) = if index == 0 { (vec![chunk], vec![]) } else { (vec![], vec![part]) };
        let report = pb::ChunkReportRequest { server, lost, lost_parts, ..Default::default() };
        self.leader.call(100 + u64::from(server), &report).unwrap();
    }

    fn kill(&mut self, server: u32) {
        self.running.remove(&server);
        self.replicas.retain(|(_, other, _), _| *other != server);
    }

    fn pass_a_second(&mut self) {
        for &server in &self.running {
            let free_bytes = (100 - self.used.get(&server).unwrap_or(&0)) << 33;
            let disk = pb::DiskStatus { total_bytes: 100 << 33, free_bytes, ..Default::default() };
            let beat = pb::HeartbeatRequest { server, disks: vec![disk], ..Default::default() };
            self.leader.call(100 + u64::from(server), &beat).unwrap();
        }
        self.leader.pass(Duration::from_secs(1));
    }

    fn obey_for(&mut self, seconds: u32) {
        for second in 0..seconds {
            self.pass_a_second();
            if let Some(report) = self.unsent.pop_front_if(|_| second % 10 == 0) {
                self.leader.call(100 + u64::from(report.server), &report).unwrap();
            }
            for (server, order) in pushed::<pb::CopyChunk>(&mut self.leader) {
                self.fetch(server as u32, &order);
            }
            for (server, order) in pushed::<pb::QuarantineChunks>(&mut self.leader) {
                order.copies.iter().for_each(|copy| self.remove((copy.chunk, server as u32, copy.index)));
            }
        }
    }

    /// Expects repair to end before any job could time out.
    fn settle(&mut self) {
        self.obey_for(50);
        assert_eq!((health(&mut self.leader).1, obstacles(&mut self.leader)), (vec![0; 6], vec![]));
    }

    /// Returns how many chunks have replicas in each number of racks.
    fn spread(&self) -> Vec<(usize, u32)> {
        let (mut racks, mut counts) = (BTreeMap::<u64, BTreeSet<u32>>::new(), BTreeMap::new());
        for (chunk, server, _) in self.replicas.keys() {
            racks.entry(*chunk).or_default().insert(rack_of(*server));
        }
        racks.values().for_each(|racks| *counts.entry(racks.len()).or_default() += 1);
        counts.into_iter().collect()
    }
}

#[test]
fn lost_replicas_return_to_their_rack() {
    for goal in ["3", "@2+1"] {
        let mut site = Site::new(3, goal);
        site.kill(1);
        site.settle();
        assert_eq!(site.spread(), [(3, CHUNKS)], "{goal}");
    }
}

#[test]
fn drained_replicas_stay_in_their_rack() {
    for goal in ["3", "@2+1"] {
        let mut site = Site::new(3, goal);
        let mode = pb::ServerMode::Draining.into();
        site.leader.call(9, &pb::SetServerModeRequest { server: 1, mode, ..Default::default() }).unwrap();
        site.settle();
        assert!(site.replicas.keys().all(|(_, server, _)| *server != 1), "{goal}");
        assert_eq!(site.spread(), [(3, CHUNKS)], "{goal}");
    }
}

#[test]
fn new_layouts_use_every_rack() {
    let mut site = Site::new(6, "@4+2");
    assert_eq!(site.spread(), [(6, CHUNKS)]);
    site.set_goal("6");
    site.obey_for(30);
    site.settle();
    assert_eq!(site.spread(), [(6, CHUNKS)]);
}

#[test]
fn repair_ends_although_the_best_server_completes_no_fetch() {
    for (fault, seconds) in [(Fault::Failure, 70), (Fault::SlowFailure, 200), (Fault::Silence, 300)] {
        for goal in ["3", "@2+1"] {
            let mut site = Site::new(3, goal);
            site.faults.insert(2, fault);
            site.kill(1);
            site.obey_for(seconds);
            assert_eq!(site.replicas.len(), 3 * CHUNKS as usize, "{goal} after {fault:?}");
        }
    }
}

#[test]
fn failures_of_the_only_suitable_server_are_reported_until_they_end() {
    let mut site = Site::new(3, "3/[RACK]:strict");
    site.faults.insert(2, Fault::Failure);
    site.kill(1);
    let lost = 3 * CHUNKS as usize - site.replicas.len();
    site.obey_for(90);
    assert_eq!(obstacles(&mut site.leader), [(RepairObstacle::FailingTransfers, lost as u64)]);
    site.faults.clear();
    site.settle();
    assert_eq!(site.spread(), [(3, CHUNKS)]);
}

#[test]
fn repair_turns_from_an_unreachable_source_to_the_others() {
    for goal in ["4", "@2+2"] {
        let mut site = Site::new(4, goal);
        site.unreachable.push("s3:1".into());
        site.kill(1);
        site.settle();
        assert_eq!(site.spread(), [(4, CHUNKS)], "{goal}");
    }
}

#[test]
fn chunks_are_encoded_from_their_reachable_copy() {
    let mut site = Site::new(3, "2");
    site.unreachable.push("s3:1".into());
    site.set_goal("@2+1");
    site.obey_for(80);
    site.settle();
    assert!(site.replicas.keys().all(|(.., index)| *index > 0));
    assert_eq!(site.spread(), [(3, CHUNKS)]);
}

#[test]
fn outage_of_a_source_leaves_the_shards_apart() {
    let mut site = Site::new(3, "@2+1");
    site.unreachable.push("s3:1".into());
    site.kill(1);
    site.obey_for(50);
    site.unreachable.clear();
    site.settle();
    assert_eq!(site.spread(), [(3, CHUNKS)]);
}

#[test]
fn failing_target_does_not_leave_the_others_with_an_unreachable_source() {
    for goal in ["4", "@2+2"] {
        let mut site = Site::new(4, goal);
        site.faults.insert(2, Fault::Failure);
        site.unreachable.push("s7:1".into());
        site.kill(1);
        site.obey_for(200);
        assert_eq!(site.replicas.len(), 4 * CHUNKS as usize, "{goal}");
    }
}

#[test]
fn failing_targets_do_not_stop_balancing() {
    for failing in [&[3][..], &[3, 4]] {
        let mut site = Site::new(1, "2");
        (3..=5).for_each(|server| site.start(server));
        site.faults.extend(failing.iter().map(|server| (*server, Fault::Failure)));
        site.used = [(1, 60), (4, 1), (5, 2)].into();
        site.obey_for(120);
        let working = 3 + failing.len() as u32;
        assert!(site.replicas.keys().any(|(_, server, _)| *server == working), "{failing:?}");
        assert_eq!(obstacles(&mut site.leader)[0].0, RepairObstacle::FailingTransfers);
    }
}

#[test]
fn shards_follow_a_new_class_past_a_failing_server() {
    let mut site = Site::new(4, "@2+1,odd");
    site.faults.insert(2, Fault::Failure);
    site.set_goal("@2+1,even");
    site.obey_for(100);
    site.settle();
    assert!(site.replicas.keys().all(|(_, server, _)| [4, 6, 8].contains(server)));
}

#[test]
fn few_chunks_wait_for_a_server_that_is_slow_to_fail() {
    let mut site = Site::new(3, "3");
    site.faults.insert(2, Fault::SlowFailure);
    site.kill(1);
    site.obey_for(55);
    let lacking = 3 * CHUNKS as usize - site.replicas.len();
    assert!(lacking <= 5, "{lacking}");
}
