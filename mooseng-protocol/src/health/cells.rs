//! Finds the problems of cells from their leaders' reports. The root cell's come from its own replies.

use prost::Message as _;

use super::reports::{leading_report, reported_chunks};
use super::{Finding, Member, Mirror, Severity, data, repair};
use crate::{pb, schema};

/// Returns the path of a cell's root directory.
#[must_use]
pub fn cell_path<'a>(map: &'a pb::CellMap, cell: &pb::CellInfo) -> &'a [u8] {
    map.junctions
        .iter()
        .find(|junction| junction.id == cell.junction)
        .map_or(b"/", |junction| &junction.path[..])
}

/// Returns the voters of a cell that its leader does not reach.
pub fn missing_voters(cell: &pb::CellInfo) -> impl Iterator<Item = &pb::CellMaster> {
    let numbers = leading_report(cell).map_or(&[][..], |report| &report.unreachable);
    cell.masters.iter().filter(move |master| master.voter && numbers.contains(&master.number))
}

/// Adds one cell's chunk totals to a sum.
pub fn add_chunks(sum: &mut pb::ChunkHealthReply, cell: pb::ChunkHealthReply) {
    for count in cell.matrix {
        match sum.matrix.iter_mut().find(|known| (known.wanted, known.live) == (count.wanted, count.live)) {
            Some(known) => known.chunks += count.chunks,
            None => sum.matrix.push(count),
        }
    }
    sum.matrix.sort_by_key(|known| (known.wanted, known.live));
    for count in cell.conditions {
        match sum.conditions.iter_mut().find(|known| known.condition == count.condition) {
            Some(known) => known.chunks += count.chunks,
            None => sum.conditions.push(count),
        }
    }
    sum.unknown += cell.unknown;
    sum.todo += cell.todo;
    sum.marked += cell.marked;
    sum.lost_and_found += cell.lost_and_found;
    sum.losses.extend(cell.losses);
    sum.held.extend(cell.held);
    sum.quotas.extend(cell.quotas);
    sum.overdue_snapshots.extend(cell.overdue_snapshots);
    sum.omitted_files += cell.omitted_files;
    sum.is_counted &= cell.is_counted;
    sum.complete &= cell.complete;
    sum.provisional |= cell.provisional;
}

/// Adds the other active cells to the root cell's totals. A cell without a leader contributes its last known size, and
/// makes the chunk totals incomplete.
pub fn add_reports(
    map: &pb::CellMap,
    status: &mut pb::ClusterStatusReply,
    mut chunks: Option<&mut pb::ChunkHealthReply>,
) {
    for cell in map.cells.iter().filter(|cell| cell.cell != 0 && cell.phase() == pb::CellPhase::Active) {
        if let Some(report) = &cell.report {
            status.inodes += report.inodes;
            status.chunks += report.chunks;
            status.used_bytes = status.used_bytes.saturating_add(report.used_bytes);
        }
        if let Some(sum) = &mut chunks {
            add_chunks(sum, reported_chunks(cell).unwrap_or_default());
        }
    }
}

/// Returns the findings of every cell but the root cell, which is cell 0. Each message begins with its cell.
pub(super) fn cells(map: &pb::CellMap) -> Vec<Finding> {
    let named = |cell: &pb::CellInfo| {
        let id = cell.cell;
        let path = String::from_utf8_lossy(cell_path(map, cell)).into_owned();
        let mut found = problems(cell);
        found.extend(sole_voter(map, cell));
        if leading_report(cell).is_some() {
            found.extend(Mirror::of(map, cell).and_then(|mirror| mirror.finding()));
            if let Some(member) = Member::of(map, cell) {
                found.extend(member.findings());
            }
        }
        found.into_iter().map(move |problem| Finding {
            message: format!("cell {id} ({path}): {}", problem.message),
            command: problem.command.replace("--cell CELL", &format!("--cell {id}")),
            ..problem
        })
    };
    map.cells.iter().filter(|cell| cell.cell != 0).flat_map(named).collect()
}

/// Warns of a cell that a restore or a forced recovery has left with one voter, although another master could vote. A
/// cell that was created with one voter is still in its first epoch, and gets no warning.
fn sole_voter(map: &pb::CellMap, cell: &pb::CellInfo) -> Option<Finding> {
    if leading_report(cell)?.epoch <= 1 {
        return None;
    }
    let mut voters = cell.masters.iter().filter(|master| master.voter);
    let sole = voters.next()?;
    if voters.next().is_some() {
        return None;
    }
    let mut all_masters = map.cells.iter().filter(|cell| cell.cell == 0).flat_map(|root| &root.masters);
    let other = all_masters.find(|master| {
        master.number != sole.number && (cell.region.is_empty() || master.region == cell.region)
    })?;
    let message = format!("only {} votes since its recovery, although {} could", sole.name, other.name);
    Some(Finding::warning("CELL_ONE_VOTER", message))
}

