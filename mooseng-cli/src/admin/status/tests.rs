//! Tests how the masters' replies are merged.

use super::*;

fn status(id: u64, role: &str) -> pb::MasterStatus {
    pb::MasterStatus {
        id,
        name: format!("m{id}"),
        address: format!("h:{id}"),
        role: role.into(),
        term: 5,
        commit_index: 90,
        applied_index: 90,
        voter: !["learner", "joining"].contains(&role),
        ..Default::default()
    }
}

fn response(from: u64, epoch: u64, masters: &[(u64, &str)], joining: &[u64]) -> MasterReply {
    let masters = masters.iter().map(|(id, role)| status(*id, role)).collect();
    let joining = joining.iter().map(|id| status(*id, "joining")).collect();
    let door = Some(pb::DoorStatus { strangers: from, ..Default::default() });
    let reply = pb::ClusterStatusReply { epoch, masters, joining, door, ..Default::default() };
    MasterReply::new(reply, &format!("h:{from}"))
}

fn roles(status: &ClusterStatus) -> Vec<(u64, &str)> {
    status.masters.iter().map(|it| (it.id, it.role.as_str())).collect()
}

#[test]
fn merge_takes_members_from_leader_and_roles_from_each_master() {
    let group = [(1, "leader"), (2, "follower"), (3, "unreachable"), (4, "learner")];
    let old = [(1, "follower"), (2, "candidate"), (3, "follower")];
    let replies = [
        response(2, 1, &old, &[]),
        response(1, 1, &group, &[5]),
        response(4, 1, &[(1, "leader"), (4, "learner")], &[]),
    ];
    let merged = merge(&replies).unwrap();
    assert_eq!(roles(&merged), [(1, "leader"), (2, "candidate"), (3, "unreachable"), (4, "learner")]);
    assert_eq!((merged.voters, merged.voters_reachable, merged.failures_survived), (3, 2, 0));
    let peers: Vec<_> =
        merged.masters.iter().map(|it| it.rpc_metrics.as_ref().map(|it| it.unauthenticated_peers)).collect();
    assert_eq!(peers, [Some(1), Some(2), None, Some(4)], "each master reports its own metrics");
    assert_eq!(merged.find_joining("m5").map(|it| it.returns), Some(false));
    assert_eq!(merged.find("4").map(|it| it.voter), Some(false));
}

#[test]
fn master_is_recognised_through_nat_unless_the_leader_misses_it() {
    let through_nat = |from, masters: &[(u64, &str)]| {
        let reply = pb::ClusterStatusReply { master_number: from, ..response(from, 1, masters, &[]).reply };
        MasterReply::new(reply, &format!("gate:{from}"))
    };
    let group = [(1, "leader"), (2, "follower"), (3, "unreachable")];
    let replies = [through_nat(1, &group), through_nat(2, &group), through_nat(3, &[(3, "candidate")])];
    assert_eq!(roles(&merge(&replies).unwrap()), group);
}

#[test]
fn withheld_or_unreported_figures_are_unknown() {
    let figures = |wall_ns, disks| {
        let mut leader = response(1, 1, &[(1, "leader")], &[]);
        (leader.reply.level, leader.reply.wall_ns) = (FormatVersion::SECURITY.raw().into(), wall_ns);
        leader.reply.servers.push(pb::ServerStatus { disks, ..Default::default() });
        let status = merge(&[leader]).unwrap();
        (crate::overview::Tls::of(&status).mode, status.inodes, status.free_bytes, status.servers[0].chunks)
    };
    assert_eq!(figures(None, 0), ("unknown", None, None, None));
    assert_eq!(figures(Some(1), 0), ("off", Some(0), None, None));
    assert_eq!(figures(Some(1), 1), ("off", Some(0), Some(0), Some(0)));
}

#[test]
fn later_epoch_wins_over_earlier_leader() {
    let replies = [
        response(1, 1, &[(1, "leader"), (2, "follower"), (3, "unreachable")], &[]),
        response(3, 2, &[(3, "leader")], &[]),
    ];
    let merged = merge(&replies).unwrap();
    assert_eq!((roles(&merged), merged.epoch), (vec![(3, "leader")], 2));
    assert_eq!((merged.voters, merged.failures_survived), (1, 0));
}

#[test]
fn removed_master_is_listed_but_not_counted() {
    let replies = [
        response(1, 1, &[(1, "leader")], &[]),
        response(2, 1, &[(1, "leader"), (2, "removed")], &[]),
        response(6, 0, &[], &[6]),
    ];
    let merged = merge(&replies).unwrap();
    assert_eq!(roles(&merged), [(1, "leader"), (2, "removed")]);
    assert_eq!((merged.voters, merged.voters_reachable), (1, 1));
}

#[test]
fn replaced_incarnation_does_not_count_toward_a_quorum() {
    let group = [(1, "follower"), (2, "follower"), (3, "candidate"), (2, "learner")];
    let merged = merge(&[response(3, 1, &group, &[])]).unwrap();
    assert_eq!((merged.voters, merged.voters_reachable), (3, 1));
}

#[test]
fn leader_reports_both_incarnations_of_rejoining_master() {
    let group = [(1, "leader"), (2, "unreachable"), (3, "follower"), (2, "learner")];
    let replies = [response(1, 1, &group, &[]), response(2, 1, &[(1, "leader"), (2, "follower")], &[])];
    let merged = merge(&replies).unwrap();
    let expected = [(1, "leader"), (2, "unreachable"), (3, "unreachable"), (2, "learner")];
    assert_eq!(roles(&merged), expected);
    assert_eq!(merged.find("m2").map(|it| it.role.as_str()), Some("learner"));
}
