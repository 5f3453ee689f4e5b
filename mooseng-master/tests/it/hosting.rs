//! Tests how masters start and stop the groups of the cells in the cell map.

use std::cell::OnceCell;

use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId};

use crate::cluster::{Client, TestCluster};
use crate::failover::{mkdir, names, open_session};

/// Creates a cell with these voters, and waits until it is active.
pub(crate) fn create(cluster: &TestCluster, path: &'static str, masters: &[u64]) -> u16 {
    let request = pb::CreateCellRequest { path: path.into(), masters: masters.into(), ..Default::default() };
    let trial = pb::CreateCellRequest { dry_run: true, ..request.clone() };
    let created = OnceCell::new();
    // A master that has just stopped may count as responding for the trial, and no longer for the request.
    cluster.until("the voters respond", || {
        let reply = cluster.client().call(&trial).and_then(|_| cluster.client().call(&request));
        reply.is_ok_and(|reply| created.set(reply.cells[0].cell).is_ok())
    });
    let cell = created.into_inner().unwrap();
    cluster.until("the cell becomes active", || {
        let map = cluster.client().call(&pb::ListCellsRequest { current: true }).unwrap();
        map.cells.iter().any(|it| it.cell == cell && it.phase() == pb::CellPhase::Active)
    });
    cell.try_into().unwrap()
}

fn root_of(cell: u16) -> u64 {
    (u64::from(CellId::from_raw(cell).raw()) << 48) | InodeId::ROOT.raw()
}

/// Creates a directory in a cell, and returns all names in the cell's root directory.
pub(crate) fn add(cluster: &TestCluster, cell: u16, name: &str) -> Vec<String> {
    let mut client = cluster.client().in_cell(cell);
    let id = name.as_bytes()[0];
    client.become_client(id);
    let open =
        pb::OpenSessionRequest { client_id: vec![id; 16].into(), cell: cell.into(), ..Default::default() };
    let session = client.call(&open).unwrap().session;
    client.call(&pb::CreateRequest { parent: root_of(cell), ..mkdir(session, 1, name) }).unwrap();
    let list = pb::ReaddirRequest { inode: root_of(cell), entries_max: 100, ..Default::default() };
    let entries = client.call(&list).unwrap().entries;
    let mut names: Vec<_> = entries.iter().map(|it| String::from_utf8_lossy(&it.name).into_owned()).collect();
    names.sort();
    names
}

/// Waits until the group has exactly these members, all of them current voters.
pub(crate) fn await_voters(client: &mut Client, numbers: &[u64]) {
    client.wait_for("the voters are current", |status| {
        let commit = status.masters.iter().map(|it| it.commit_index).max().unwrap();
        let mut found: Vec<u64> = status.masters.iter().map(|it| it.id).collect();
        found.sort_unstable();
        let is_current = |it: &pb::MasterStatus| {
            matches!(it.role.as_str(), "leader" | "follower") && it.applied_index >= commit
        };
        found == numbers && status.masters.iter().all(is_current)
    });
}

fn has(cluster: &TestCluster, master: u64, name: &str) -> bool {
    cluster.data(master).join(name).exists()
}

#[test]
fn cell_restarts_without_the_root_cell() {
    let mut cluster = TestCluster::new(4);
    let cell = create(&cluster, "/a", &[3, 4]);
    assert_eq!(add(&cluster, cell, "x"), ["x"]);
    assert_eq!([1, 2, 3, 4].map(|id| has(&cluster, id, "cell-0001")), [false, false, true, true]);
    (1..=4).for_each(|id| cluster.stop(id));
    [3, 4].into_iter().for_each(|id| cluster.start(id));
    assert_eq!(add(&cluster, cell, "y"), ["x", "y"]);
}

#[test]
fn wiped_voter_rejoins_its_cell() {
    let mut cluster = TestCluster::new(3);
    let cell = create(&cluster, "/a", &[1, 2, 3]);
    add(&cluster, cell, "x");
    cluster.stop(1);
    cluster.wipe(1);
    add(&cluster, cell, "y");
    cluster.start(1);
    await_voters(&mut cluster.client().in_cell(cell), &[1, 2, 3]);
    cluster.stop(2);
    assert_eq!(add(&cluster, cell, "z"), ["x", "y", "z"]);
}

