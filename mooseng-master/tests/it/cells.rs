//! Tests several cells hosted by the same masters. Each cell has its own files and ids; all share the log.

use std::fs;
use std::process::{Command, Stdio};

use mooseng_master::store::{FjallStore, StorePlace};
use mooseng_meta::{Batch, MetaStore as _};
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId, SessionId};

use crate::cluster::{CLUSTER_KEY, Client, TestCluster};

const CELLS: u16 = 3;

/// A session in a cell, with its own connection to the cell's leader.
struct User {
    client: Client,
    cell: CellId,
    session: u64,
    seq: u64,
}

impl User {
    fn new(cluster: &TestCluster, cell: u16) -> Self {
        let mut client = cluster.client();
        let cell = CellId::from_raw(cell);
        client.become_client(cell.raw() as u8);
        let open = pb::OpenSessionRequest {
            client_id: vec![cell.raw() as u8; 16].into(),
            cell: cell.raw().into(),
            ..Default::default()
        };
        let session = client.call(&open).unwrap().session;
        assert_eq!(SessionId::from_raw(session).cell(), cell);
        Self { client, cell, session, seq: 0 }
    }

    fn create(&mut self, name: &str) -> u64 {
        self.seq += 1;
        let meta = Some(pb::RequestMeta { session: self.session, seq: self.seq, acked_below: self.seq });
        let parent = self.cell.root().raw();
        let name = name.to_owned().into();
        let request = pb::CreateRequest { meta, parent, name, kind: 4, mode: 0o755, ..Default::default() };
        self.client.call(&request).unwrap().attr.unwrap().inode
    }

    fn lookup(&mut self, name: &str) -> Option<u64> {
        let request = pb::LookupRequest {
            parent: self.cell.root().raw(),
            name: name.to_owned().into(),
            ..Default::default()
        };
        self.client.call(&request).ok().map(|reply| reply.attr.unwrap().inode)
    }
}

fn users(cluster: &TestCluster) -> Vec<User> {
    (0..CELLS).map(|cell| User::new(cluster, cell)).collect()
}

#[test]
fn cells_are_independent_and_survive_restart() {
    let mut cluster = TestCluster::with_cells(3, CELLS);
    let mut users = users(&cluster);
    let made: Vec<u64> = users.iter_mut().map(|user| user.create("d")).collect();
    let cells: Vec<CellId> = made.iter().map(|inode| InodeId::from_raw(*inode).cell()).collect();
    assert_eq!(cells, (0..CELLS).map(CellId::from_raw).collect::<Vec<_>>());
    users[1].create("only here");
    assert_eq!(users[0].lookup("only here"), None);
    let status = users[0].client.call(&pb::ClusterStatusRequest {}).unwrap();
    assert_eq!(status.cells.iter().map(|cell| cell.cell).collect::<Vec<_>>(), [0, 1, 2]);
    (1..=3).for_each(|id| cluster.stop(id));
    (1..=3).for_each(|id| cluster.start(id));
    for (user, inode) in users.iter_mut().zip(made) {
        user.client = cluster.client();
        assert_eq!(user.lookup("d"), Some(inode));
    }
    assert!(users[1].lookup("only here").is_some());
}

#[test]
fn lagging_master_gets_snapshot_per_cell() {
    let mut cluster = TestCluster::with_cells(3, CELLS);
    let mut users = users(&cluster);
    for user in &mut users {
        user.create("before");
    }
    cluster.stop(3);
    // These sessions send no keep-alives, so this one may expire during the loop.
    users[2].create("while it was away");
    // The log retains only a few KiB per group.
    for number in 0..400 {
        users[1].create(&format!("while it was away {number}"));
    }
    cluster.start(3);
    let store = cluster.data(3).join("cell-0001/store.current");
    cluster.until("the snapshot has taken its place", || fs::read_to_string(&store).is_ok());
    cluster.until("it has all", || {
        let mut third = cluster.client_of(3);
        let of = |status: &pb::ClusterStatusReply| -> Vec<u64> {
            status.cells.iter().map(|cell| cell.applied_index).collect()
        };
        let ask = pb::ClusterStatusRequest {};
        let first = cluster.client_of(1).call(&ask).unwrap();
        of(&first).iter().zip(of(&third.call(&ask).unwrap())).all(|(first, third)| third + 1 >= *first)
    });
}

