//! Tests online membership changes: adding and removing masters, and readmitting one that lost its disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_env::Clock as _;
use mooseng_env::stoppable_clock::StoppableClock;
use mooseng_master::store::FjallStore;
use mooseng_meta::{Batch, MetaStore};
use mooseng_protocol::pb;

use crate::cluster::{Client, LIMIT, TestCluster};
use crate::failover::{mkdir, names, open_session};
use crate::recover::{own_role, status as own_status};

fn role(status: &pb::ClusterStatusReply, id: u64) -> Option<&str> {
    status.masters.iter().find(|master| master.id == id).map(|master| master.role.as_str())
}

fn all_up_to_date(status: &pb::ClusterStatusReply, roles: &[(u64, &str)]) -> bool {
    let commit = status.masters.iter().map(|master| master.commit_index).max().unwrap();
    status.masters.len() == roles.len()
        && roles.iter().all(|(id, wanted)| {
            let leads = *wanted == "follower" && role(status, *id) == Some("leader");
            leads || role(status, *id) == Some(wanted)
        })
        && status.masters.iter().all(|master| master.applied_index + 5 >= commit)
}

const VOTERS: [(u64, &str); 3] = [(1, "follower"), (2, "follower"), (3, "follower")];

#[test]
fn group_grows_and_shrinks_online() {
    let mut cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "before")).unwrap();
    for _ in 0..2 {
        let id = cluster.start_another();
        client = cluster.client();
        client.wait_for("it asks to join", |status| status.joining.iter().any(|it| it.id == id));
        let request = pb::AddMasterRequest { master: format!("master-{id}"), ..Default::default() };
        let done = client.call(&request).unwrap().done;
        assert!(done.contains("voter"), "{done}");
        client.wait_for("it becomes a voter", |status| role(status, id) == Some("follower"));
        client.call(&mkdir(session, id, &format!("with {id}"))).unwrap();
    }
    client.wait_for("all have everything", |status| all_up_to_date(status, &VOTERS));
    // The master that bootstrapped the group is no longer needed.
    cluster.stop(1);
    client.call(&mkdir(session, 4, "without 1")).unwrap();
    client.wait_for("the one that was stopped is missed", |status| role(status, 1) == Some("unreachable"));
    let leader = client.leader();
    let other = if leader == 2 { 3 } else { 2 };
    let remove = |id: u64| pb::RemoveMasterRequest { master: id.to_string(), ..Default::default() };
    let refused = client.call(&remove(other)).unwrap_err().to_string();
    assert!(refused.contains("repair one of them first"), "{refused}");
    client.call(&remove(1)).unwrap();
    client.call(&remove(other)).unwrap();
    client.wait_for("one is left", |status| status.masters.len() == 1);
    cluster.stop(other);
    client.call(&mkdir(session, 5, "alone")).unwrap();
    assert_eq!(names(&mut client), ["alone", "before", "with 2", "with 3", "without 1"]);
}

#[test]
fn master_rejoins_after_disk_loss() {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "a")).unwrap();
    client.wait_for("all have everything", |status| all_up_to_date(status, &VOTERS));
    let lost = client.leader();
    cluster.stop(lost);
    cluster.wipe(lost);
    client.call(&mkdir(session, 2, "b")).unwrap();
    cluster.start(lost);
    // The test checks the master's own status, because the others mistake its previous incarnation for it until that is
    // replaced.
    client.wait_for("it is a voter again", |status| {
        own_role(&cluster, lost) == "follower" && all_up_to_date(status, &VOTERS)
    });
    let stores = std::fs::read_dir(cluster.data(lost)).unwrap().map(|entry| entry.unwrap());
    let stores =
        stores.filter(|it| it.path().is_dir() && it.file_name().to_string_lossy().starts_with("store"));
    assert_eq!(stores.count(), 1, "the store that the snapshot has replaced is gone");
    // It is now a voter, so another master may stop.
    let leader = client.leader();
    cluster.stop(leader);
    client.call(&mkdir(session, 3, "c")).unwrap();
    assert_eq!(names(&mut client), ["a", "b", "c"]);
}

/// Returns three masters that each have 20 names.
fn cluster_with_names() -> (TestCluster, Client) {
    let cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    for seq in 1..=20 {
        client.call(&mkdir(session, seq, &format!("d{seq:02}"))).unwrap();
    }
    client.wait_for("all have everything", |status| all_up_to_date(status, &VOTERS));
    (cluster, client)
}

