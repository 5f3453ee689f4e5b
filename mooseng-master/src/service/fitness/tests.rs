//! Tests the decision of one leader, master 1, with the reports of masters 2 and 3 made up.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::schema::{CellFitness, FitnessReport};
use mooseng_types::MasterId;

use super::contacts::{ClientHash, Contact, Contacts, Machine};
use super::judge::{Decision, Fault, Observation, Voter};
use super::unreached::Unreached;
use super::*;
use crate::service::fitness_checks::client_hash;

const SECOND: Duration = Duration::from_secs(1);

fn master(number: u64) -> MasterId {
    MasterId::from_raw(number)
}

fn host(number: u64) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(number).unwrap()).into()
}

struct Site {
    judge: FitnessCheck,
    reports: Reports,
    now: Duration,
    /// The report that each master sends every second.
    sent: BTreeMap<u64, FitnessReport>,
    /// What arrives at the leader every second. Client `n` runs on host `n`.
    arriving: Vec<(ClientHash, Contact)>,
    server_hosts: BTreeSet<IpAddr>,
    is_listening: bool,
    commit_pending: Option<u64>,
}

impl Site {
    fn new() -> Self {
        let cell = CellFitness { term: 1, awaits_entries: true, ..Default::default() };
        let report = FitnessReport { chunkservers: 3, cells: vec![cell], ..Default::default() };
        Self {
            judge: FitnessCheck::new(CellId::ROOT, 10 * SECOND, Duration::ZERO),
            reports: Reports::default(),
            now: Duration::ZERO,
            sent: (1..=3).map(|number| (number, report.clone())).collect(),
            arriving: Vec::new(),
            server_hosts: BTreeSet::new(),
            is_listening: true,
            commit_pending: None,
        }
    }

    /// Master 2 redirects the keep-alives of some clients, and those of others arrive at the leader.
    fn with_clients(redirected: Range<u64>, served: Range<u64>) -> Self {
        let mut site = Self::new();
        site.cell(2).redirected_keep_alives = redirected.collect();
        site.arriving = served.map(|client| (client, Contact::KeepAlive)).collect();
        site
    }

    fn report(&mut self, number: u64) -> &mut FitnessReport {
        self.sent.get_mut(&number).unwrap()
    }

    fn cell(&mut self, number: u64) -> &mut CellFitness {
        &mut self.report(number).cells[0]
    }

    /// Returns the first decision within this many seconds, and after how many it came.
    fn run(&mut self, seconds: u64) -> Option<(u64, Fault, Decision)> {
        let voters = [2, 3].map(|number| Voter { id: master(number), can_take_over: true, is_full: false });
        for second in 0..seconds {
            self.now += SECOND;
            self.judge.follow(1, Some(master(1)), self.now);
            for (client, contact) in &self.arriving {
                self.judge.contacts.record(*client, *contact, self.now, || Machine::At(host(*client)));
            }
            for (number, report) in &self.sent {
                self.reports.record(master(*number), report.clone(), self.now);
            }
            self.reports.tick(self.now);
            let seen = Observation {
                own: master(1),
                is_listening: self.is_listening,
                commit_pending: self.commit_pending,
                voters: &voters,
                reports: &self.reports,
                server_hosts: &self.server_hosts,
            };
            if let Some((fault, decision)) = self.judge.decide(&seen, self.now) {
                return Some((second, fault, decision));
            }
        }
        None
    }
}

#[test]
fn majority_of_clients_moves_the_leader_to_the_voter_that_they_reach() {
    let moved = Some((8, Fault::Clients, Decision::HandOver(master(2))));
    assert_eq!(Site::with_clients(0..2, 0..0).run(60), moved);
    assert_eq!(Site::with_clients(0..3, 3..5).run(60), moved);
    assert_eq!(Site::with_clients(0..2, 2..4).run(600), None, "half of them");
    assert_eq!(Site::with_clients(0..1, 0..0).run(600), None, "one client");
}

#[test]
fn mounts_on_the_hosts_of_chunkservers_do_not_outvote_the_others() {
    let mut site = Site::with_clients(0..2, 2..5);
    site.server_hosts = (2..5).map(host).collect();
    site.report(2).chunkservers = 2;
    assert_eq!(site.run(60), None, "one of those hosts does not reach the voter");
    site.report(2).chunkservers = 3;
    assert!(site.run(60).is_some());
}

#[test]
fn slow_or_busy_leader_stays() {
    assert_eq!(
        Site::with_clients(0..9, 0..9).run(600),
        None,
        "the clients poll the followers while they wait"
    );
    let mut site = Site::with_clients(0..9, 0..0);
    site.is_listening = false;
    assert_eq!(site.run(600), None);
    site.is_listening = true;
    assert_eq!(site.run(7), None, "the silence counts from then on");
}

#[test]
fn report_about_another_leader_is_ignored() {
    let mut site = Site::with_clients(0..9, 0..0);
    site.cell(2).term = 0;
    assert_eq!(site.run(600), None);
}

