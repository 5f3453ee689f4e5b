//! Builds the role in a cell's report, and converts it to and from the schema.

use mooseng_meta::{MetaState, Role, RoleStage, RoleState};
use mooseng_protocol::pb;
use mooseng_types::CellId;

use crate::group::RoleReport;
use crate::wire::read_cell;

pub(super) fn build(state: &MetaState) -> RoleReport {
    let own = state.role();
    let bases = if own.is_planned { state.cells().subscriber_bases() } else { Vec::new() };
    RoleReport {
        state: own,
        is_member: state.members().is_some(),
        // No other cell has what a failback left in a former primary, or the tree snapshots of a cell that is not the
        // primary.
        has_own_files: (own.was_primary() && state.cells().has_local_files())
            || (own.role.primary != state.cell() && !state.trees().tree_snapshots().is_empty()),
        bases,
    }
}

/// Returns `None` for a cell that is not shared and never had a mirror.
pub(super) fn to_wire(cell: CellId, report: &RoleReport) -> Option<pb::CellRole> {
    let state = report.state;
    let stage = match state.stage {
        RoleStage::Steady => pb::RoleStage::Steady,
        RoleStage::Flushing => pb::RoleStage::Flushing,
        RoleStage::Frozen => pb::RoleStage::Frozen,
        RoleStage::TakingOver => pb::RoleStage::TakingOver,
        RoleStage::Yielding => pb::RoleStage::Yielding,
        RoleStage::Preserving => pb::RoleStage::Preserving,
    };
    (state.role != Role::NONE || report.is_member).then(|| pb::CellRole {
        generation: state.role.generation,
        primary: state.role.primary.raw().into(),
        read_only: state.is_read_only(cell),
        flush_attempt: state.flush_attempt().unwrap_or(0),
        has_data: state.is_complete,
        stage: stage.into(),
        successor: state.successor.map_or(0, |cell| cell.raw().into()),
        attempt: state.attempt,
        planned: state.is_planned,
        has_own_files: report.has_own_files,
        bases: report
            .bases
            .iter()
            .map(|&(cell, snapshot)| pb::SubscriberBase { cell: cell.raw().into(), snapshot })
            .collect(),
    })
}

/// Returns `None` if the role is invalid.
pub(super) fn from_wire(role: Option<pb::CellRole>) -> Option<RoleReport> {
    let Some(reported) = role else { return Some(RoleReport::default()) };
    let state = RoleState {
        role: Role { generation: reported.generation, primary: read_cell(reported.primary).ok()? },
        stage: match pb::RoleStage::try_from(reported.stage).ok()? {
            pb::RoleStage::Steady => RoleStage::Steady,
            pb::RoleStage::Flushing => RoleStage::Flushing,
            pb::RoleStage::Frozen => RoleStage::Frozen,
            pb::RoleStage::TakingOver => RoleStage::TakingOver,
            pb::RoleStage::Yielding => RoleStage::Yielding,
            pb::RoleStage::Preserving => RoleStage::Preserving,
        },
        // The wire has 0, the number of the root cell, for no successor.
        successor: Some(read_cell(reported.successor).ok()?).filter(|cell| *cell != CellId::ROOT),
        attempt: reported.attempt,
        is_complete: reported.has_data,
        is_planned: reported.planned,
    };
    let bases = reported.bases.iter().map(|base| Some((read_cell(base.cell).ok()?, base.snapshot)));
    Some(RoleReport {
        state,
        // `to_wire` sends `Role::NONE` only for a member of a shared directory.
        is_member: state.role == Role::NONE,
        has_own_files: reported.has_own_files,
        bases: bases.collect::<Option<_>>()?,
    })
}