#[test]
fn damaged_stores_of_a_majority_are_rebuilt() {
    let mut cluster = TestCluster::with_cells(3, CELLS);
    let made: Vec<u64> = users(&cluster).iter_mut().map(|user| user.create("d")).collect();
    let applied = |id| -> Vec<u64> {
        let status = cluster.client_of(id).call(&pb::ClusterStatusRequest {}).unwrap();
        status.cells.iter().map(|cell| cell.applied_index).collect()
    };
    cluster.until("all are current", || applied(1) == applied(2) && applied(1) == applied(3));
    let identity =
        |cluster: &TestCluster| [2, 3].map(|id| fs::read(cluster.data(id).join("cluster.id")).unwrap());
    let before = identity(&cluster);
    // Without its root cell, master 2 serves no other.
    let stores = [(2, 0), (3, 1)].map(|(id, cell)| {
        cluster.stop(id);
        let store = StorePlace::new(cluster.data(id)).of(CellId::from_raw(cell)).current().unwrap();
        for table in fs::read_dir(store.join("keyspaces/1/tables")).unwrap() {
            fs::write(table.unwrap().path(), [0; 999]).unwrap();
        }
        store
    });
    cluster.start(2);
    cluster.start(3);
    for id in [2, 3] {
        assert!(cluster.end_of(id).to_string().contains("was replaced"));
        cluster.start(id);
    }
    assert!(identity(&cluster) == before && !stores.iter().any(|store| store.exists()));
    cluster.stop(1);
    assert_eq!(users(&cluster).iter_mut().filter_map(|user| user.lookup("d")).collect::<Vec<_>>(), made);
}

#[test]
fn sole_daemon_that_reads_an_undecodable_row_exits_with_advice() {
    let mut cluster = TestCluster::new(1);
    User::new(&cluster, 0).create("d");
    cluster.stop(1);
    let (data, address) = (cluster.data(1), cluster.address(1));
    let (store, mut batch) =
        (FjallStore::open(&data.join("store")).unwrap(), Batch { applied_index: 0, rows: [].into() });
    store.scan(b"d", b"", &mut |key, value| {
        // Intact entries come first, so that the sample at the start misses the damage.
        let before =
            |number: u128| ([&b"d"[..], &number.to_be_bytes(), b"x"].concat(), Some(value.to_vec().into()));
        batch.rows.extend((0..1024).map(before).chain([(key.to_vec(), Some(vec![1].into()))]));
        true
    });
    store.write(&batch);
    drop(store);
    let (key, config, id) = (data.join("key"), data.join("config.toml"), cluster.config(1).cluster);
    mooseng_env::secret::Secret::take(&mut { CLUSTER_KEY }).save(&key).unwrap();
    let own = "id = 1\nname = 'master-1'";
    let paths = format!("data = {data:?}\nkey_file = {key:?}\nmetrics_listen = '127.0.0.1:0'");
    fs::write(&config, format!("{own}\n{paths}\ncluster_id = '{id}'\nlisten = '{address}'\n[[peers]]\n{own}\naddress = '{address}'")).unwrap();
    let mut daemon = Command::new("timeout");
    daemon.args(["60", &std::env::var("CARGO_BIN_EXE_mooseng-master").unwrap(), "--config"]).arg(config);
    let daemon = daemon.stderr(Stdio::piped()).spawn().unwrap();
    cluster.until("the store is marked", || {
        let lookup = pb::LookupRequest { parent: 1, name: "d".into(), ..Default::default() };
        assert!(cluster.client().try_call(&lookup).is_err());
        data.join("store/damaged").exists()
    });
    let output = daemon.wait_with_output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && log.contains("restore a backup"), "{log}");
}

#[test]
fn missing_cell_in_config_prevents_start() {
    let mut cluster = TestCluster::with_cells(1, 2);
    drop(User::new(&cluster, 1));
    cluster.stop(1);
    cluster.cells = 1;
    let refused = format!("{:#}", cluster.try_start(1).unwrap_err());
    assert!(refused.contains("cell") && refused.contains("`cells`"), "{refused}");
}
