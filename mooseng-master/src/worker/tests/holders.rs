//! Tests that a chunk meets the storage classes of all files and snapshots that hold it.

use std::collections::BTreeSet;

use mooseng_types::{Distinguish, Goal, Labels};

use super::*;

/// The labels and the rack of each server.
type Site = &'static [(&'static str, &'static str)];

const SMALL: Site = &[("hdd", "r1"), ("hdd", "r2"), ("ssd", "r3"), ("ssd", "r3")];
const LARGE: Site = &[
    ("A ssd", "r1"),
    ("A ssd", "r1"),
    ("A hdd", "r2"),
    ("B hdd", "r2"),
    ("B hdd", "r2"),
    ("B hdd", "r3"),
    ("B ssd", "r3"),
];

/// Servers that obey at once.
struct Fixture {
    leader: Leader,
    servers: Vec<u8>,
    file: u64,
    chunk: u64,
    seq: u64,
    copies: BTreeSet<u8>,
}

impl Fixture {
    /// The file has this goal, and one chunk.
    fn new(site: Site, goal: &str) -> Self {
        let (mut leader, file, grant) = with_a_chunk();
        for (number, (labels, rack)) in (1..).zip(site) {
            let (uuid, address) = (vec![number; 16].into(), format!("s{number}:1"));
            let (labels, rack) = (labels.split(' ').map(String::from).collect(), (*rack).into());
            let request = pb::RegisterServerRequest { uuid, address, labels, rack, ..Default::default() };
            let server = leader.call(100 + u64::from(number), &request).unwrap().server;
            let nothing = pb::ChunkReportRequest { server, full: true, last: true, ..Default::default() };
            leader.call(100 + u64::from(number), &nothing).unwrap();
        }
        SERVERS.iter().for_each(|server| report(&mut leader, *server, grant.chunk, false));
        let servers = (1..).take(site.len()).collect();
        let mut it = Self { leader, servers, file, chunk: grant.chunk, seq: 3, copies: SERVERS.into() };
        it.set_goal(&[1, file], goal);
        it
    }

    fn set_goal(&mut self, inodes: &[u64], goal: &str) {
        let name = format!("c{}", goal.replace(|it: char| !it.is_alphanumeric(), "-"));
        let class = Some(pb::StorageClass { name: name.clone(), keep: goal.into(), ..Default::default() });
        self.leader.call(9, &pb::PutClassRequest { class, force: true, ..Default::default() }).ok();
        self.leader.call(9, &pb::SetClassRequest { name, inodes: inodes.into(), dry_run: false }).unwrap();
    }

    fn meta(&mut self) -> Option<pb::RequestMeta> {
        self.seq += 1;
        Some(pb::RequestMeta { session: 1, seq: self.seq, acked_below: self.seq })
    }

    fn clone_file(&mut self) -> u64 {
        let (meta, name) = (self.meta(), self.seq.to_string().into());
        let create = pb::CreateRequest { meta, parent: 1, name, kind: 8, ..Default::default() };
        let inode = self.leader.call(1, &create).unwrap().attr.unwrap().inode;
        let share = pb::ShareChunksRequest {
            meta: self.meta(),
            inode,
            source: self.file,
            length: 10,
            ..Default::default()
        };
        self.leader.call(1, &share).unwrap();
        inode
    }

    fn drain(&mut self, server: u8) {
        let (server, mode) = (server.into(), pb::ServerMode::Draining.into());
        self.leader
            .call(9, &pb::SetServerModeRequest { server, mode, force: true, ..Default::default() })
            .unwrap();
    }

    /// Lets repair run, and returns the servers that have a copy then.
    fn settle(&mut self) -> Vec<u8> {
        self.obey();
        assert_eq!(self.leader.health(), [], "on {:?}", self.copies);
        self.copies.iter().copied().collect()
    }

    fn is_stuck(&mut self) -> bool {
        !self.leader.call(9, &mooseng_protocol::schema::ChunkHealthRequest {}).unwrap().stuck.is_empty()
    }

