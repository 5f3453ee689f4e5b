//! Tests of the order in which a node tries a server's addresses.

use super::*;
use crate::paths::NameTable;
use crate::pb;

const FIRST: &str = "10.0.0.1:1";
const STORAGE: &str = "10.1.0.1:1";
const OTHER: &str = "192.0.2.1:7";
const NOW: Duration = Duration::from_secs(1000);

fn server(role: pb::Role, region: &str) -> ServerAddresses {
    ServerAddresses {
        role: role.into(),
        name: "one".into(),
        region: region.into(),
        first: FIRST.into(),
        storage: STORAGE.into(),
        others: vec![OTHER.into()],
        seen_at: String::new(),
    }
}

fn table_of(own: Option<ServerAddresses>) -> PathTable {
    let mut table = PathTable { own, ..PathTable::default() };
    table.learn(vec![server(pb::Role::Chunkserver, "")], NOW);
    table
}

fn order(table: &PathTable, first: &str) -> Vec<String> {
    let choices = table.choices(first, &mut NameTable::default(), NOW);
    choices.paths.iter().map(|path| path.socket.to_string()).collect()
}

#[test]
fn only_servers_of_one_role_and_region_prefer_the_storage_network() {
    assert_eq!(order(&table_of(Some(server(pb::Role::Chunkserver, ""))), FIRST), [STORAGE, FIRST, OTHER]);
    let without = ServerAddresses { storage: String::new(), ..server(pb::Role::Chunkserver, "") };
    for own in
        [None, Some(without), Some(server(pb::Role::Master, "")), Some(server(pb::Role::Chunkserver, "far"))]
    {
        assert_eq!(order(&table_of(own), FIRST), [FIRST, OTHER, STORAGE]);
    }
}

#[test]
fn every_path_gets_its_turn_without_a_prober() {
    let mut table = table_of(None);
    let mut dialled = Vec::new();
    for _ in 0..5 {
        let choices = table.choices(FIRST, &mut NameTable::default(), NOW);
        table.dialling(FIRST, Role::Chunkserver, &choices, NOW);
        table.avoid(FIRST, choices.paths[0].socket);
        dialled.push(choices.paths[0].address.clone());
    }
    assert_eq!(dialled, [FIRST, OTHER, STORAGE, FIRST, OTHER]);
}

#[test]
fn masters_address_stands_in_for_a_name_that_is_not_known_yet() {
    let mut table = PathTable::default();
    table.learn(
        vec![ServerAddresses { first: "one:1".into(), seen_at: FIRST.into(), ..Default::default() }],
        NOW,
    );
    assert_eq!(order(&table, "one:1"), [FIRST]);
    assert!(table.choices("two:1", &mut NameTable::default(), NOW).is_pending);
}

#[test]
fn loopback_is_never_probed() {
    let mut table = PathTable::default();
    for (first, is_probed) in [("127.0.0.1:1", false), ("[::1]:1", false), (FIRST, true)] {
        let choices = table.choices(first, &mut NameTable::default(), NOW);
        table.dialling(first, Role::Master, &choices, NOW);
        assert_eq!((table.next_probe().is_some(), table.uses_network), (is_probed, is_probed), "{first}");
    }
}

#[test]
fn further_address_must_lead_to_the_same_server() {
    let table = table_of(None);
    let paths = table.preferred(FIRST, &mut NameTable::default(), NOW).paths;
    let is_other = |position: usize, name| table.is_other_server(FIRST, &paths[position], name);
    assert_eq!([is_other(1, "one"), is_other(1, "two"), is_other(0, "replacement")], [false, true, false]);
}
