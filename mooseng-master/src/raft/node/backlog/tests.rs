//! Tests a leader under a steady write load and a learner whose snapshot is slow.

use std::sync::Arc;

use mooseng_env::SystemEntropy;

use super::*;
use crate::raft::{NodeConfig, Recovered};

const KEEP_BYTES: usize = 4 << 10;
const LEARNER: MasterId = MasterId::from_raw(2);
const STEP: Duration = Duration::from_millis(10);

struct Pair {
    leader: Node,
    learner: Node,
    now: Duration,
    /// The size of the entry that each step proposes.
    entry_bytes: usize,
    disk: Vec<Block>,
    /// The snapshot in transfer.
    snapshot: Option<Message>,
    snapshots: usize,
    is_connected: bool,
}

fn node(id: u64, applied: u64) -> Node {
    let config = NodeConfig {
        id: MasterId::from_raw(id),
        voters: vec![MasterId::from_raw(1)],
        learners: vec![LEARNER],
        heartbeat: Duration::from_millis(50),
        election: Duration::from_millis(250),
        applied,
        keep_bytes: KEEP_BYTES,
    };
    let recovered = Recovered { purged: (applied, applied), ..Recovered::default() };
    Node::new(&config, recovered, Duration::ZERO, Arc::new(SystemEntropy))
}

/// Persists and applies everything. Returns the messages and snapshots.
fn run(node: &mut Node) -> (Vec<Message>, Vec<Message>) {
    let (mut messages, mut snapshots) = (Vec::new(), Vec::new());
    while let Some(output) = node.output() {
        messages.extend(output.messages);
        snapshots.extend(output.snapshots);
        messages.extend(output.persist.iter().flat_map(|persist| node.persisted(persist.number)));
        output.committed.iter().for_each(|entry| node.applied(entry.index));
    }
    (messages, snapshots)
}

impl Pair {
    /// Returns a pair whose first snapshot has been in transfer for this many steps.
    fn new(has_space: bool, steps: usize) -> Self {
        let mut leader = node(1, 1);
        leader.backlog().set_space(has_space);
        run(&mut leader);
        let (learner, now, disk) = (node(2, 0), Duration::ZERO, Vec::new());
        let mut pair = Self {
            leader,
            learner,
            now,
            entry_bytes: 1000,
            disk,
            snapshot: None,
            snapshots: 0,
            is_connected: true,
        };
        pair.pass(steps);
        assert_eq!(pair.snapshots, 1);
        pair
    }

    fn pass(&mut self, steps: usize) {
        (0..steps).for_each(|_| self.step());
    }

    fn step(&mut self) {
        self.now += STEP;
        self.leader.tick(self.now);
        self.leader.propose(vec![7; self.entry_bytes]).unwrap();
        let (mut messages, snapshots) = run(&mut self.leader);
        messages.extend(self.leader.take_deferred(self.now));
        self.snapshots += snapshots.len();
        self.snapshot = snapshots.into_iter().next().or(self.snapshot.take());
        if self.now.as_millis().is_multiple_of(100) {
            let durable = self.leader.commit_index();
            self.leader.set_snapshot_point(Some(durable));
            self.leader.purge(durable, 0);
        }
        for work in self.leader.backlog().take_work(self.now) {
            match work {
                BacklogWork::Append(blocks) => self.disk.extend(blocks),
                BacklogWork::Discard => self.disk.clear(),
                BacklogWork::Read(peer, index) => {
                    let block = self.disk.iter().find(|it| it.after.0 < index && index <= it.last().0);
                    messages.extend(self.leader.backlog().block_read(peer, block.cloned()));
                }
            }
        }
        if self.is_connected {
            messages.into_iter().for_each(|message| self.learner.step(self.now, message));
            run(&mut self.learner).0.into_iter().for_each(|message| self.leader.step(self.now, message));
        }
    }

    /// Ends the transfer. The learner installs the snapshot after this many steps.
    fn arrive(&mut self, install_steps: usize) {
        let snapshot = self.snapshot.take().unwrap();
        self.leader.snapshot_sent(LEARNER, true);
        self.pass(install_steps);
        self.learner.snapshot_received(self.now, snapshot);
    }
}

#[test]
fn learner_catches_up_after_one_slow_snapshot() {
    let mut pair = Pair::new(true, 10_000);
    assert!(pair.leader.log_bytes() <= KEEP_BYTES, "the backlog is not in memory");
    pair.arrive(300);
    // Messages are lost for a while during the replay.
    pair.pass(100);
    pair.is_connected = false;
    pair.pass(200);
    pair.is_connected = true;
    pair.pass(2000);
    assert!(pair.leader.has_caught_up(LEARNER));
    assert_eq!((pair.snapshots, pair.disk.len()), (1, 0));
}

#[test]
fn without_space_the_learner_needs_another_snapshot() {
    for had_space in [false, true] {
        let mut pair = Pair::new(had_space, 1000);
        pair.leader.backlog().set_space(false);
        pair.pass(1);
        assert_eq!(pair.disk.len(), 0);
        pair.arrive(0);
        pair.pass(100);
        assert_eq!(pair.snapshots, 2);
    }
}

#[test]
fn backlog_is_released_when_the_learner_dies_or_the_transfer_fails() {
    let mut pair = Pair::new(true, 1000);
    pair.arrive(0);
    pair.pass(5);
    pair.is_connected = false;
    pair.pass(5900);
    assert!(!pair.disk.is_empty());
    pair.pass(200);
    assert!(pair.disk.is_empty());

    let mut pair = Pair::new(true, 1000);
    pair.is_connected = false;
    pair.pass(100);
    pair.leader.snapshot_sent(LEARNER, false);
    pair.pass(1);
    assert!(pair.disk.is_empty());
}

#[test]
fn dropped_snapshot_or_lost_backlog_is_followed_by_a_snapshot() {
    let mut pair = Pair::new(true, 1000);
    pair.arrive(1000);
    assert_eq!(pair.snapshots, 2);

    let mut pair = Pair::new(true, 1000);
    pair.disk.clear();
    pair.arrive(0);
    pair.pass(100);
    assert_eq!(pair.snapshots, 2);
}

#[test]
fn blocks_fit_into_messages() {
    let mut pair = Pair::new(true, 100);
    pair.entry_bytes = 250 << 10;
    pair.pass(20);
    let longest =
        pair.disk.iter().map(|it| it.entries.iter().map(|entry| entry.data.len()).sum::<usize>()).max();
    assert!((MESSAGE_MAX / 2..=MESSAGE_MAX).contains(&(longest.unwrap() as u64)));
    assert!(pair.disk.windows(2).all(|two| two[0].last() == two[1].after));
}