    fn obey(&mut self) {
        let (leader, chunk) = (&mut self.leader, self.chunk);
        for _ in 0..40 {
            pass_with(leader, &self.servers, Duration::from_millis(500));
            leader.call(1, &pb::ResumeSessionRequest { session: 1, ..Default::default() }).unwrap();
            let fetchers = pushed::<pb::CopyChunk>(leader).into_iter().map(|(server, _)| server);
            for server in
                fetchers.chain(pushed::<pb::VerifyChunks>(leader).into_iter().map(|(server, _)| server))
            {
                self.copies.insert(server as u8);
                verified(leader, server as u8, chunk);
            }
            for (server, _) in pushed::<pb::QuarantineChunks>(leader) {
                self.copies.remove(&(server as u8));
                let lost =
                    pb::ChunkReportRequest { server: server as u32, lost: vec![chunk], ..Default::default() };
                leader.call(100 + server, &lost).unwrap();
            }
        }
    }

    /// Returns the servers that a file's readers use, and those that `file info` shows.
    fn used_by(&mut self, inode: u64) -> [BTreeSet<u32>; 2] {
        let locate = pb::LocateRequest { session: 1, inode, first_index: 0, count: 1 };
        let location = self.leader.call(1, &locate).unwrap().chunks.remove(0);
        let shown = self
            .leader
            .call(9, &pb::ListChunksRequest { inode, ..Default::default() })
            .unwrap()
            .chunks
            .remove(0);
        [
            location.servers.iter().take(location.nearest as usize).map(|it| it.server).collect(),
            shown.copies.iter().map(|it| it.server).collect(),
        ]
    }
}

#[test]
fn conflicting_classes_get_separate_copies() {
    let mut it = Fixture::new(SMALL, "2hdd:strict");
    let clone = it.clone_file();
    it.set_goal(&[clone], "2ssd:strict");
    assert_eq!(it.settle(), [1, 2, 3, 4]);
    assert_eq!(it.used_by(it.file), [[1, 2]; 2].map(BTreeSet::from));
    assert_eq!(it.used_by(clone), [[3, 4]; 2].map(BTreeSet::from));
    it.set_goal(&[it.file], "1");
    assert_eq!(it.settle(), [3, 4]);
}

#[test]
fn classes_share_copies_if_no_further_server_matches() {
    let mut it = Fixture::new(SMALL, "2hdd");
    let clone = it.clone_file();
    it.set_goal(&[clone], "2!ssd");
    assert_eq!(it.settle(), [1, 2]);
}

#[test]
fn rule_of_one_class_does_not_bind_the_copies_of_another() {
    for [own, other] in [["3/[RACK]", "2ssd:strict"], ["2ssd:strict", "3/[RACK]"]] {
        let mut it = Fixture::new(SMALL, own);
        it.settle();
        let clone = it.clone_file();
        it.set_goal(&[clone], other);
        assert_eq!(it.settle(), [1, 2, 3, 4]);
    }
}

/// Whether some of these servers of [`LARGE`] meet a goal exactly.
fn is_met(goal: &Goal, servers: &[u8], used: &[(&str, &str)]) -> bool {
    let Some(copy) = goal.copies().get(used.len()) else { return true };
    let is_apart = |one: &(&str, &str), other: &(&str, &str)| match goal.distinguish() {
        None => true,
        Some(Distinguish::Rack) => one.1 != other.1,
        Some(_) => one.0[..1] != other.0[..1],
    };
    servers.iter().any(|server| {
        let place = LARGE[usize::from(*server) - 1];
        let rest = Vec::from_iter(servers.iter().copied().filter(|it| it != server));
        copy.matches(&Labels::parse(&Vec::from_iter(place.0.split(' '))).unwrap())
            && used.iter().all(|other| is_apart(&place, other))
            && is_met(goal, &rest, &[used, &[place]].concat())
    })
}

