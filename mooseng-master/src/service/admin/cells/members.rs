//! The checks for creating a shared directory, and for adding and removing its members.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::cells::CELLS_MAX;
use mooseng_meta::members::{MEMBERS_MAX, MemberSite};
use mooseng_meta::shared::ACL_BYTES_MAX;
use mooseng_meta::{Cell, CellCommand, CellMap, CellPhase, Junction, MirrorSettings};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use super::{Path, candidates, check_region, map, propose, replication_settings, shown, voters};
use crate::group::{Group, Groups};
use crate::service::action::{Action, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::rejected;
use crate::service::last_copy;

/// Creates a shared directory at a free path.
pub(super) fn create(
    cluster: &Cluster,
    groups: &Groups,
    now: Duration,
    path: Path,
    request: &pb::CreateCellRequest,
) -> Result<Action, CallError> {
    let root = groups.root();
    let state = groups.root().state();
    let count = request.regions.len();
    if !(2..=MEMBERS_MAX).contains(&count) || request.regions.iter().any(String::is_empty) {
        return rejected(format!(
            "a shared directory needs 2 to {MEMBERS_MAX} regions: name them with --regions"
        ));
    }
    if BTreeSet::from_iter(&request.regions).len() < count {
        return rejected("a region is named twice".into());
    }
    if !request.masters.is_empty() {
        return rejected("the leader chooses the voters of a shared directory: omit --masters".into());
    }
    let existing = path.last().and_then(|(parent, name)| state.namespace().attributes_at(*parent, name).ok());
    // An existing directory brings both of its ACLs along. A new one only inherits its parent's default ACL.
    let acl_source = existing.map(|attr| attr.inode).or(path.last().map(|(parent, _)| *parent));
    let acls = acl_source.and_then(|inode| state.cells().root_directory_from(inode));
    let has_long_acl = acls.is_some_and(|directory| {
        directory.default_acl.len() > ACL_BYTES_MAX
            || (existing.is_some() && directory.access_acl.len() > ACL_BYTES_MAX)
    });
    if has_long_acl {
        return rejected(format!(
            "an ACL in a shared directory has at most {ACL_BYTES_MAX} bytes: shorten the directory's ACL first"
        ));
    }
    let settings = replication_settings::changed(
        MirrorSettings::default(),
        request.bandwidth_limit,
        request.interval_ms,
    )?;
    if state.cell_map().cells.len() + count > CELLS_MAX {
        return rejected(format!("the cluster would have more than {CELLS_MAX} cells: remove some first"));
    }
    let after = groups.iter().map(Group::cell).max().unwrap_or(CellId::ROOT);
    // The members get consecutive ids, and the last of them must still fit in 16 bits.
    let Some(first) =
        state.cell_map().next_id(after).filter(|id| usize::from(u16::MAX - id.raw()) >= count - 1)
    else {
        return rejected("all cell numbers have been used, and none is used twice".into());
    };
    let mut sites = Vec::new();
    let mut notes = Vec::new();
    for region in &request.regions {
        notes.extend(check_region(cluster, state, region)?);
        let choice = voters::choose(&candidates(root, now), region, &[]).or_else(rejected)?;
        notes.extend(choice.notes);
        sites.push(MemberSite { region: region.clone(), voters: choice.voters });
    }
    if !request.dry_run {
        return Ok(propose(CellCommand::CreateShared { path, sites, settings, after }, Vec::new(), notes));
    }
    let cells = sites.into_iter().zip(0..).map(|(MemberSite { region, voters }, slot)| {
        let id = CellId::from_raw(first.raw() + u16::from(slot));
        map::unreported(
            state,
            &Cell { id, junction: first, slot, region, voters, phase: CellPhase::Creating, settings },
        )
    });
    respond(&pb::ChangeCellsReply { cells: cells.collect(), notes })
}

/// Answers a request for a junction that exists. A creation that is still under way may be repeated.
pub(super) fn repeated(
    groups: &Groups,
    now: Duration,
    junction: &Junction,
    request: &pb::CreateCellRequest,
) -> Result<Action, CallError> {
    let cells = groups.root().state().cell_map();
    // A junction is linked once one of its cells has become active, which ends its creation.
    let is_retry = !cells.is_linked(junction.id)
        && request.shared
        && cells.cells_of(junction.id).map(|cell| &cell.region).eq(&request.regions);
    if !is_retry {
        return rejected(format!(
            "{} is a shared directory already: add regions with `mooseng cell add DIR --region REGION`",
            shown(&junction.path())
        ));
    }
    let cells = cells.cells_of(junction.id).map(|cell| map::info(groups, now, cell)).collect();
    respond(&pb::ChangeCellsReply { cells, notes: Vec::new() })
}

/// Refuses a new member while the directory cannot take one.
pub(super) fn check_addition(cells: &CellMap, junction: &Junction) -> Result<(), CallError> {
    let path = shown(&junction.path());
    if cells.cells_of(junction.id).count() >= MEMBERS_MAX {
        return rejected(format!("{path} has {MEMBERS_MAX} regions, which is the limit"));
    }
    if !cells.is_linked(junction.id) || cells.cells_of(junction.id).any(is_leaving) {
        return rejected(format!(
            "{path} is being created, or a member is being removed: see `mooseng cell list`"
        ));
    }
    Ok(())
}

fn is_leaving(cell: &Cell) -> bool {
    matches!(cell.phase, CellPhase::Removing { .. })
}

/// Starts the removal of an active member that is not the last. Without `force`, the member itself may still refuse.
pub(super) fn remove(
    groups: &Groups,
    now: Duration,
    cell: &Cell,
    request: &pb::RemoveCellRequest,
) -> Result<Action, CallError> {
    let cells = groups.root().state().cell_map();
    let reports = groups.reports();
    let region = &cell.region;
    let others = || cells.siblings(cell.id).filter(|other| other.phase != CellPhase::Creating);
    let may_be_complete =
        |other: &Cell| reports.latest(other.id).is_none_or(|report| report.role.state.is_complete);
    let answers = |other: &Cell| reports.fresh(other.id, now).is_some();
    // An empty text means that nothing here speaks against the removal.
    let refusal = if !others().any(may_be_complete) {
        format!(
            "no region but {region} has the whole directory yet: wait for the new members, or remove them first"
        )
    } else if request.force {
        String::new()
    } else if !answers(cell) {
        format!(
            "the member in {region} does not answer, and may have changes that no other member has: start it, or discard them with --force"
        )
    } else if !others().any(answers) {
        format!(
            "no other member answers, so only {region} may have its latest changes: start one, or discard them with --force"
        )
    } else if others().any(is_leaving) {
        "another member is being removed: see `mooseng cell list`".to_owned()
    } else {
        String::new()
    };
    if !refusal.is_empty() {
        return rejected(refusal);
    }
    // A member whose only inode is its root directory has no data to lose.
    if !request.force && reports.latest(cell.id).is_none_or(|own| own.inodes > 1) {
        let keepers = others().filter(|other| answers(other) && may_be_complete(other)).map(|other| other.id);
        let risk = format!("the member in {region} may have the last copy of some data");
        last_copy::require_complete(reports, now, keepers, (&risk, "destroy the member"))?;
    }
    let cells = vec![map::info(groups, now, cell)];
    if request.dry_run {
        return respond(&pb::ChangeCellsReply { cells, notes: Vec::new() });
    }
    let cell = cell.id;
    let command = if request.force {
        CellCommand::Remove { cell, only_if_creating: false }
    } else {
        CellCommand::BeginRemoval { cell }
    };
    Ok(propose(command, cells, Vec::new()))
}
