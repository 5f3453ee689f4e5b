//! Random faults of the network, against the real tables that choose addresses and report broken paths
//! (`docs/design/network.md`).
//!
//! Four chunkservers have a host name, a storage address and an address on a NAT. They and two clients, one behind the NAT,
//! each keep a connection to every server, and report to one master. `network` decides what passes, and `node` drives the
//! tables as the daemons do. Faults change at intervals, and the invariants must hold at the end of each.

mod network;
mod node;

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_protocol::paths::{AddressKind, ReportTable, Segments};
use mooseng_protocol::schema::{PathFault, PathProblemKind};

use self::network::{NODES, Network, SERVERS, first_address};
use self::node::Node;
use crate::entropy::Rng;

const STEP: Duration = Duration::from_millis(250);
/// The time within which traffic must have moved, and the reports must be right.
const INTERVAL: Duration = Duration::from_secs(45);
const INTERVALS: usize = 8;

/// Runs a seed. Returns the kinds of the problems that were reported, or the first broken invariant.
pub fn run(seed: u64) -> Result<BTreeSet<PathProblemKind>, String> {
    let mut rng = Rng::new(seed);
    let mut network = Network::default();
    let mut nodes: Vec<Node> = (0..NODES).map(Node::new).collect();
    let mut report_table = ReportTable::default();
    let mut now = Duration::ZERO;
    let mut reported = BTreeSet::new();
    for _ in 0..INTERVALS {
        let end = now + INTERVAL;
        while now < end {
            for node in nodes.iter_mut().filter(|node| network.is_up(node.number)) {
                node.step(&network, &mut report_table, now);
            }
            now += STEP;
        }
        let checked =
            check_connections(&nodes, &network).and_then(|()| check_reports(&report_table, &network, now));
        reported
            .extend(checked.map_err(|problem| format!("seed {seed}, {now:?}: {problem}, with {network:?}"))?);
        network.change(&mut rng);
    }
    Ok(reported)
}

/// Every node uses a path that works if there is one, and the storage network if that works.
fn check_connections(nodes: &[Node], network: &Network) -> Result<(), String> {
    for node in nodes.iter().filter(|node| network.is_up(node.number)) {
        for server in (0..SERVERS).filter(|server| *server != node.number) {
            let Some((best, _)) = network.best_path(node.number, server) else { continue };
            let open = node.connection(server);
            let works = open.is_some_and(|path| network.test(node.number, server, path) == PathFault::None);
            if !works || (best == AddressKind::Storage && open.is_some_and(|path| path.kind != best)) {
                return Err(format!("node {} reaches server {server} over {open:?}", node.number));
            }
        }
    }
    Ok(())
}

/// The master reports each broken path between two nodes that are up, each dead name server of a server, and nothing else.
fn check_reports(
    report_table: &ReportTable,
    network: &Network,
    now: Duration,
) -> Result<Vec<PathProblemKind>, String> {
    let mut found = BTreeSet::new();
    let mut without_names = BTreeSet::new();
    for report in report_table.reports(now) {
        for problem in report.problems {
            if problem.kind() == PathProblemKind::Name {
                without_names.insert(report.name.clone());
            } else {
                found.insert((report.name.clone(), problem.server.clone(), problem.kind()));
            }
        }
    }
    let mut expected = BTreeSet::new();
    for node in (0..NODES).filter(|node| network.is_up(*node)) {
        let name = Node::name(node);
        let is_reported = without_names.contains(&name);
        if is_reported == network.has_name_server(node) && (is_reported || node < SERVERS) {
            return Err(format!("the report on the name server of {name} is wrong"));
        }
        for server in (0..SERVERS).filter(|server| *server != node && network.is_up(*server)) {
            let kind = match network.best_path(node, server) {
                None => PathProblemKind::Broken,
                Some((kind, _)) if node < SERVERS && kind != AddressKind::Storage => {
                    PathProblemKind::StorageDown
                }
                Some((_, Segments::Small)) => PathProblemKind::LargePackets,
                Some((_, Segments::Full)) => continue,
            };
            expected.insert((name.clone(), first_address(server), kind));
        }
    }
    if found != expected {
        return Err(format!("the master reports {found:?} instead of {expected:?}"));
    }
    let mut kinds: Vec<PathProblemKind> = found.into_iter().map(|(_, _, kind)| kind).collect();
    if !without_names.is_empty() {
        kinds.push(PathProblemKind::Name);
    }
    Ok(kinds)
}
