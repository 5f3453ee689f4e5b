//! Finds the network paths that fail although the servers at their ends are up.

use super::Finding;
use crate::pb;
use crate::role::Role;
use crate::schema::{AddressFault, ChunkHealthReply, PathFault, PathProblem, PathProblemKind, PathReport};

/// The servers that one finding names.
const NAMED_MAX: usize = 8;

pub(super) fn findings(totals: &ChunkHealthReply) -> Vec<Finding> {
    let kinds = [
        (PathProblemKind::Broken, "PATH_BROKEN", "cannot reach"),
        (
            PathProblemKind::StorageDown,
            "STORAGE_NETWORK_DOWN",
            "uses another network, because it cannot reach",
        ),
        (PathProblemKind::LargePackets, "PATH_DROPS_LARGE_PACKETS", "loses large packets on its path to"),
        (PathProblemKind::Name, "NAME_UNRESOLVED", "has trouble looking up"),
    ];
    let mut found = Vec::new();
    for report in &totals.paths {
        for (kind, id, verb) in kinds {
            let problems: Vec<_> = report.problems.iter().filter(|problem| problem.kind() == kind).collect();
            if !problems.is_empty() {
                found.push(Finding::warning(
                    id,
                    format!("{} {verb} {}", reporter(report), servers(&problems)),
                ));
            }
        }
    }
    if totals.further_path_reports > 0 {
        let message = format!("{} more nodes report problems with the network", totals.further_path_reports);
        found.push(Finding::warning("PATH_BROKEN", message));
    }
    found
}

fn role_name(role: pb::Role) -> &'static str {
    Role::from_wire(role).map_or("node", Role::name)
}

fn reporter(report: &PathReport) -> String {
    let role = role_name(report.role());
    if report.address.is_empty() {
        format!("{role} {}", report.name)
    } else {
        format!("{role} \"{}\" at {}", report.name, report.address)
    }
}

fn servers(problems: &[&PathProblem]) -> String {
    let mut named = Vec::new();
    for problem in problems.iter().take(NAMED_MAX) {
        let faults: Vec<String> = problem.faults.iter().map(address).collect();
        named.push(format!("{} {} at {}", role_name(problem.role()), problem.name, faults.join(" or ")));
    }
    if problems.len() > NAMED_MAX {
        named.push("and further servers".into());
    }
    named.join(", ")
}

fn address(fault: &AddressFault) -> String {
    match fault.fault() {
        // The sentence says that already.
        PathFault::NeedsSmallSegments => fault.address.clone(),
        cause => format!("{} ({})", fault.address, cause.cause()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_named_once_with_all_addresses_that_fail() {
        let problem = |name: &str, address: &str| PathProblem {
            role: pb::Role::Chunkserver.into(),
            name: name.into(),
            faults: vec![AddressFault { address: address.into(), fault: PathFault::NoAnswer.into() }],
            ..PathProblem::default()
        };
        let report = PathReport {
            role: pb::Role::Client.into(),
            name: "desk:/mnt".into(),
            address: "10.0.0.9".into(),
            problems: vec![problem("one", "10.0.0.1:9422"), problem("two", "10.0.0.2:9422")],
        };
        let found = findings(&ChunkHealthReply { paths: vec![report], ..ChunkHealthReply::default() });
        let expected = "client \"desk:/mnt\" at 10.0.0.9 cannot reach chunkserver one at 10.0.0.1:9422 (no answer), \
                        chunkserver two at 10.0.0.2:9422 (no answer)";
        assert_eq!(found, [Finding::warning("PATH_BROKEN", expected.into())]);
        assert!(!found[0].action.is_empty());
    }
}