fn problems(cell: &pb::CellInfo) -> Vec<Finding> {
    let pending = |what: &str| vec![Finding::warning("CELL_PENDING", format!("it is being {what}"))];
    match cell.phase() {
        pb::CellPhase::Creating => return pending("created"),
        pb::CellPhase::Removing => return pending("removed"),
        pb::CellPhase::Active => {}
    }
    let voters: Vec<&str> =
        cell.masters.iter().filter(|master| master.voter).map(|master| master.name.as_str()).collect();
    if leading_report(cell).is_none() {
        let since = match cell.report_age_ms {
            Some(age) => format!(" for {}s", age / 1000),
            None => String::new(),
        };
        let message = format!("no leader has reported{since}; its voters are {}", voters.join(", "));
        return vec![Finding::new("CELL_NO_LEADER", Severity::Error, message)];
    }
    // How many more voters may fail before the majority is lost.
    let spare = (voters.len() - missing_voters(cell).count()).saturating_sub(voters.len() / 2 + 1);
    let down = missing_voters(cell).map(|master| {
        let message = format!("{} is unreachable; the quorum tolerates {spare} more failures", master.name);
        Finding::new("CELL_VOTER_DOWN", Severity::error_if(spare == 0), message)
    });
    // A report without totals gives the default, which is not complete.
    let encoded = leading_report(cell).and_then(|report| report.chunk_health.clone());
    let totals =
        encoded.and_then(|encoded| schema::ChunkHealthReply::decode(encoded).ok()).unwrap_or_default();
    let stuck = repair::findings(&totals);
    let chunks = pb::ChunkHealthReply::from(totals);
    down.chain(data::chunks(&chunks)).chain(stuck).chain(data::clients(&chunks)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(change: impl FnOnce(&mut pb::CellInfo, &mut pb::ChunkHealthReply)) -> Vec<Finding> {
        let master =
            |number| pb::CellMaster { number, name: format!("m{number}"), voter: true, ..Default::default() };
        let mut cell = pb::CellInfo {
            cell: 4,
            junction: 4,
            masters: (1..=3).map(master).collect(),
            report_age_ms: Some(400),
            report: Some(pb::CellReport::default()),
            ..Default::default()
        };
        let mut chunks = pb::ChunkHealthReply { complete: true, ..Default::default() };
        change(&mut cell, &mut chunks);
        if let Some(report) = &mut cell.report {
            report.chunk_health = Some(chunks.encode_to_vec().into());
        }
        let junction = pb::Junction { id: 4, path: "/east".into(), ..Default::default() };
        cells(&pb::CellMap { cells: vec![cell], junctions: vec![junction], ..Default::default() })
    }

    #[test]
    fn missing_or_stale_report_is_an_error() {
        assert_eq!(found(|_, _| {}), []);
        for age in [None, Some(3001)] {
            let [finding] = &found(|cell, _| cell.report_age_ms = age)[..] else { panic!("{age:?}") };
            assert_eq!((finding.id.as_str(), finding.severity), ("CELL_NO_LEADER", Severity::Error));
            assert_eq!(finding.command, "mooseng cluster status --cell 4");
        }
    }

    #[test]
    fn silent_cell_leaves_the_sum_incomplete() {
        let matrix = vec![pb::ChunkCount { wanted: 2, live: 2, chunks: 3 }];
        let own = pb::ChunkHealthReply { matrix, complete: true, ..Default::default() };
        let report = pb::CellReport {
            inodes: 5,
            chunk_health: Some(own.encode_to_vec().into()),
            ..Default::default()
        };
        let sum = |age| {
            let cell = |cell| pb::CellInfo {
                cell,
                report_age_ms: Some(age),
                report: Some(report.clone()),
                ..Default::default()
            };
            let mut status = pb::ClusterStatusReply::default();
            let mut sum = own.clone();
            add_reports(
                &pb::CellMap { cells: vec![cell(0), cell(1)], ..Default::default() },
                &mut status,
                Some(&mut sum),
            );
            (status.inodes, sum.matrix[0].chunks, sum.complete)
        };
        assert_eq!([0, 9000].map(sum), [(5, 6, true), (5, 3, false)]);
    }

    #[test]
    fn reported_problems_name_the_cell() {
        let found = found(|cell, chunks| {
            cell.report.as_mut().unwrap().unreachable = vec![2];
            chunks.conditions =
                vec![pb::ConditionCount { condition: pb::ChunkCondition::Missing.into(), chunks: 7 }];
        });
        let ids: Vec<_> = found.iter().map(|finding| (finding.id.as_str(), finding.severity)).collect();
        assert_eq!(ids, [("CELL_VOTER_DOWN", Severity::Error), ("CHUNKS_MISSING", Severity::Error)]);
        assert!(found[1].message.starts_with("cell 4 (/east): 7 chunks"), "{found:?}");
    }
}
