//! Provokes the health conditions and the events that need several masters.

use mooseng_protocol::health::Finding;
use mooseng_protocol::principal::{Certified, Role};
use mooseng_protocol::schema::{ExchangePathsRequest, PathProblem, PathProblemKind, ServerAddresses};
use mooseng_protocol::tls;

use super::*;
use crate::core::testing::{assert_provoked, findings};

impl Wan {
    fn health(&mut self) -> Vec<Finding> {
        let at = self.serving().unwrap();
        let status = self.call(at, &pb::ClusterStatusRequest {}).unwrap();
        let chunks = self.call(at, &mooseng_protocol::schema::ChunkHealthRequest {}).unwrap();
        findings(&status, &chunks, &self.call(at, &pb::ListRegionsRequest {}).unwrap())
    }

    /// Has m2 report a problem with m3 for some seconds, and returns the findings.
    fn health_with_path_problem(&mut self, kind: PathProblemKind) -> Vec<Finding> {
        let announce = |name: &str| {
            let role = pb::Role::Master.into();
            let own =
                ServerAddresses { role, name: name.into(), first: format!("{name}:1"), ..Default::default() };
            ExchangePathsRequest { own: Some(own), ..Default::default() }
        };
        for began_ms in [0, 1000, 2000, 3000] {
            let problem =
                PathProblem { kind: kind.into(), server: "m3:1".into(), began_ms, ..Default::default() };
            let report = ExchangePathsRequest { problems: vec![problem], ..announce("m2") };
            self.cores[1].service.exchange_own_paths(report, self.now);
            self.cores[2].service.exchange_own_paths(announce("m3"), self.now);
            self.pass(SECOND);
        }
        self.health()
    }

    fn events(&mut self, at: usize) -> Vec<pb::ClusterEvent> {
        self.call(at, &pb::ListEventsRequest { allow_stale: true, ..Default::default() }).unwrap().events
    }
}

#[test]
fn master_that_replies_but_gets_no_entries_lags() {
    let mut wan = Wan::new(20, 0);
    let before = wan.health();
    wan.starved = Some(2);
    wan.stamp();
    wan.pass(12 * SECOND);
    let after = wan.health();
    assert_provoked("MASTER_LAGGING", &before, &after);
    assert!(after.len() == 1 && after[0].message.starts_with("m3 is"), "{after:?}");
    wan.starved = None;
    wan.pass(2 * SECOND);
    assert_eq!(wan.health(), before);
}

#[test]
fn leader_whose_clock_rejects_certificates_gives_way_until_it_is_corrected() {
    let mut wan = Wan::stretched();
    let before = wan.health();
    wan.ahead_s[0] = 86_400;
    wan.pass(10 * SECOND);
    assert_eq!(wan.serving(), Some(0), "a day does no harm");
    for error_s in [YEAR, -YEAR / 2] {
        wan.ahead_s[0] = error_s;
        wan.pass(10 * SECOND);
        let term = wan.term();
        wan.pass(2 * PREFER_AFTER);
        assert!(wan.serving() != Some(0) && wan.term() == term, "its region is preferred");
        assert_provoked("MASTER_CANNOT_SERVE", &before, &wan.health());
        wan.ahead_s[0] = 0;
        wan.pass(3 * PREFER_AFTER);
        assert_eq!((wan.serving(), wan.health()), (Some(0), before.clone()));
    }
}

#[test]
fn leader_knows_the_broken_paths_of_followers_while_they_last() {
    let mut wan = Wan::new(20, 0);
    let before = wan.health();
    let broken = wan.health_with_path_problem(PathProblemKind::Broken);
    assert_provoked("PATH_BROKEN", &before, &broken);
    assert!(broken[0].message.starts_with("master m2 cannot reach master m3"), "{broken:?}");
    let large_packets = wan.health_with_path_problem(PathProblemKind::LargePackets);
    assert_provoked("PATH_DROPS_LARGE_PACKETS", &broken, &large_packets);
    let storage = wan.health_with_path_problem(PathProblemKind::StorageDown);
    assert_provoked("STORAGE_NETWORK_DOWN", &large_packets, &storage);
    let name = wan.health_with_path_problem(PathProblemKind::Name);
    assert_provoked("NAME_UNRESOLVED", &storage, &name);
    assert_eq!(wan.health(), before);
}