#[test]
fn three_classes_are_met_without_a_spare_copy() {
    const GOALS: [&str; 11] = [
        "2A/[RACK]:strict",
        "2B:strict",
        "2ssd:strict",
        "3/[RACK]",
        "4",
        "2hdd:loose",
        "2/AB",
        "3hdd:strict",
        "A,B",
        "2A,*/[RACK]",
        "ssd,2hdd/[RACK]",
    ];
    let (count, step) = (GOALS.len(), if std::env::var_os("MOOSENG_TEST_FULL").is_some() { 5 } else { 97 });
    for case in (0..count.pow(3)).step_by(step) {
        let names = [case, case / count, case / count / count].map(|at| GOALS[at % count]);
        println!("{names:?}");
        let mut it = Fixture::new(LARGE, names[0]);
        it.settle();
        for name in &names[1..] {
            let clone = it.clone_file();
            it.set_goal(&[clone], name);
        }
        let servers = it.settle();
        let meets_all = |servers: &[u8]| names.iter().all(|it| is_met(&it.parse().unwrap(), servers, &[]));
        let is_spare = |at: usize| meets_all(&[&servers[..at], &servers[at + 1..]].concat());
        assert!(meets_all(&servers) && !(0..servers.len()).any(is_spare), "{names:?} on {servers:?}");
        let drained = servers[case % servers.len()];
        if meets_all(&Vec::from_iter((1..=7).filter(|it| *it != drained))) {
            it.drain(drained);
            let servers = it.settle();
            assert!(
                meets_all(&servers) && !servers.contains(&drained),
                "{names:?} on {servers:?} after a drain"
            );
        }
    }
}

#[test]
fn drain_ends_although_the_class_is_impossible() {
    let mut it = Fixture::new(LARGE, "B&ssd");
    assert_eq!(it.settle(), [7]);
    it.set_goal(&[it.file], "B,C:strict");
    it.drain(7);
    it.obey();
    assert!(it.copies.len() == 2 && it.copies.is_subset(&[4, 5, 6].into()), "{:?}", it.copies);
    assert!(it.is_stuck());
}

#[test]
fn misplaced_copy_does_not_keep_a_matching_one_out_of_its_rack() {
    for goal in ["2C/[RACK]", "2C/[RACK]:strict"] {
        for rack in [&[("A", "r1"), ("A", "r2"), ("C", "r1")], &[("A", "r1"), ("A", "r2"), ("C", "r2")]] {
            let mut it = Fixture::new(rack, goal);
            it.obey();
            assert!(it.copies.len() == 2 && it.copies.contains(&3), "{goal} on {:?}", it.copies);
        }
    }
}

#[test]
fn drain_takes_no_copy_off_its_strict_class() {
    let mut it = Fixture::new(SMALL, "2hdd:strict");
    it.drain(1);
    it.obey();
    assert_eq!((it.is_stuck(), it.copies), (true, [1, 2].into()));
}

#[test]
fn copies_that_break_a_strict_class_are_stuck_until_it_changes() {
    for (own, other) in [("2C:strict", None), ("2ssd/[RACK]:strict", None), ("2C:strict", Some("2"))] {
        let mut it = Fixture::new(SMALL, own);
        if let Some(other) = other {
            let clone = it.clone_file();
            it.set_goal(&[clone], other);
        }
        it.obey();
        assert_eq!((it.is_stuck(), it.copies.len()), (true, 2), "{own} and {other:?}");
        it.set_goal(&[1, it.file], "2C:loose");
        assert_eq!(it.settle().len(), 2);
    }
}

#[test]
fn last_of_many_holders_counts() {
    let mut it = Fixture::new(SMALL, "1");
    let last = (0..400).map(|_| it.clone_file()).max().unwrap();
    assert_eq!(it.settle().len(), 1);
    it.set_goal(&[last], "3");
    assert_eq!(it.settle().len(), 3);
    it.set_goal(&[last], "1");
    assert_eq!(it.settle().len(), 1);
}

#[test]
fn snapshot_keeps_its_class_until_it_is_removed() {
    let mut it = Fixture::new(SMALL, "3");
    assert_eq!(it.settle().len(), 3);
    let create =
        pb::CreateSnapshotRequest { path: "/".into(), name: "s".into(), token: 1, ..Default::default() };
    for _ in 0..3 {
        it.leader.call(9, &create).ok();
        it.leader.pass(Duration::from_millis(200));
    }
    let number = *it.leader.core.state().trees().tree_snapshots().keys().next().unwrap();
    it.set_goal(&[it.file], "1");
    assert_eq!(it.settle().len(), 3);
    it.leader.call(9, &pb::RemoveSnapshotRequest { number }).unwrap();
    assert_eq!(it.settle().len(), 1);
}
