//! Requests that add a mirror to a junction and change its settings, and the rules for removing a junction's cells.

use std::time::Duration;

use mooseng_meta::cells::CELLS_MAX;
use mooseng_meta::{Cell, CellCommand, CellMap, CellPhase, Junction, JunctionKind};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, FormatVersion};

use super::replication_settings::changed;
use super::{candidates, check_region, map, members, propose, shown, voters};
use crate::group::{Group, Groups, Now};
use crate::service::action::{Action, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{rejected, require_version};
use crate::service::last_copy;

/// Adds a mirror to a junction or, if `request.member` is set, a member to a shared directory.
pub(super) fn add(
    cluster: &Cluster,
    groups: &Groups,
    now: Now,
    request: &pb::AddMirrorRequest,
) -> Result<Action, CallError> {
    let root = groups.root();
    let state = groups.root().state();
    root.must_serve_reads(now.mono)?;
    require_version(state, FormatVersion::CELLS, "mirrors")?;
    let cells = state.cell_map();
    let junction = junction_for(cells, request)?;
    let path = shown(&junction.path());
    let region = request.region.clone();
    // A new member starts from the settings of an existing one, and a mirror from the defaults.
    let peer = if request.member { cells.cells_of(junction.id).next() } else { None };
    let settings = changed(
        peer.map(|cell| cell.settings).unwrap_or_default(),
        request.bandwidth_limit,
        request.interval_ms,
    )?;
    let mut notes = check_region(cluster, state, &region)?;
    if let Some(cell) = cells.cells_of(junction.id).find(|cell| cell.region == region) {
        // An addition that is still under way may be repeated. The junction's first cell has the junction's id, and was
        // not made by an addition.
        let has_same_voters = request.masters.is_empty() || voters::sorted(&request.masters) == cell.voters;
        if cell.phase == CellPhase::Creating
            && cell.id != junction.id
            && cell.settings == settings
            && has_same_voters
        {
            return respond(&pb::ChangeCellsReply { cells: vec![map::info(groups, now.mono, cell)], notes });
        }
        return rejected(format!(
            "{path} has cell {} in that region already, and each of its cells needs a region of its own",
            cell.id.raw()
        ));
    }
    if request.member {
        members::check_addition(cells, junction)?;
    } else if junction
        .primary
        .and_then(|cell| cells.cell(cell))
        .is_none_or(|primary| primary.phase != CellPhase::Active)
    {
        return rejected(format!("the cell at {path} is being created or removed: see `mooseng cell list`"));
    }
    if cells.cells.len() >= CELLS_MAX {
        return rejected(format!("the cluster has {CELLS_MAX} cells, which is the limit: remove one first"));
    }
    let after = groups.iter().map(Group::cell).max().unwrap_or(CellId::ROOT);
    let (Some(id), Ok(slot)) = (cells.next_id(after), u8::try_from(junction.next_slot)) else {
        return rejected(format!("{path} has used all its cell numbers, and none is used twice"));
    };
    let choice = voters::choose(&candidates(root, now.mono), &region, &request.masters).or_else(rejected)?;
    notes.extend(choice.notes);
    let junction = junction.id;
    let voters = choice.voters;
    let cell = Cell { id, junction, slot, region, voters, phase: CellPhase::Creating, settings };
    if request.dry_run {
        return respond(&pb::ChangeCellsReply { cells: vec![map::unreported(state, &cell)], notes });
    }
    let Cell { region, voters, .. } = cell;
    Ok(propose(CellCommand::AddMirror { junction, region, voters, settings, after }, Vec::new(), notes))
}

fn junction_for<'a>(cells: &'a CellMap, request: &pb::AddMirrorRequest) -> Result<&'a Junction, CallError> {
    let number = request.junction;
    match u16::try_from(number).ok().and_then(|id| cells.junctions.get(&CellId::from_raw(id))) {
        Some(junction) if (junction.kind == JunctionKind::Shared) == request.member => Ok(junction),
        Some(junction) if request.member => rejected(format!(
            "{} is not shared: add a read-only copy with `mooseng mirror add DIR --region REGION`",
            shown(&junction.path())
        )),
        Some(junction) => rejected(format!(
            "{} is shared, and has no mirrors: add a region with `mooseng cell add DIR --region REGION`",
            shown(&junction.path())
        )),
        None => rejected(format!("there is no junction {number}: see `mooseng cell list`")),
    }
}