#[test]
fn leader_knows_the_disks_of_followers() {
    let mut wan = Wan::new(20, 0);
    let before = wan.health();
    wan.cores[1].set_disk_space((1 << 30, 1 << 20));
    wan.pass(SECOND);
    assert_provoked("METADATA_DISK_FULL", &before, &wan.health());
}

#[test]
fn damaged_store_is_reported_and_recorded() {
    let mut wan = Wan::new(20, 0);
    let before = wan.health();
    wan.cores[1].service.storage.own.damaged_cells = vec![0];
    wan.pass(SECOND);
    assert_provoked("METADATA_DAMAGED", &before, &wan.health());
    assert_eq!(wan.events(0).iter().filter(|it| it.message.contains("m2 is damaged")).count(), 1);
    wan.cores[1].service.storage.own.damaged_cells.clear();
    wan.pass(SECOND);
    assert_eq!(wan.health(), before);
}

#[test]
fn faults_of_regions_are_reported() {
    let mut wan = Wan::new(20, 0);
    let before = wan.health();
    wan.rtt = Duration::from_millis(60);
    wan.pass(5 * SECOND);
    assert_provoked("REGION_LATENCY", &before, &wan.health());
    wan.add_regions(300);
    assert_provoked("REGION_LAYOUT", &before, &wan.health());
    wan.cut = vec![(1, 2)];
    wan.pass(5 * SECOND);
    assert_provoked("REGION_LINK", &before, &wan.health());
    wan.cut = vec![(0, 2), (1, 2), (2, 0), (2, 1)];
    wan.pass(5 * SECOND);
    assert_provoked("REGION_LOST", &before, &wan.health());
}

#[test]
fn leader_transfer_and_a_certificate_seen_by_a_follower_are_recorded() {
    let mut wan = Wan::new(20, 0);
    wan.cores.iter_mut().for_each(|core| core.enable_authority(&[0; 32]));
    wan.call(0, &pb::TransferLeaderRequest { master: "m2".into(), dry_run: false }).unwrap();
    wan.pass(3 * SECOND);
    let transfers = wan.events(2).into_iter().filter(|it| it.message.contains("transferred to m2"));
    assert_eq!(transfers.count(), 1);
    let authority = tls::fingerprint(wan.cores[2].issuer().unwrap().certificate());
    let mut from = principal(Role::Client);
    from.credential.certificate =
        Some(Arc::new(Certified { authority, expires_ns: i64::MAX, ..Default::default() }));
    wan.cores[2].admitted(framed(9), &from);
    wan.pass(3 * SECOND);
    assert!(wan.cores.iter().all(|core| core.state().access().node_certificates().len() == 1));
}

#[test]
fn new_leader_continues_the_event_log() {
    let mut wan = Wan::new(20, 0);
    wan.stamp();
    let before = wan.events(0);
    assert_eq!(before.last().map(|it| (&*it.kind, &*it.actor)), Some(("admin", "admin admin")));
    wan.cut = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
    wan.pass(15 * SECOND);
    wan.cut.clear();
    wan.pass(5 * SECOND);
    let after = wan.events(0);
    assert_eq!(after[..before.len()], before);
    let new: Vec<_> = after[before.len()..].iter().map(|it| (&*it.kind, it.subject == "m1")).collect();
    assert_eq!(new, [("leader", false), ("master", true), ("master", true)], "{after:?}");
    assert_eq!([wan.events(1), wan.events(2)], [after.clone(), after]);
    assert!(wan.cores.iter().all(|core| core.state().digest() == wan.cores[0].state().digest()));
}
