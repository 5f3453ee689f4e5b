//! Tests of a node's set-up, in a temporary root directory.

use std::os::unix::fs::PermissionsExt as _;

use mooseng_types::address::Address;

use super::*;
use crate::machine::location::FurtherAddresses;

fn node(machine: &Machine) -> Node {
    let address = |text| Location::new(Address::parse(text, 0).unwrap(), FurtherAddresses::default()).ok();
    let disks = vec![machine.default_disk()];
    Node { master: address("127.0.0.1"), chunkserver: address("127.0.0.1"), disks, ..Node::default() }
}

fn membership() -> Membership {
    let peer = |id| pb::JoinPeer { id, name: format!("m\"{id}"), address: format!("10.0.0.{id}:9421") };
    let (cluster_id, masters) = ("ab".repeat(16), vec![peer(1), peer(2)]);
    Membership { cluster_id, masters, detours: Vec::new(), master_id: 2, copies: None, rtt_max_ms: 0 }
}

fn install(setup: &Setup, key: u8) -> anyhow::Result<()> {
    let node = node(&setup.machine);
    setup.check(&node)?;
    setup.begin()?;
    setup.write_keys(&[key + 1; 32], Some(&[key; 32]))?;
    setup.write_configs(&node, &membership())
}

#[test]
fn interrupted_setup_resumes_and_finished_one_is_kept() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::at(root.path());
    let open = || Setup::open(machine.clone(), "join");
    let first = open().unwrap();
    assert!(open().unwrap_err().to_string().contains("another command"));
    install(&first, 1).unwrap();
    let seed = fs::read(&first.pending).unwrap();
    drop(first);

    let second = open().unwrap();
    assert!(install(&second, 5).unwrap_err().to_string().contains("another cluster"));
    install(&second, 1).unwrap();
    assert_eq!(fs::read(&second.pending).unwrap(), seed);
    second.end().unwrap();
    drop(second);

    assert!(install(&open().unwrap(), 1).unwrap_err().to_string().contains("already set up"));
    assert_eq!(machine.masters().unwrap(), ["10.0.0.1:9421", "10.0.0.2:9421"]);
    assert_eq!(machine.configured(Role::Master).unwrap().unwrap().id, 2);
    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(Role::ALL.map(|role| mode(machine.key(role))), [0o600; 4]);
    assert_eq!(Role::ALL.map(|role| mode(machine.config(role))), [0o644; 4]);
    assert_eq!([mode(machine.data(Role::Master)), mode(machine.default_disk())], [0o700; 2]);
}

#[test]
fn directory_with_data_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let setup = Setup::open(Machine::at(root.path()), "join").unwrap();
    fs::create_dir_all(setup.machine.default_disk().join("lost+found")).unwrap();
    setup.check(&node(&setup.machine)).unwrap();
    fs::write(setup.machine.default_disk().join("thesis"), "").unwrap();
    assert!(install(&setup, 1).unwrap_err().to_string().contains("is not empty"));
    assert_eq!(fs::read_dir(setup.machine.config_dir()).unwrap().count(), 0);
}
