//! Completes the creation and removal of cells, and keeps the voters in the map current.
//!
//! The root cell's leader follows the cells' reports. The leader of any other cell follows its copy of the map.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::cells::CELL_VOTERS_MAX;
use mooseng_meta::{Cell, CellCommand, CellPhase, RoleStage};
use mooseng_types::CellId;

use super::{Round, Worker};
use crate::group::CellReport;

/// How long a cell that is to be removed waits for files that were just deleted to be reaped.
const REAP_WAIT: Duration = Duration::from_secs(5);

/// The cell worker.
#[derive(Debug, Default)]
pub(super) struct ManageCells {
    /// The attempt at removal that this cell has yet to answer, and when it was first seen.
    unanswered: Option<(u64, Duration)>,
}

impl Worker for ManageCells {
    fn name(&self) -> &'static str {
        "manage-cells"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.group.cell() != CellId::ROOT {
            return self.answer_removal(round);
        }
        let map = round.group.state().cell_map();
        let is_ready = |id| round.reports.fresh(id, round.now).is_some_and(|report| report.ready);
        // The founding members of a shared directory become active together, so each waits until all are ready.
        let cells = map.cells.values().filter(|cell| {
            cell.phase != CellPhase::Creating || map.created_with(cell).into_iter().all(is_ready)
        });
        let steps: Vec<_> =
            cells.filter_map(|cell| next_step(cell, round.reports.fresh(cell.id, round.now)?)).collect();
        // A report that shows a later role than the map has reveals a promotion.
        let promotions = map.junctions.values().filter_map(|junction| {
            round.reports.greatest_role(map, junction).filter(|role| Some(*role) > junction.role())
        });
        for step in promotions.map(|role| CellCommand::SetPrimary { role }).chain(steps) {
            tracing::info!(?step, "updating the cell map");
            round.propose(step);
        }
    }
}

impl ManageCells {
    /// Answers an attempt to remove this cell by proposing `Seal`, which seals the cell only if it is empty. The root
    /// cell's leader reads the answer in the next report, and completes or cancels the removal.
    fn answer_removal(&mut self, round: &mut Round<'_>) {
        let cell = round.group.cell();
        let known = round.root.as_ref().and_then(|root| root.group.state().cell_map().cell(cell));
        let Some(CellPhase::Removing { attempt }) = known.map(|known| known.phase) else {
            return;
        };
        // The member worker answers for a member that has peers.
        let has_peers = |listed: &mooseng_meta::members::Members| {
            !listed.peers.is_empty() || round.state().role().stage != RoleStage::Steady
        };
        let is_alone =
            round.root.is_some_and(|root| root.group.state().cell_map().siblings(cell).next().is_none());
        let is_answered = attempt <= round.state().cells().cell_state().answered_attempt;
        if is_answered || round.state().members().is_some_and(|members| has_peers(members) || !is_alone) {
            return;
        }
        let since = match self.unanswered {
            Some((seen, since)) if seen == attempt => since,
            _ => round.now,
        };
        self.unanswered = Some((attempt, since));
        if round.state().namespace().orphans(1).is_empty() || round.now >= since + REAP_WAIT {
            round.propose(CellCommand::Seal { cell, attempt });
        }
    }
}

/// Returns the change of the map that a fresh report calls for.
fn next_step(known: &Cell, report: &CellReport) -> Option<CellCommand> {
    let cell = known.id;
    match known.phase {
        CellPhase::Creating => report.ready.then_some(CellCommand::Activate { cell }),
        CellPhase::Removing { .. } if report.is_sealed => {
            Some(CellCommand::Remove { cell, only_if_creating: false })
        }
        CellPhase::Removing { attempt } if report.answered_attempt >= attempt => {
            Some(CellCommand::CancelRemoval { cell, attempt })
        }
        CellPhase::Active | CellPhase::Removing { .. } => {
            let voters: BTreeSet<u64> =
                report.masters.iter().filter(|master| master.voter).map(|master| master.number).collect();
            let voters: Vec<u64> = voters.into_iter().take(CELL_VOTERS_MAX).collect();
            (!voters.is_empty() && voters != known.voters).then_some(CellCommand::SetVoters { cell, voters })
        }
    }
}
