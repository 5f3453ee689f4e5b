//! Groups the chunkservers into hosts, and locates them (docs/design/repair.md#hosts).
//!
//! Two servers are on one host if they report the same machine or announce the same host, directly or through others.
//! Evidence can only join servers, never separate them: a host that counted as two could get all copies of a chunk.

use std::collections::BTreeMap;

use mooseng_types::{ServerId, Site};

use super::{KnownServer, Registry};

/// What shows that two servers share a host.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Evidence<'a> {
    Machine(u64),
    Address(&'a str),
}

impl Registry {
    /// Records the machine on which a server runs; `None` for a server of an earlier release.
    pub(crate) fn set_machine(&mut self, id: ServerId, machine: Option<u64>) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        let before = std::mem::replace(&mut server.machine, machine);
        if before == machine {
            return;
        }
        // A machine has a new id after each boot. Its servers that have yet to reconnect get that id too, so that they
        // stay on one host with the first that has.
        if before.is_some() && machine.is_some() {
            for other in self.servers.values_mut() {
                if other.machine == before && other.conn.is_none() {
                    other.machine = machine;
                }
            }
        }
        self.locate_servers();
    }

    /// Gives each server the name of its host and, unless it states its own location, the host's site in the topology.
    /// A host is identified by the position of its first server, and is named after that server's address.
    pub(super) fn locate_servers(&mut self) {
        let servers: Vec<&KnownServer> = self.servers.values().collect();
        let firsts = first_of_each_host(&servers);
        // A host is in one rack, even if one of its servers has a name or an address in another network.
        let mut sites: BTreeMap<usize, &Site> = BTreeMap::new();
        for (server, first) in servers.iter().zip(&firsts) {
            if let Some(site) = server.ip.and_then(|address| self.topology.site(address)) {
                sites.entry(*first).or_insert(site);
            }
        }
        let names: Vec<String> = firsts.iter().map(|first| servers[*first].host().to_owned()).collect();

        for ((server, name), first) in self.servers.values_mut().zip(names).zip(firsts) {
            let mut place = server.stated_place.clone();
            if place.region.is_empty()
                && place.rack.is_empty()
                && let Some(site) = sites.get(&first)
            {
                place.region.clone_from(&site.region);
                place.rack.clone_from(&site.rack);
            }
            if server.place != place || server.host_name != name {
                self.placement_version += 1;
            }
            server.place = place;
            server.host_name = name;
        }
    }
}

/// Returns for each server the position of the first one on its host.
fn first_of_each_host(servers: &[&KnownServer]) -> Vec<usize> {
    // This is a union-find forest, in which each server links to an earlier one on its host, or to itself.
    let mut links: Vec<usize> = (0..servers.len()).collect();
    let mut seen = BTreeMap::new();
    for (position, server) in servers.iter().enumerate() {
        let address = Evidence::Address(server.host());
        for evidence in server.machine.map(Evidence::Machine).into_iter().chain([address]) {
            // The server joins the host of the first one with the same evidence, which may be itself.
            let other = *seen.entry(evidence).or_insert(position);
            let others_first = follow(&links, other);
            let own_first = follow(&links, position);
            links[own_first.max(others_first)] = own_first.min(others_first);
        }
    }
    (0..servers.len()).map(|position| follow(&links, position)).collect()
}

/// Follows links to earlier servers until one links to itself.
fn follow(links: &[usize], mut position: usize) -> usize {
    while links[position] != position {
        position = links[position];
    }
    position
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mooseng_meta::{ServerMode, ServerPlace, ServerRow};
    use mooseng_types::Topology;

    use super::*;
    use crate::conn::ConnId;

    fn rows(hosts: &[&str]) -> Vec<ServerRow> {
        let row = |(number, host): (u32, &&str)| ServerRow {
            server: ServerId::from_raw(number),
            uuid: [0; 16],
            name: String::new(),
            address: format!("{host}:{number}"),
            place: ServerPlace::default(),
            mode: ServerMode::Normal,
        };
        (1..).zip(hosts).map(row).collect()
    }

    fn report(registry: &mut Registry, server: u32, machine: u64) {
        registry.set_machine(ServerId::from_raw(server), Some(machine));
    }

    fn hosts(registry: &Registry) -> Vec<&str> {
        registry.iter().map(|(_, server)| server.location().host).collect()
    }

    #[test]
    fn machines_and_addresses_both_join_servers() {
        let mut registry = Registry::of(&rows(&["a", "b", "10.0.0.1", "10.0.0.1", "c"]));
        assert_eq!(hosts(&registry), ["a", "b", "10.0.0.1", "10.0.0.1", "c"]);
        let version = registry.placement_version();
        report(&mut registry, 1, 7);
        report(&mut registry, 2, 8);
        assert_eq!(registry.placement_version(), version, "no chunk needs another look");
        // Server 3 runs an earlier release.
        report(&mut registry, 4, 7);
        assert_eq!(hosts(&registry), ["a", "b", "a", "a", "c"]);
        assert!(registry.placement_version() > version);
    }

    #[test]
    fn host_stays_whole_across_a_boot_but_a_moved_server_leaves_it() {
        let mut registry = Registry::of(&rows(&["a", "b"]));
        report(&mut registry, 1, 7);
        report(&mut registry, 2, 7);
        report(&mut registry, 1, 8);
        assert_eq!(hosts(&registry), ["a", "a"]);

        registry.heartbeat(ServerId::from_raw(2), ConnId::Framed(1), Duration::ZERO, Vec::new());
        report(&mut registry, 1, 9);
        assert_eq!(hosts(&registry), ["a", "b"]);
    }

    #[test]
    fn topology_puts_a_host_into_one_rack() {
        let rows = rows(&["a", "10.1.0.1", "10.2.0.1"]);
        let mut registry = Registry::default();
        registry.set_topology(Topology::parse("10.1.0.0/16 r1\n10.2.0.0/16 r2").unwrap(), &rows);
        for server in 1..=3 {
            report(&mut registry, server, 7);
        }
        let racks: Vec<&str> = registry.iter().map(|(_, server)| server.location().rack).collect();
        assert_eq!(racks, ["r1"; 3]);
    }
}
