//! Tests that no chunk stays dependent on one host while another has room, and that health reports it until then.

use super::*;
use crate::core::testing::assert_provoked;

/// A site whose servers have different addresses, and report their machines.
struct Hosts {
    site: Site,
    /// The machine of each server, from server 1.
    machines: Vec<u64>,
}

impl Hosts {
    /// Returns a site with one file, whose servers have these machines and labels.
    fn new(servers: &[(u64, &str)], goal: Option<&str>) -> Self {
        let mut hosts = Self { site: Site::empty(), machines: Vec::new() };
        for (machine, label) in servers {
            hosts.add(*machine, label, "");
        }
        hosts.write(goal);
        hosts
    }

    fn write(&mut self, goal: Option<&str>) {
        self.site.pass_a_second();
        self.site.write_file();
        if let Some(goal) = goal {
            self.site.set_goal(goal);
        }
        self.site.obey_for(130);
    }

    fn add(&mut self, machine: u64, label: &str, rack: &str) {
        self.machines.push(machine);
        let labels = vec![label.into()];
        let request = RegisterServerRequest { machine, labels, rack: rack.into(), ..Default::default() };
        self.site.start_as(self.machines.len() as u32, request);
    }

    /// Returns the most replicas of one chunk on one machine.
    fn most_on_a_machine(&self) -> usize {
        let mut counts: BTreeMap<(u64, u64), usize> = BTreeMap::new();
        for (chunk, server, _) in self.site.replicas.keys() {
            *counts.entry((*chunk, self.machines[*server as usize - 1])).or_default() += 1;
        }
        counts.into_values().max().unwrap()
    }

    fn is_reported(&mut self) -> bool {
        self.site.leader.health().iter().any(|finding| finding.id == "DATA_ON_ONE_HOST")
    }

    /// Expects that the leader orders no further copy.
    fn assert_at_rest(&mut self) {
        for _ in 0..70 {
            self.site.pass_a_second();
            assert_eq!(pushed::<pb::CopyChunk>(&mut self.site.leader), []);
        }
    }
}

#[test]
fn servers_of_one_machine_are_one_host() {
    for goal in [None, Some("2/[IP]:strict")] {
        let mut hosts = Hosts::new(&[(1, "A"), (1, "A"), (1, "A"), (2, "A")], goal);
        hosts.site.settle();
        assert_eq!(hosts.most_on_a_machine(), 1, "{goal:?}");
    }
}

#[test]
fn copies_move_apart_when_a_second_host_has_room() {
    let mut hosts = Hosts::new(&[(1, "A"), (1, "A")], None);
    hosts.site.settle();
    let alone = hosts.site.leader.health();

    hosts.site.used.insert(3, 100);
    hosts.add(2, "A", "");
    hosts.site.obey_for(20);
    assert_provoked("DATA_ON_ONE_HOST", &alone, &hosts.site.leader.health());
    assert_eq!(obstacles(&mut hosts.site.leader), [(RepairObstacle::NoSpace, CHUNKS.into())]);

    // Balancing would like to take the copies back.
    hosts.site.used.insert(3, 90);
    hosts.site.settle();
    assert_eq!(hosts.most_on_a_machine(), 1);
    assert!(!hosts.is_reported());
    hosts.assert_at_rest();
}

#[test]
fn copies_that_repair_put_on_one_host_move_apart_later() {
    let mut hosts = Hosts::new(&[(1, "A"), (1, "A"), (2, "A")], None);
    hosts.site.kill(3);
    hosts.site.obey_for(70);
    assert_eq!(hosts.most_on_a_machine(), 2);
    assert!(hosts.is_reported());
    hosts.add(3, "A", "");
    hosts.site.settle();
    assert_eq!(hosts.most_on_a_machine(), 1);
}

#[test]
fn shards_move_until_no_host_has_more_than_the_code_can_lose() {
    let mut hosts = Hosts::new(&[(1, "A"); 6], Some("@4+2"));
    assert_eq!(hosts.most_on_a_machine(), 6);
    assert!(!hosts.is_reported());

    for _ in 0..3 {
        hosts.add(2, "A", "");
    }
    hosts.site.obey_for(100);
    assert_eq!(hosts.most_on_a_machine(), 4, "a third shard would make the second host vital too");
    assert!(hosts.is_reported());
    hosts.assert_at_rest();

    hosts.add(3, "A", "");
    hosts.add(3, "A", "");
    hosts.site.obey_for(50);
    hosts.site.settle();
    assert_eq!(hosts.most_on_a_machine(), 2);
    assert!(!hosts.is_reported());
    hosts.assert_at_rest();
}

#[test]
fn labels_outrank_hosts() {
    for goal in ["2ssd", "@2+1,ssd"] {
        let mut hosts = Hosts::new(&[(1, "ssd"), (1, "ssd"), (1, "ssd"), (2, "hdd")], Some(goal));
        hosts.site.settle();
        assert!(hosts.site.replicas.keys().all(|(_, server, _)| *server != 4), "{goal}");
        assert!(hosts.is_reported(), "{goal}");
        hosts.assert_at_rest();

        hosts.add(2, "ssd", "");
        hosts.add(3, "ssd", "");
        hosts.site.obey_for(50);
        hosts.site.settle();
        assert_eq!(hosts.most_on_a_machine(), 1, "{goal}");
        assert!(hosts.site.replicas.keys().all(|(_, server, _)| *server != 4), "{goal}");
    }
}

#[test]
fn new_rack_attracts_no_copies_that_are_on_two_hosts() {
    let mut hosts = Hosts::new(&[(1, "A"), (1, "A"), (2, "A")], Some("3"));
    hosts.add(3, "A", "new");
    hosts.assert_at_rest();
    assert!(!hosts.is_reported());
}

#[test]
fn moves_end_although_a_host_claims_two_racks() {
    let mut hosts = Hosts { site: Site::empty(), machines: Vec::new() };
    hosts.add(1, "A", "r1");
    hosts.add(1, "A", "r2");
    hosts.write(None);
    hosts.add(2, "A", "r1");
    hosts.site.settle();
    assert_eq!(hosts.most_on_a_machine(), 1);
    hosts.assert_at_rest();
}
