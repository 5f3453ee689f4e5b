//! Decides whether any one daemon can stop without making data or metadata unavailable.

use crate::admin::{ChunkHealth, ClusterStatus, Master, Masters};

/// A reason not to restart a daemon now.
#[derive(Debug)]
pub(super) struct Hazard {
    /// Identifies it across checks, so that `--force` can accept it. It is empty for a hazard that always ends by
    /// itself, which cannot be accepted.
    pub(super) id: String,
    /// Whether it stays until an operator acts.
    pub(super) lasts: bool,
    pub(super) text: String,
}

/// What the decision needs to know about a master.
#[derive(Debug)]
struct MasterState {
    name: String,
    is_serving: bool,
    applied_index: u64,
    servers_up: u64,
}

/// The cluster at one moment.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    voters: u64,
    masters: Vec<MasterState>,
    servers_up: u64,
    servers_down: Vec<String>,
    pub(super) chunks: ChunkHealth,
    /// The chunks that depend on one host, if a restart stops several of a host's servers.
    pub(super) on_one_host: u64,
}

/// Whether a master runs as a member of the group.
pub(super) fn is_serving(master: &Master) -> bool {
    !["unreachable", "removed", "joining"].contains(&master.role.as_str())
}

impl Snapshot {
    pub(super) fn of(status: &ClusterStatus, chunks: ChunkHealth) -> Self {
        let master = |master: &Master| MasterState {
            name: master.name.clone(),
            is_serving: is_serving(master),
            applied_index: master.applied_index,
            servers_up: master.servers_up.unwrap_or(0),
        };
        let (up, down): (Vec<_>, Vec<_>) = status.servers.iter().partition(|server| server.state == "up");
        Self {
            voters: status.voters,
            masters: status.masters.iter().filter(|master| master.role != "removed").map(master).collect(),
            servers_up: up.len() as u64,
            servers_down: down.iter().map(|server| server.name.clone()).collect(),
            chunks,
            on_one_host: 0,
        }
    }
}

impl Hazard {
    /// A cell without a leader, whose other hazards are unknown.
    pub(super) fn no_leader(cell: &Masters) -> Self {
        Self {
            id: format!("{}: leader", cell.cell()),
            lasts: false,
            text: format!("{} has no leader", cell.cell_name()),
        }
    }
}

/// Returns the hazards of a cell other than the root cell. Chunkservers that are down are left out, because the root
/// cell's hazards include them.
pub(super) fn cell_hazards(cell: &Masters, snapshot: Snapshot, committed: u64) -> Vec<Hazard> {
    let named = |Hazard { id, lasts, text }| Hazard {
        id: if id.is_empty() { id } else { format!("{}: {id}", cell.cell()) },
        lasts,
        text: format!("{}: {text}", cell.cell_name()),
    };
    hazards(&Snapshot { servers_down: Vec::new(), ..snapshot }, committed).into_iter().map(named).collect()
}

/// Returns all hazards. A master lags until it has applied the entry `committed`.
pub(super) fn hazards(cluster: &Snapshot, committed: u64) -> Vec<Hazard> {
    let mut found = Vec::new();
    let mut add = |id: &str, lasts, text: String| found.push(Hazard { id: id.into(), lasts, text });
    if cluster.voters < 3 {
        add("quorum", true, "with fewer than 3 voting masters, all programs wait while one restarts".into());
    }
    for MasterState { name, is_serving, applied_index, servers_up } in &cluster.masters {
        if !is_serving {
            add(&format!("master {name}"), true, format!("master {name} is down"));
        } else if *applied_index < committed {
            add("", false, format!("master {name} is catching up"));
        } else if *servers_up < cluster.servers_up {
            add("", false, format!("master {name} is not in contact with all chunkservers"));
        }
    }
    for name in &cluster.servers_down {
        add(&format!("chunkserver {name}"), true, format!("chunkserver {name} is down"));
    }
    let chunks = &cluster.chunks;
    if !chunks.complete {
        add("", false, "the leader is still counting chunks".into());
    }
    let single: u64 = chunks.matrix.iter().filter(|count| count.wanted == 1).map(|count| count.chunks).sum();
    if single > 0 {
        add("single", true, format!("{single} chunks have a goal of one copy, for which their readers wait"));
    }
    if cluster.on_one_host > 0 {
        add(
            "one host",
            false,
            format!("{} chunks depend on one host, for which their readers wait", cluster.on_one_host),
        );
    }
    for condition in ["missing", "endangered", "undergoal", "in-doubt"] {
        let count = chunks.count(condition);
        if count > 0 {
            // Repair moves chunks from one condition to another, so they are accepted together.
            let id = if condition == "missing" { condition } else { "redundancy" };
            // None of these counts as lasting: after an election, even a missing chunk may only await the reports of
            // the chunkservers.
            add(id, false, format!("{count} chunks are {condition}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{ChunkCount, ConditionCount};

    fn texts(change: impl FnOnce(&mut Snapshot)) -> Vec<String> {
        let master =
            |name: &str| MasterState { name: name.into(), is_serving: true, applied_index: 9, servers_up: 2 };
        let chunks = ChunkHealth { complete: true, ..ChunkHealth::default() };
        let masters = ["a", "b", "c"].map(master).into();
        let mut cluster = Snapshot { voters: 3, masters, servers_up: 2, chunks, ..Snapshot::default() };
        change(&mut cluster);
        hazards(&cluster, 9).into_iter().map(|hazard| hazard.text).collect()
    }

    #[test]
    fn small_cell_is_a_hazard_of_its_own() {
        let chunks = ChunkHealth { complete: true, ..ChunkHealth::default() };
        let cell = crate::admin::test_cells(&["/east"]).owner(1 << 48);
        let [found] = &cell_hazards(&cell, Snapshot { voters: 1, chunks, ..Snapshot::default() }, 0)[..]
        else {
            panic!()
        };
        assert!(found.lasts && found.id != "quorum", "accepting the root cell's does not accept it");
        assert!(found.text.starts_with("cell 1 (/east): with fewer than 3"), "{found:?}");
    }

    #[test]
    fn each_hazard_is_found_alone() {
        assert!(texts(|_| {}).is_empty());
        assert!(texts(|cluster| cluster.voters = 2)[0].contains("fewer than 3"));
        assert_eq!(texts(|cluster| cluster.masters[1].is_serving = false), ["master b is down"]);
        assert_eq!(texts(|cluster| cluster.masters[1].applied_index = 8), ["master b is catching up"]);
        assert!(texts(|cluster| cluster.masters[2].servers_up = 1)[0].contains("c is not in contact"));
        assert_eq!(texts(|cluster| cluster.servers_down.push("s".into())), ["chunkserver s is down"]);
        assert_eq!(texts(|cluster| cluster.chunks.complete = false), ["the leader is still counting chunks"]);
        assert!(texts(|cluster| cluster.on_one_host = 3)[0].starts_with("3 chunks depend on one host"));
        let single = ChunkCount { wanted: 1, live: 1, chunks: 4 };
        assert!(
            texts(|cluster| cluster.chunks.matrix.push(single))[0].starts_with("4 chunks have a goal of one")
        );
        for condition in ["missing", "endangered", "undergoal", "in-doubt"] {
            let found =
                texts(|cluster| cluster.chunks.conditions.push(ConditionCount { condition, chunks: 2 }));
            assert_eq!(found, [format!("2 chunks are {condition}")]);
        }
        let surplus = ConditionCount { condition: "overgoal", chunks: 2 };
        assert!(texts(|cluster| cluster.chunks.conditions.push(surplus)).is_empty());
    }
}