#[test]
fn keep_alives_do_not_excuse_requests_that_never_arrive() {
    let mut site = Site::with_clients(0..0, 0..2);
    site.cell(3).redirected_requests = vec![0, 1];
    site.arriving.push((0, Contact::Request));
    assert_eq!(site.run(600), None, "one client gets some requests through");
    site.arriving.pop();
    assert_eq!(site.run(60), Some((13, Fault::Clients, Decision::HandOver(master(3)))));
}

#[test]
fn chunkservers_count_only_if_another_master_hears_them() {
    let mut site = Site::new();
    (1..=3).for_each(|number| site.report(number).chunkservers = 0);
    assert_eq!(site.run(600), None, "all are down");
    site.report(3).chunkservers = 3;
    assert_eq!(site.run(4), None, "they are reconnecting");
    assert_eq!(site.run(60), Some((3, Fault::Chunkservers, Decision::HandOver(master(3)))));
}

#[test]
fn leader_stays_without_a_fit_successor() {
    let mut site = Site::with_clients(0..2, 0..0);
    site.report(1).clock_error_s = 1 << 24;
    site.cell(2).unreached_clients = 2;
    let silent = site.sent.remove(&3).unwrap();
    assert_eq!(site.run(600), None);
    assert_eq!(site.judge.unreached.len(), 2, "it still knows of its fault");
    site.sent.insert(3, silent);
    assert_eq!(site.run(60), Some((0, Fault::WrongClock, Decision::HandOver(master(3)))));
}

#[test]
fn hold_off_doubles_until_the_leader_has_served() {
    let mut site = Site::new();
    site.report(1).clock_error_s = 1 << 24;
    let waits: Vec<u64> = (0..10).map(|_| site.run(600).unwrap().0).collect();
    assert_eq!(waits, [2, 4, 8, 16, 32, 64, 128, 256, 512, 512]);
    site.report(1).clock_error_s = 0;
    assert_eq!(site.run(30), None);
    site.report(1).clock_error_s = 1 << 24;
    assert_eq!(site.run(600).unwrap().0, 2);
}

#[test]
fn stalled_commits_count_only_if_a_majority_has_idle_logs() {
    let mut site = Site::new();
    site.commit_pending = Some(7);
    site.cell(3).awaits_entries = false;
    assert_eq!(site.run(600), None);
    assert!(site.judge.is_stalled(site.now) && !site.judge.loses_entries);
    site.cell(3).awaits_entries = true;
    site.commit_pending = Some(8);
    assert_eq!(site.run(60), Some((10, Fault::LostEntries, Decision::Resign)));
}

#[test]
fn follower_reports_one_persistent_client_for_each_machine() {
    let mut contacts = Contacts::default();
    for second in 0..=10 {
        let now = second * SECOND;
        contacts.record(1, Contact::Request, now, || Machine::At(host(1)));
        contacts.record(2, Contact::KeepAlive, now, || Machine::At(host(1)));
        contacts.record(3, Contact::KeepAlive, now, || Machine::At(host(3)));
        if second % 10 == 0 {
            contacts.record(3, Contact::Request, now, || Machine::At(host(3)));
            contacts.record(4, Contact::Request, now, || Machine::At(host(4)));
        }
    }
    let persistent: Vec<_> = contacts.persistent(10 * SECOND).collect();
    assert_eq!(persistent, [(Contact::Request, 1), (Contact::KeepAlive, 3)]);
    assert_eq!(contacts.persistent(15 * SECOND).count(), 0);
}

#[test]
fn fault_ends_when_half_as_many_machines_return() {
    let stranded = (0..4).map(|client| (client, Contact::Request)).collect();
    let fault = || Unreached::new(&stranded, BTreeSet::from([Machine::At(host(9))]));
    let mut unreached = fault();
    unreached.reached(0, Contact::KeepAlive, || Machine::At(host(0)));
    unreached.reached(9, Contact::Request, || Machine::At(host(9)));
    unreached.end_if_mended(|| 0);
    assert_eq!(unreached.len(), 4, "those passed before too");
    unreached.reached(1, Contact::Request, || Machine::At(host(1)));
    unreached.reached(11, Contact::Request, || Machine::At(host(1)));
    unreached.end_if_mended(|| 5);
    assert_eq!(unreached.len(), 3);
    unreached.reached(12, Contact::Request, || Machine::At(host(2)));
    unreached.end_if_mended(|| 5);
    assert_eq!(unreached.len(), 0, "a witness has restarted under another id");

    let mut unreached = fault();
    unreached.reached(1, Contact::Request, || Machine::At(host(1)));
    unreached.end_if_mended(|| 2);
    assert_eq!(unreached.len(), 0, "most witnesses are gone");
}

#[test]
fn servers_and_commands_are_no_witnesses() {
    let hash_of = |role: pb::Role, client_id: &'static [u8]| {
        let hello = pb::Hello { role: role.into(), client_id: client_id.into(), ..Default::default() };
        client_hash(&Principal::of(&hello).unwrap())
    };
    for role in [pb::Role::Admin, pb::Role::Chunkserver, pb::Role::Master, pb::Role::Client] {
        assert_eq!(hash_of(role, b""), None, "{role:?}");
    }
    assert!(hash_of(pb::Role::Client, b"0123456789abcdef").is_some());
}
