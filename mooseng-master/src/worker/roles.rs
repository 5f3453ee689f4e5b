//! Proposes the steps of promotions and failbacks to a cell's Raft log, and records their events.
//!
//! A *role* names the primary among a cell and its mirrors, together with a generation that rises with each promotion.
//! A cell adopts any greater role that it hears of.

use mooseng_meta::event::{Event, EventRecord};
use mooseng_meta::mirror::SourceCut;
use mooseng_meta::{ClusterCommand, InstallCommand, InstallStep, MetaState, Role, RoleCommand, RoleStage};
use mooseng_types::size;

use super::{Round, Worker};
use crate::multiregion::failover::promotion::{Step, View};

/// The role worker.
#[derive(Debug)]
pub(super) struct FollowRoles;

impl Worker for FollowRoles {
    fn name(&self) -> &'static str {
        "follow-roles"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let cell = round.group.cell();
        let state = round.group.state();
        let Some(map) = round.root.map(|root| root.group.state().cell_map()) else { return };
        let Some(junction) = map.junction_of(cell) else { return };
        // This is the greatest role that the cell map, or a report from any cell of the junction, shows.
        let Some(heard) = round.reports.greatest_role(map, junction) else { return };
        let others: Vec<_> =
            map.cells_of(junction.id).map(|cell| cell.id).filter(|other| *other != cell).collect();
        let own = state.role();
        if own.role == Role::NONE && others.is_empty() {
            return;
        }
        let sessions =
            if own.flush_attempt().is_some() { state.session_table().sessions() } else { Vec::new() };
        let reported = |cell| {
            Some((round.reports.fresh(cell, round.now)?.role.state, round.reports.age(cell, round.now)?))
        };
        let view = View {
            cell,
            own,
            heard,
            others: &others,
            sessions: &sessions,
            successor: own.successor.and_then(reported),
            is_caught_up: own
                .successor
                .is_some_and(|successor| round.reports.can_replace(successor, state, round.now)),
            has_old_round: own.stage != RoleStage::Steady
                && state.imports().sources().iter().any(|(_, source)| source.round.is_some()),
            is_preserved: state.cells().failback().is_some_and(|failback| failback.is_done()),
        };
        let step = round.ledger.promotion.next(round.now, &view);
        match step {
            Some(step) => {
                let path = String::from_utf8_lossy(&junction.path()).into_owned();
                if let Some(message) = describe(state, &step) {
                    tracing::info!(%cell, "{}", message.escape_debug());
                    let event = Some(Event::new("mirror", &path, &format!("{path}: {message}")));
                    round.propose(ClusterCommand::RecordEvents {
                        records: vec![EventRecord { event, subject: None }],
                    });
                }
                round.propose(step.command);
            }
            None if own.awaits_base(cell) => adopt_base(round),
            None => {}
        }
    }
}

/// After a handover, the successor has taken a snapshot as the *base* of its rounds to this cell. This records that the
/// cell already holds that state, so that the successor sends back only later changes.
fn adopt_base(round: &mut Round<'_>) {
    let cell = round.group.cell();
    let role = round.state().role().role;
    let Some(report) = round.reports.fresh(role.primary, round.now) else { return };
    if report.role.state.role != role || report.role.state.stage == RoleStage::TakingOver {
        return;
    }
    let time = round.state().cells().handed_over_at().unwrap_or_default();
    let base = report.role.bases.iter().find(|(subscriber, _)| *subscriber == cell);
    let cut = base.map(|&(_, snapshot)| SourceCut { epoch: report.epoch, snapshot, time });
    round.propose(InstallCommand { source: role.primary, step: InstallStep::SetInstalled { cut } });
    round.propose(RoleCommand::Settle(role));
}

/// Returns the text of a step's event, or `None` if the step gets no event.
fn describe(state: &MetaState, Step { command, problem }: &Step) -> Option<String> {
    let own = state.role();
    let cell = state.cell().raw();
    Some(match (command, problem) {
        (RoleCommand::Abort(_), Some(why)) => {
            format!("the promotion was aborted, and cell {cell} accepts writes again: {why}")
        }
        (RoleCommand::Freeze(_), Some(why)) => {
            format!("cell {cell} became read-only, and unsaved writes will fail; {why}")
        }
        (RoleCommand::HandOver(_), _) => format!("cell {cell} handed over to cell {}", own.successor?.raw()),
        (RoleCommand::Follow(role), _) if own.role != Role::NONE => {
            format!("cell {} is the primary of generation {}", role.primary.raw(), role.generation)
        }
        (RoleCommand::EndFailback, _) => match state.cells().failback()? {
            kept if kept.files == 0 => format!("failback: cell {cell} is a mirror, and had no changed files"),
            kept => format!(
                "failback: cell {cell} is a mirror, and kept {} changed files ({}) in its lost+found",
                kept.files,
                size::show(kept.bytes)
            ),
        },
        _ => return None,
    })
}
