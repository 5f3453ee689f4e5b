//! A read-only view across cells, for status replies and reports.

use std::time::Duration;

use mooseng_meta::ServerMode;
use mooseng_types::{CellId, ServerId};

use super::cells::{CellState, Cells};
use super::cluster::Cluster;
use super::dependencies::Inheritance;
use super::timelines::Timelines;
use crate::group::{Dependencies, Group, Groups, Unready};
use crate::registry::versions::Survey;

/// The maximum number of clients that a report names in each of its lists.
const NAMED_MAX: usize = 3;

/// The state that administrative queries read.
#[derive(Clone, Copy)]
pub(crate) struct Overview<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) cells: &'a Cells,
    pub(super) timelines: &'a Timelines,
    pub(super) inheritance: &'a Inheritance,
}

impl Overview<'_> {
    /// Returns what the root cell must know about a cell that this master leads before it changes the cluster: the
    /// servers that are drained, the classes in use, and the format versions of the cell's clients. Returns `None` for
    /// the root cell.
    pub(super) fn dependencies(&self, group: &Group) -> Option<Dependencies> {
        if group.cell() == CellId::ROOT {
            return None;
        }
        let cell = self.cells.get(group.cell())?;
        let state = group.state();
        let draining = self.cluster.registry.iter().filter(|(_, known)| known.mode == ServerMode::Draining);
        let is_drained = |server: &ServerId| {
            !state.cells().admits(*server)
                && state.chunk_table().replicas_on(*server, None, 1).is_some_and(|held| held.is_empty())
        };
        let Survey { highest, mut missing, mut behind, .. } =
            self.cluster.versions.survey_sessions(group, &cell.sessions);
        missing.truncate(NAMED_MAX);
        behind.truncate(NAMED_MAX);
        Some(Dependencies {
            inherited: cell.ledger.inherited,
            drained: draining.map(|(server, _)| server).filter(is_drained).collect(),
            class_objects: state.goals().class_objects().into_iter().collect(),
            highest,
            missing,
            behind,
        })
    }

    /// Surveys the format versions that all nodes support, including the clients of every cell.
    pub(crate) fn survey_cluster(&self, groups: &Groups, now: Duration) -> Survey {
        let sessions = self.cells.get(CellId::ROOT).map(|cell| &cell.sessions);
        let mut survey = self.cluster.versions.survey(groups.root(), &self.cluster.registry, sessions, now);
        for &cell in groups.root().state().cell_map().cells.keys() {
            match groups.reports().fresh(cell, now).and_then(|report| report.dependencies.as_ref()) {
                Some(reported) => {
                    survey.highest = survey.highest.min(reported.highest);
                    survey.missing.extend_from_slice(&reported.missing);
                    survey.behind.extend_from_slice(&reported.behind);
                }
                None => survey.missing.push(format!("the leader of cell {}", cell.raw())),
            }
        }
        survey
    }
}

/// Returns the state of a group's cell, if this master may serve reads of it.
pub(crate) fn led<'a>(view: Overview<'a>, group: &Group, now: Duration) -> Result<&'a CellState, Unready> {
    group.must_serve_reads(now)?;
    view.cells.led(group.cell()).ok_or(Unready::NoMajority)
}