#[test]
fn active_cell_is_not_bootstrapped_again() {
    let mut cluster = TestCluster::new(3);
    create(&cluster, "/a", &[3]);
    cluster.stop(3);
    cluster.wipe(3);
    cluster.start(3);
    let other = create(&cluster, "/b", &[3]);
    assert_eq!(add(&cluster, other, "x"), ["x"]);
    let map = cluster.client_of(3).call(&pb::ListCellsRequest::default()).unwrap();
    assert_eq!(map.cells.iter().find(|it| it.cell == 1).unwrap().report, None);
}

#[test]
fn master_leaves_a_cell_and_returns() {
    let mut cluster = TestCluster::new(3);
    let cell = create(&cluster, "/a", &[1, 2, 3]);
    let other = create(&cluster, "/b", &[3]);
    let mut admin = cluster.client().in_cell(cell);
    add(&cluster, cell, "x");
    admin.call(&pb::RemoveMasterRequest { master: "3".into(), ..Default::default() }).unwrap();
    cluster.until("the store is moved aside", || has(&cluster, 3, "removed-cell-0001-1"));
    assert_eq!(add(&cluster, other, "y"), ["y"]);
    admin.call(&pb::AddMasterRequest { master: "3".into(), ..Default::default() }).unwrap();
    await_voters(&mut admin, &[1, 2, 3]);
    cluster.stop(3);
    cluster.start(3);
    cluster.stop(1);
    assert_eq!(add(&cluster, cell, "z"), ["x", "z"]);
}

#[test]
fn replica_without_its_directory_can_be_given_up() {
    let mut cluster = TestCluster::new(3);
    let cell = create(&cluster, "/a", &[1, 2, 3]);
    let other = create(&cluster, "/b", &[3]);
    cluster.stop(3);
    let dir = cluster.data(3).join("cell-0001");
    std::fs::remove_dir_all(&dir).unwrap();
    let error = format!("{:#}", cluster.try_start(3).unwrap_err());
    assert!(error.contains("cell-0001/out-of-service"), "{error}");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("out-of-service"), "lost").unwrap();
    cluster.start(3);
    assert_eq!(add(&cluster, other, "x"), ["x"]);
    assert_eq!(add(&cluster, cell, "y"), ["y"]);
    assert!(has(&cluster, 3, "cell-0001/out-of-service"), "an empty replica must not replace a voter");
    let mut admin = cluster.client().in_cell(cell);
    admin.call(&pb::RemoveMasterRequest { master: "3".into(), ..Default::default() }).unwrap();
    admin.call(&pb::AddMasterRequest { master: "3".into(), ..Default::default() }).unwrap();
    await_voters(&mut admin, &[1, 2, 3]);
}

#[test]
fn removed_cell_is_moved_aside_also_by_a_master_that_was_down() {
    let mut cluster = TestCluster::new(3);
    let cell = create(&cluster, "/a", &[1, 2, 3]);
    cluster.stop(3);
    cluster.client().call(&pb::RemoveCellRequest { cell: cell.into(), force: true, dry_run: false }).unwrap();
    cluster.start(3);
    cluster
        .until("all stores are moved aside", || (1..=3).all(|id| has(&cluster, id, "removed-cell-0001-1")));
    (1..=3).for_each(|id| cluster.stop(id));
    (1..=3).for_each(|id| cluster.start(id));
    let mut client = cluster.client();
    let session = open_session(&mut client, 1);
    client.call(&mkdir(session, 1, "b")).unwrap();
    assert_eq!(names(&mut client), ["a", "b"]);
    assert!((1..=3).all(|id| !has(&cluster, id, "cell-0001")));
}

#[test]
fn learner_of_the_root_cell_votes_in_another() {
    let mut cluster = TestCluster::new(1);
    let mut client = cluster.client();
    await_voters(&mut client, &[1]);
    let id = cluster.start_another();
    client.wait_for("it asks to join", |status| status.joining.iter().any(|it| it.id == id));
    client.call(&pb::AddMasterRequest { master: id.to_string(), learner: true, dry_run: false }).unwrap();
    let cell = create(&cluster, "/a", &[id]);
    cluster.stop(1);
    assert_eq!(add(&cluster, cell, "x"), ["x"]);
}
