//! Decides, from the cell map and the reports, which cells this master hosts and with which parameters.
//!
//! A *report* is a leader's description of its cell, including the members. A *replica* is this master's copy of a
//! cell.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::{Cell, CellPhase};
use mooseng_types::CellId;

use crate::group::{Assignment, CellReport, Group, Groups, Peer};

/// The reason why a replica stops.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Stop {
    pub(super) why: String,
    /// Whether the cell no longer exists.
    pub(super) is_final: bool,
}

fn own_number(groups: &Groups) -> u64 {
    groups.root().config().id.number()
}

fn is_initial_voter(groups: &Groups, cell: &Cell) -> bool {
    cell.phase == CellPhase::Creating && cell.voters.contains(&own_number(groups))
}

/// Whether this master needs a replica of a cell that it does not have. An empty replica is of no use to a group
/// without a leader, so only a leader's report counts once the cell is active.
pub(super) fn should_start(groups: &Groups, cell: &Cell, now: Duration) -> bool {
    is_initial_voter(groups, cell)
        || groups.reports().fresh(cell.id, now).is_some_and(|report| report.lists(own_number(groups)))
}

/// Returns why a replica must stop. A missing map entry or report is never a reason.
pub(super) fn should_stop(groups: &Groups, group: &Group, now: Duration) -> Option<Stop> {
    let map = groups.root().state().cell_map();
    if map.was_removed(group.cell()) {
        return Some(Stop { why: "the cell was removed".into(), is_final: true });
    }
    let report = groups.reports().fresh(group.cell(), now)?;
    let epoch = group.members().epoch;
    let is_listed = report.lists(own_number(groups));
    let why = if group.is_outside() {
        let is_expected =
            is_listed || map.cell(group.cell()).is_some_and(|cell| is_initial_voter(groups, cell));
        (!is_expected).then(|| "this master is not a member of the cell".into())
    } else if report.epoch > epoch {
        Some(format!("the cell was force-recovered without this master (epoch {})", report.epoch))
    } else {
        let is_later = report.epoch == epoch && report.applied_index > group.state().applied_index();
        (is_later && !is_listed).then(|| "this master was removed from the cell".into())
    };
    Some(Stop { why: why?, is_final: false })
}

/// Whether a replica that was closed at `since` may be moved aside, after which the master can join the cell again. An
/// empty replica must not take the place of a voter with the same member id.
pub(super) fn may_discard(groups: &Groups, cell: CellId, since: Duration, now: Duration) -> bool {
    // Only a report that has arrived after the replica was closed counts.
    let is_reported_since = groups.reports().age(cell, now).is_some_and(|age| since + age < now);
    let votes = |report: &CellReport| {
        report.masters.iter().any(|master| master.voter && master.number == own_number(groups))
    };
    groups.root().state().cell_map().was_removed(cell)
        || (is_reported_since && groups.reports().latest(cell).is_some_and(|report| !votes(report)))
}

/// Whether this master's copy of the root cell is current. A master that has just received a snapshot may see a cell as
/// being created that has long been active.
fn is_map_current(groups: &Groups, now: Duration) -> bool {
    let root = groups.root();
    groups.reports().fresh(CellId::ROOT, now).is_some_and(|report| {
        report.epoch == root.members().epoch && report.applied_index <= root.state().applied_index()
    })
}

/// Returns the parameters and the peers of a cell's group. `was_current` says whether the map has been current at any
/// time since this process started, and is updated.
pub(super) fn assignment(
    groups: &Groups,
    cell: CellId,
    was_current: &mut bool,
    now: Duration,
) -> (Assignment, Vec<Peer>) {
    *was_current = *was_current || is_map_current(groups, now);
    let root = groups.root();
    let row = root.state().cell_map().cell(cell);
    let is_creating = row.is_some_and(|row| row.phase == CellPhase::Creating);
    let report = groups.reports().latest(cell);
    let peers: Vec<Peer> = match report {
        Some(report) if !is_creating => {
            let masters = report.masters.iter();
            masters
                .map(|master| Peer {
                    id: master.number,
                    name: master.name.clone(),
                    address: master.address.clone(),
                })
                .collect()
        }
        _ => {
            let peer = |&id: &u64| match root.members().by_number(id) {
                Some(member) => Peer { id, name: member.name.clone(), address: member.address.clone() },
                None => Peer { id, ..Peer::default() },
            };
            row.iter().flat_map(|row| &row.voters).map(peer).collect()
        }
    };
    // The cell is local if all its voters are in one named region. The peers stand in for voters that this master
    // does not know yet.
    let mut voters: Vec<u64> =
        groups.get(cell).iter().flat_map(|group| group.members().voters()).map(|id| id.number()).collect();
    if is_creating || voters.is_empty() {
        voters.extend(peers.iter().map(|peer| peer.id));
    }
    let regions: BTreeSet<&str> =
        voters.iter().map(|number| root.state().regions().of_master(*number)).collect();
    let assignment = Assignment {
        // A group is bootstrapped only by an initial voter whose map is current and that has no report of it.
        may_bootstrap: *was_current
            && report.is_none()
            && row.is_some_and(|row| is_initial_voter(groups, row)),
        is_local: regions.len() == 1 && !regions.contains(""),
    };
    (assignment, peers)
}
