//! Tests forced recovery of the group from the surviving master after a permanent loss of the majority.

use std::path::Path;
use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock};
use mooseng_master::recover;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::transport::FrameStream;

use crate::cluster::{LIMIT, TestCluster, caller, hello, saying};
use crate::failover::{mkdir, names, open_session};

pub(crate) fn status(cluster: &TestCluster, id: u64) -> pb::ClusterStatusReply {
    let (mut stream, _) = FrameStream::connect(&cluster.address(id), &caller(Role::Client), LIMIT).unwrap();
    stream.call(&pb::ClusterStatusRequest {}, &[], LIMIT).unwrap()
}

/// Returns the role that a master reports for itself.
pub(crate) fn own_role(cluster: &TestCluster, id: u64) -> String {
    let status = status(cluster, id);
    status.masters.iter().find(|it| it.id == id).map_or_else(|| "none".into(), |it| it.role.clone())
}

/// Fills three masters with `names` and stops them, then force-recovers and starts the third.
fn recovered_cluster() -> TestCluster {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    for seq in 1..=20 {
        client.call(&mkdir(session, seq, &format!("d{seq:02}"))).unwrap();
    }
    // The third master catches up, and the others then continue briefly without it.
    client.wait_for("all have everything", |status| {
        let commit = status.masters.iter().map(|master| master.commit_index).max().unwrap();
        status.masters.len() == 3 && status.masters.iter().all(|master| master.applied_index >= commit)
    });
    cluster.stop(3);
    client.call(&mkdir(session, 21, "lost")).unwrap();
    cluster.stop(1);
    cluster.stop(2);
    let config = cluster.config(3);
    let plan = recover::plan(&config).unwrap();
    assert_eq!((plan.group.epoch, plan.left_out.len()), (1, 2));
    assert!(plan.stamp.is_some());
    recover::recover(&config, &plan).unwrap();
    cluster.start(3);
    cluster
}

#[test]
fn recovered_group_keeps_data_and_regrows() {
    let mut cluster = recovered_cluster();
    let mut client = cluster.client();
    assert_eq!(names(&mut client), (1..=20).map(|n| format!("d{n:02}")).collect::<Vec<_>>());
    let now = status(&cluster, 3);
    assert_eq!((now.epoch, now.masters.len()), (2, 1));
    let session = open_session(&mut client, 2);
    client.call(&mkdir(session, 1, "alone")).unwrap();
    for id in [1, 2] {
        cluster.wipe(id);
        cluster.start(id);
        client.wait_for("it asks to join", |status| status.joining.iter().any(|it| it.id == id));
        let request = pb::AddMasterRequest { master: id.to_string(), ..Default::default() };
        client.call(&request).unwrap();
        client.wait_for("it becomes a voter", |status| {
            status.masters.iter().any(|it| it.id == id && it.role == "follower")
        });
    }
    // The new masters have all the data, so the recovered one may stop.
    cluster.stop(3);
    client.call(&mkdir(session, 2, "with the others")).unwrap();
    assert_eq!(names(&mut client).len(), 22);
    assert_eq!(client.call(&pb::CheckRequest {}).unwrap().violations, [""; 0]);
}

#[test]
fn excluded_masters_stop_on_new_epoch() {
    let mut cluster = recovered_cluster();
    let mut client = cluster.client();
    client.wait_for("it leads alone", |status| status.epoch == 2);
    cluster.start(1);
    cluster.start(2);
    let begun = std::time::Instant::now();
    for id in [1, 2] {
        while own_role(&cluster, id) != "removed" {
            assert!(begun.elapsed() < Duration::from_secs(20), "{id}: {}", own_role(&cluster, id));
            SystemClock::default().sleep(Duration::from_millis(5));
        }
    }
    // The recovered master and its data are unchanged.
    let now = status(&cluster, 3);
    assert_eq!((now.epoch, now.masters.len()), (2, 1));
    assert_eq!(own_role(&cluster, 3), "leader");
    assert_eq!(names(&mut client).len(), 20);
}

