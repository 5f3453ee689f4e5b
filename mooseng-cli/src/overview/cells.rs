//! The table of cells in `status`, `top` and the web view; pure.

use mooseng_protocol::{health, pb};
use serde::Serialize;

use super::{Replication, Safety};
use crate::admin::ChunkHealth;
use crate::output;

/// A cell, as its leader last reported it.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Cell {
    pub(crate) cell: u32,
    /// Escaped for JSON.
    pub(crate) path: String,
    pub(crate) region: String,
    /// `up`, `degraded` (a voter or a copy is missing), `no-leader`, `creating` or `removing`.
    pub(crate) state: &'static str,
    pub(crate) leader: Option<String>,
    pub(crate) voters: usize,
    /// `None` without a leader.
    pub(crate) voters_reachable: Option<usize>,
    /// These are `None` if the cell has not reported to the master that was asked.
    pub(crate) inodes: Option<u64>,
    pub(crate) chunks: Option<u64>,
    pub(crate) file_bytes: Option<u64>,
    /// `None` for a cell without mirrors.
    pub(crate) replication: Option<Replication>,
}

impl Cell {
    fn new(map: &pb::CellMap, info: &pb::CellInfo) -> Self {
        let leading = health::leading_report(info);
        let last = info.report.as_ref();
        let voters = info.masters.iter().filter(|master| master.voter).count();
        let missing = health::missing_voters(info).count();
        let chunks = ChunkHealth::from(health::reported_chunks(info).unwrap_or_default());
        let lacks_copies = ["missing", "endangered", "undergoal"].iter().any(|name| chunks.count(name) > 0);
        let name = |report: &pb::CellReport| {
            let leader = info.masters.iter().find(|master| master.address == report.leader_address);
            match leader {
                Some(master) => master.name.clone(),
                None => report.leader_address.clone(),
            }
        };
        Self {
            cell: info.cell,
            path: output::raw_name(health::cell_path(map, info)),
            region: info.region.clone(),
            state: match info.phase() {
                pb::CellPhase::Creating => "creating",
                pb::CellPhase::Removing => "removing",
                pb::CellPhase::Active if leading.is_none() => "no-leader",
                pb::CellPhase::Active if missing > 0 || lacks_copies => "degraded",
                pb::CellPhase::Active => "up",
            },
            leader: leading.map(name),
            voters,
            voters_reachable: leading.map(|_| voters - missing),
            inodes: last.map(|report| report.inodes),
            chunks: last.map(|report| report.chunks),
            file_bytes: last.map(|report| report.used_bytes),
            replication: Replication::of(map, info),
        }
    }

    /// Formats the reachable and all voters.
    pub(crate) fn votes(&self) -> String {
        format!(
            "{}/{}",
            self.voters_reachable.map_or_else(|| "?".into(), |count| count.to_string()),
            self.voters
        )
    }
}

/// Returns the cells, those in trouble first; none if there is only the root cell.
pub(super) fn table(map: &pb::CellMap) -> Vec<Cell> {
    if map.cells.len() <= 1 {
        return Vec::new();
    }
    let mut cells: Vec<Cell> = map.cells.iter().map(|cell| Cell::new(map, cell)).collect();
    let is_healthy = |cell: &Cell| cell.replication.as_ref().is_none_or(Replication::is_healthy);
    // `false` sorts first: cells without a leader, then others that are not up, then those with unhealthy replication.
    cells.sort_by_key(|cell| (cell.state != "no-leader", cell.state == "up", is_healthy(cell)));
    cells
}

/// Revises the verdict on the root cell's masters and on all chunks by the state of the other cells.
pub(super) fn assess_safety(cells: &[Cell], has_leader: bool, verdict: (Safety, String)) -> (Safety, String) {
    // Cell 0 is the root cell.
    let others = || cells.iter().filter(|cell| cell.cell != 0);
    let silent: Vec<&Cell> = others().filter(|cell| cell.state == "no-leader").collect();
    let lacking_voter =
        others().find(|cell| cell.voters_reachable.is_some_and(|reachable| reachable < cell.voters));
    let is_safe = matches!(verdict, (Safety::Safe, _));
    match (&silent[..], lacking_voter) {
        _ if cells.is_empty() => verdict,
        _ if !has_leader => {
            let led = others().filter(|cell| cell.leader.is_some()).count();
            let all = others().count();
            (Safety::Unavailable, format!("the root cell has no leader; {led} of {all} other cells have one"))
        }
        ([only], _) => (Safety::Unavailable, format!("no leader has reported for the cell at {}", only.path)),
        ([_, ..], _) => (Safety::Unavailable, format!("no leader has reported for {} cells", silent.len())),
        ([], Some(cell)) if is_safe => {
            (Safety::Degraded, format!("a voter of the cell at {} is down", cell.path))
        }
        ([], _) => verdict,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::test_cells;

    #[test]
    fn data_is_not_safe_while_a_cell_is_in_trouble() {
        let safety = |map: &pb::CellMap| assess_safety(&table(map), true, (Safety::Safe, String::new())).0;
        assert!(table(&test_cells(&[]).map).is_empty());
        let mut map = test_cells(&["/east"]).map.clone();
        assert_eq!(safety(&map), Safety::Unavailable);
        map.cells[1].masters = vec![pb::CellMaster { number: 2, voter: true, ..Default::default() }];
        map.cells[1].report = Some(pb::CellReport::default());
        map.cells[1].report_age_ms = Some(0);
        assert_eq!(safety(&map), Safety::Safe);
        map.cells[1].report = Some(pb::CellReport { unreachable: vec![2], ..Default::default() });
        assert_eq!(safety(&map), Safety::Degraded);
    }
}