pub(super) fn set(groups: &Groups, now: Now, request: &pb::SetMirrorRequest) -> Result<Action, CallError> {
    groups.root().must_serve_reads(now.mono)?;
    let cells = groups.root().state().cell_map();
    let Some(cell) = u16::try_from(request.cell).ok().and_then(|id| cells.cell(CellId::from_raw(id))) else {
        return rejected(format!("there is no cell {}: see `mooseng cell list`", request.cell));
    };
    let settings = changed(cell.settings, request.bandwidth_limit, request.interval_ms)?;
    let is_primary = cells.junction_of(cell.id).is_some_and(|junction| junction.primary == Some(cell.id));
    let notes = Vec::from_iter(
        is_primary.then(|| "this cell is the primary: the settings apply once it is a mirror".to_owned()),
    );
    let cells = vec![map::info(groups, now.mono, &Cell { settings, ..cell.clone() })];
    if request.dry_run {
        return respond(&pb::ChangeCellsReply { cells, notes });
    }
    Ok(propose(CellCommand::SetMirror { cell: cell.id, settings }, cells, notes))
}

/// Checks the removal of a cell whose junction has others. Returns `None` for any other cell.
pub(super) fn check_removal(
    groups: &Groups,
    now: Duration,
    cell: &Cell,
    force: bool,
) -> Option<Result<(), CallError>> {
    let cells = groups.root().state().cell_map();
    let junction = cells.junction_of(cell.id).filter(|junction| cells.cells_of(junction.id).count() > 1)?;
    // `role` names the latest known primary. The reports show a promotion before the map's `junction.primary` does.
    let role = groups.reports().greatest_role(cells, junction)?;
    let path = shown(&junction.path());
    let reported = |cell| groups.reports().fresh(cell, now).map(|report| report.role.state);
    let own_state = reported(cell.id);
    let objects = |cell| groups.reports().latest(cell).map(|report| report.inodes);
    let number = cell.id.raw();
    let region = &cell.region;
    let refusal = if role.primary == cell.id {
        format!(
            "cell {number} is the primary of {path}: remove its mirrors first with `mooseng mirror remove DIR --region REGION`, or promote one with `mooseng mirror promote DIR --region REGION`"
        )
    } else if junction.primary == Some(cell.id)
        || reported(role.primary).is_some_and(|report| report.successor == Some(cell.id))
    {
        format!("a promotion at {path} is under way: try again when `mooseng mirror status` shows its end")
    } else if force || cell.phase == CellPhase::Creating {
        return Some(Ok(()));
    } else if own_state.is_none() {
        format!(
            "the mirror in {region} does not answer, and may have been promoted: start it, or destroy it with --force"
        )
    } else if reported(role.primary).is_none() {
        format!(
            "the primary of {path} does not answer, so the mirror in {region} may be the only copy: start the primary, or destroy the mirror with --force"
        )
    } else if groups.reports().latest(cell.id).is_some_and(|report| report.role.has_own_files)
        || own_state.is_some_and(|state| state.role != role || state.stage != mooseng_meta::RoleStage::Steady)
    {
        format!(
            "the mirror in {region} may have files that the primary lacks: copy and delete those in its lost+found and its snapshots, or destroy them with --force"
        )
    } else if own_state.is_some_and(|state| state.was_primary()) && objects(cell.id) > objects(role.primary) {
        // The new primary may have had no space for the trash, so the former one may have the only copy of it.
        format!(
            "the former primary in {region} has more objects than its successor: try again after the next round, check `mooseng --cell {number} trash list`, or destroy them with --force"
        )
    } else {
        let risk = format!("the mirror in {region} may have the last copy of some data");
        return Some(last_copy::require_complete(
            groups.reports(),
            now,
            [role.primary],
            (&risk, "destroy the mirror"),
        ));
    };
    Some(rejected(refusal))
}