/// Two of three masters that cannot reach the third form a majority of their old group. This cannot be prevented, and
/// is the reason for the documented rule.
#[test]
fn isolated_old_masters_serve_until_contacted() {
    let mut cluster = recovered_cluster();
    cluster.client().wait_for("it leads alone", |status| status.epoch == 2);
    cluster.stop(3);
    cluster.start(1);
    cluster.start(2);
    let mut client = cluster.client();
    let session = open_session(&mut client, 3);
    client.call(&mkdir(session, 1, "in the old group")).unwrap();
    assert_eq!(names(&mut client).len(), 22);
    cluster.start(3);
    let begun = std::time::Instant::now();
    let settled = |cluster: &TestCluster| {
        [(1, "removed"), (2, "removed"), (3, "leader")]
            .iter()
            .all(|(id, role)| own_role(cluster, *id) == *role)
    };
    while !settled(&cluster) {
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "{:?}",
            [1, 2, 3].map(|id| own_role(&cluster, id))
        );
        SystemClock::default().sleep(Duration::from_millis(5));
    }
    let now = status(&cluster, 3);
    assert_eq!((now.epoch, now.masters.len()), (2, 1));
    assert_eq!(names(&mut cluster.client()).len(), 20);
}

fn copy_tree(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn restored_backup_rejoins_as_new_incarnation() {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let all_have_everything = |status: &pb::ClusterStatusReply| {
        let commit = status.masters.iter().map(|master| master.commit_index).max().unwrap();
        status.masters.len() == 3 && status.masters.iter().all(|it| it.voter && it.applied_index >= commit)
    };
    client.wait_for("all have everything", all_have_everything);
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "before")).unwrap();
    let victim = if client.leader() == 3 { 2 } else { 3 };
    let image = tempfile::tempdir().unwrap();
    cluster.stop(victim);
    copy_tree(&cluster.data(victim), image.path());
    cluster.start(victim);
    for seq in 2..=50 {
        client.call(&mkdir(session, seq, &format!("d{seq:02}"))).unwrap();
    }
    client.wait_for("all have everything", all_have_everything);
    cluster.stop(victim);
    cluster.wipe(victim);
    copy_tree(image.path(), &cluster.data(victim));
    cluster.start(victim);
    cluster.loses_its_log(victim);
    assert!(cluster.data(victim).join("lost-log").exists());
    cluster.start(victim);
    client.wait_for("it is a voter again", |status| all_have_everything(status) && status.joining.is_empty());
    assert!(
        cluster.data(victim).join("damaged-1").exists() && !cluster.data(victim).join("lost-log").exists()
    );
    assert_eq!(names(&mut client).len(), 50);
    assert_eq!(client.call(&pb::CheckRequest {}).unwrap().violations, [""; 0]);
}

#[test]
fn forged_messages_cannot_remove_master() {
    let cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    for id in 1..=3 {
        let claim = |role| saying(pb::Hello { epoch: 99, node_id: 9, ..hello(role) });
        for role in [Role::Chunkserver, Role::Client, Role::Admin] {
            let refused =
                FrameStream::connect(&cluster.address(id), &claim(role), LIMIT).map(drop).unwrap_err();
            assert!(refused.to_string().contains("epoch"), "{refused}");
        }
        let (mut outsider, _) =
            FrameStream::connect(&cluster.address(id), &claim(Role::Master), LIMIT).unwrap();
        for from in 1..=4 {
            // This heartbeat claims a commit index that no master has.
            let beat = pb::RaftMessage {
                kind: 8,
                to: id,
                from,
                term: 1 << 20,
                commit: 1 << 60,
                ..Default::default()
            };
            let view = pb::GroupView { epoch: 99, index: 1 << 60, members: Vec::new() };
            for epoch in [0, 1, 99] {
                let group = Some(view.clone());
                let said =
                    pb::RaftMessages { messages: vec![beat.clone()], group, epoch, ..Default::default() };
                outsider.send_one_way(&pb::RaftFrame { groups: vec![said] }).unwrap();
            }
        }
    }
    for seq in 1..=20 {
        client.call(&mkdir(session, seq, &format!("d{seq:02}"))).unwrap();
    }
    client.wait_for("all serve", |status| {
        status.masters.iter().all(|it| it.role == "leader" || it.role == "follower")
    });
    assert!((1..=3).all(|id| own_role(&cluster, id) != "removed"));
}