fn damage_log(cluster: &TestCluster, id: u64) {
    let segment = cluster.data(id).join("log").join("0000000000000001.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[300] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
}

#[test]
fn damaged_group_is_not_replaced_by_empty_one() {
    let (mut cluster, _) = cluster_with_names();
    // On the second pass only the state that was already moved aside remains.
    for _ in 0..2 {
        for id in 1..=3 {
            cluster.stop(id);
        }
        for id in 1..=3 {
            if !cluster.data(id).join("damaged-1").exists() {
                damage_log(&cluster, id);
            }
            cluster.start(id);
        }
        assert!((0..10_000).any(|_| own_status(&cluster, 1).joining.len() == 3), "all ask to join");
        // Each request runs a turn in which the group could be bootstrapped.
        for _ in 0..20 {
            let status = own_status(&cluster, 1);
            assert!(status.masters.is_empty(), "{status:?}");
        }
    }
}

#[test]
fn damaged_log_is_moved_aside_and_resynced() {
    let (mut cluster, mut client) = cluster_with_names();
    let damaged = client.leader() % 3 + 1;
    cluster.stop(damaged);
    damage_log(&cluster, damaged);
    cluster.start(damaged);
    client.wait_for("it is a voter again", |status| {
        own_role(&cluster, damaged) == "follower" && all_up_to_date(status, &VOTERS)
    });
    assert!(cluster.data(damaged).join("damaged-1").join("log").exists(), "nothing is thrown away");
    let leader = client.leader();
    cluster.stop(leader);
    assert_eq!(names(&mut client).len(), 20);
}

#[test]
fn learner_replicates_without_voting() {
    let mut cluster = TestCluster::new(1);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "a")).unwrap();
    let id = cluster.start_another();
    client.wait_for("it asks to join", |status| !status.joining.is_empty());
    let dry = pb::AddMasterRequest { master: id.to_string(), learner: true, dry_run: true };
    client.call(&dry).unwrap();
    client.call(&pb::AddMasterRequest { dry_run: false, ..dry }).unwrap();
    client.wait_for("it follows", |status| all_up_to_date(status, &[(1, "follower"), (id, "learner")]));
    let transfer = pb::TransferLeaderRequest { master: id.to_string(), dry_run: false };
    let refused = client.call(&transfer).unwrap_err().to_string();
    assert!(refused.contains("learner"), "{refused}");
    // The loss of the learner does not interrupt service.
    cluster.stop(id);
    client.call(&mkdir(session, 2, "b")).unwrap();
}

/// Stops the clock of three masters while one of them leads, and runs `action` with that one's number. On a busy machine,
/// an election may be in progress at any moment.
pub(crate) fn without_elections(
    cluster: &mut TestCluster,
    clock: &StoppableClock,
    action: impl Fn(&mut TestCluster, u64),
) -> u64 {
    let deadline = clock.monotonic() + LIMIT;
    loop {
        let leader = cluster.client().leader();
        let role_of = |id| if id == leader { "leader" } else { "follower" };
        let has_run = clock.while_stopped(|| {
            let is_settled = (1..=3).all(|id| own_role(cluster, id) == role_of(id));
            if is_settled {
                action(cluster, leader);
            }
            is_settled
        });
        if has_run {
            return leader;
        }
        assert!(clock.monotonic() < deadline, "the masters agree on no leader");
    }
}

#[test]
fn leadership_transfers_on_request_and_stop() {
    let clock = Arc::<StoppableClock>::default();
    let mut cluster = TestCluster::with_clocks(&[(); 3].map(|()| Arc::clone(&clock)));
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.wait_for("all have everything", |status| all_up_to_date(status, &VOTERS));
    let first = client.leader();
    let to = first % 3 + 1;
    let transfer = pb::TransferLeaderRequest { master: format!("master-{to}"), dry_run: false };
    client.call(&transfer).unwrap();
    client.wait_for("it leads", |status| role(status, to) == Some("leader"));
    client.call(&mkdir(session, 1, "a")).unwrap();
    without_elections(&mut cluster, &clock, |cluster, leader| {
        cluster.stop(leader);
        cluster.until("a successor leads", || {
            (1..=3).any(|id| id != leader && own_role(cluster, id) == "leader")
        });
    });
    client.call(&mkdir(session, 2, "b")).unwrap();
    assert_eq!(names(&mut client), ["a", "b"]);
}

#[test]
fn diverged_replica_stays_out_of_service() {
    let mut cluster = TestCluster::new(3);
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.wait_for("all have everything", |status| all_up_to_date(status, &VOTERS));
    let odd = client.leader() % 3 + 1;
    cluster.stop(odd);
    {
        // The test flips a bit in the owner field of the root directory's row.
        let root = [b"i".as_slice(), &1u64.to_be_bytes()].concat();
        let store =
            FjallStore::open(&mooseng_master::store::StorePlace::new(cluster.data(odd)).current().unwrap());
        let store = store.unwrap();
        let mut row = store.get(&root).unwrap().to_vec();
        row[4] ^= 1;
        store.write(&Batch { applied_index: 0, rows: BTreeMap::from([(root, Some(row.into()))]) });
    }
    cluster.start(odd);
    for seq in 1..=200 {
        client.call(&mkdir(session, seq, &format!("d{seq}"))).unwrap();
    }
    let why = cluster.end_of(odd).to_string();
    assert!(why.contains(&format!("master {odd} differs")), "{why}");
    let again = cluster.try_start(odd).unwrap_err().to_string();
    assert!(again.contains("differs") && again.contains("move"), "{again}");
    // The other masters agree and keep serving.
    client.call(&mkdir(session, 201, "after")).unwrap();
    assert_eq!(names(&mut client).len(), 201);
    // The divergence verdict does not apply to the replacement.
    cluster.wipe(odd);
    cluster.start(odd);
    client.wait_for("it is a voter again", |status| {
        own_role(&cluster, odd) == "follower" && all_up_to_date(status, &VOTERS)
    });
    for seq in 202..=300 {
        client.call(&mkdir(session, seq, &format!("d{seq}"))).unwrap();
    }
    assert_eq!(own_role(&cluster, odd), "follower");
}
