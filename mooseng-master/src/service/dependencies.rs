//! Reports what a cell depends on, and answers the root cell's questions about all cells from those reports. A cell
//! without a fresh report is unknown, which is never taken to mean that it needs nothing.

use std::time::Duration;

use mooseng_meta::{Cell, RootPosition, ServerMode};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ClassId, FormatVersion, ServerId};

use super::Service;
use crate::group::{Dependencies, Group, Groups};
use crate::registry::versions::Survey;

/// The maximum number of clients that a report names in each of its lists.
const NAMED_MAX: usize = 3;
/// The time within which a cell normally inherits a change and reports that.
const INHERIT_WITHIN: Duration = Duration::from_secs(5);

/// A cell whose dependencies are not known.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unknown {
    /// It has sent no recent report.
    Silent(CellId),
    /// It has not inherited the latest change yet.
    Behind(CellId),
    /// It should have inherited the latest change by now.
    Stuck(CellId),
}

impl Unknown {
    /// Returns the error for a request that needs to know `what`.
    pub(crate) fn error(self, what: &str) -> CallError {
        match self {
            Self::Silent(cell) => CallError::Rejected {
                message: format!(
                    "cannot tell {what}: cell {} does not report. Bring its masters back, or remove the cell: mooseng cell list",
                    cell.raw()
                ),
            },
            Self::Stuck(cell) => CallError::Rejected {
                message: format!(
                    "cannot tell {what}: the leader of cell {} lags behind cell 0. Check its link: mooseng cluster status",
                    cell.raw()
                ),
            },
            Self::Behind(cell) => CallError::Unavailable {
                message: format!(
                    "cannot tell {what}: cell {} has not applied the latest change yet",
                    cell.raw()
                ),
            },
        }
    }
}

impl Service {
    /// Returns the dependencies of a cell that this master leads; `None` for the root cell.
    pub(super) fn dependencies(&self, group: &Group) -> Option<Dependencies> {
        let cell = self.cells.get(&group.cell()).filter(|_| group.cell() != CellId::ROOT)?;
        let state = group.state();
        let draining = self.registry.iter().filter(|(_, known)| known.mode == ServerMode::Draining);
        let is_drained = |server: &ServerId| {
            !state.admits(*server) && state.replicas_on(*server, None, 1).is_some_and(|held| held.is_empty())
        };
        let Survey { highest, mut missing, mut behind, .. } =
            self.versions.survey_sessions(group, &cell.sessions);
        missing.truncate(NAMED_MAX);
        behind.truncate(NAMED_MAX);
        Some(Dependencies {
            inherited: cell.ledger.inherited,
            drained: draining.map(|(server, _)| server).filter(is_drained).collect(),
            class_objects: state.class_objects().into_iter().collect(),
            highest,
            missing,
            behind,
        })
    }

    /// Iterates over the other cells with their dependencies, if these reflect every change to the inherited rows.
    pub(crate) fn dependents<'a>(
        &self,
        groups: &'a Groups,
        now: Duration,
    ) -> impl Iterator<Item = Result<(&'a Cell, &'a Dependencies), Unknown>> + use<'a> {
        let needed = RootPosition { epoch: groups.root().members().epoch, index: self.root_unchanged_since };
        let outdated =
            if now < self.root_changed_at + INHERIT_WITHIN { Unknown::Behind } else { Unknown::Stuck };
        groups.root().state().cell_map().cells.values().map(move |cell| {
            let report = groups.reports().fresh(cell.id, now).ok_or(Unknown::Silent(cell.id))?;
            let current = report.dependencies.as_ref().filter(|it| it.inherited >= needed);
            Ok((cell, current.ok_or(outdated(cell.id))?))
        })
    }

    /// Returns the number of objects that have a class in the other cells.
    pub(crate) fn objects_in_cells(
        &self,
        groups: &Groups,
        class: ClassId,
        now: Duration,
    ) -> Result<u64, Unknown> {
        self.dependents(groups, now).try_fold(0u64, |sum, dependent| {
            Ok(sum.saturating_add(dependent?.1.class_objects.get(&class).copied().unwrap_or(0)))
        })
    }

    /// Surveys the format versions that all nodes support, including the clients of every cell.
    pub(crate) fn survey_cluster(&self, groups: &Groups, now: Duration) -> Survey {
        let mut survey = self.survey(groups.root(), now);
        for &cell in groups.root().state().cell_map().cells.keys() {
            match groups.reports().fresh(cell, now).and_then(|report| report.dependencies.as_ref()) {
                Some(cell) => {
                    survey.highest = survey.highest.min(cell.highest);
                    survey.missing.extend_from_slice(&cell.missing);
                    survey.behind.extend_from_slice(&cell.behind);
                }
                None => survey.missing.push(format!("the leader of cell {}", cell.raw())),
            }
        }
        survey
    }
}

/// Converts dependencies to their wire form.
pub(super) fn to_wire(it: &Dependencies) -> pb::CellDependencies {
    let class = |(class, objects): (&ClassId, &u64)| pb::ClassObjects {
        class: class.raw().into(),
        objects: *objects,
    };
    pb::CellDependencies {
        inherited_epoch: it.inherited.epoch,
        inherited_index: it.inherited.index,
        drained_servers: it.drained.iter().map(|server| server.raw()).collect(),
        classes: it.class_objects.iter().map(class).collect(),
        level_highest: it.highest.raw().into(),
        missing_clients: it.missing.clone(),
        older_clients: it.behind.clone(),
    }
}

/// Decodes dependencies, or returns `None` if they are invalid.
pub(super) fn from_wire(it: pb::CellDependencies) -> Option<Dependencies> {
    let class = |it: pb::ClassObjects| Some((ClassId::from_raw(it.class.try_into().ok()?), it.objects));
    Some(Dependencies {
        inherited: RootPosition { epoch: it.inherited_epoch, index: it.inherited_index },
        drained: it.drained_servers.into_iter().map(ServerId::from_raw).collect(),
        class_objects: it.classes.into_iter().map(class).collect::<Option<_>>()?,
        highest: FormatVersion::from_raw(it.level_highest.try_into().ok()?),
        missing: it.missing_clients,
        behind: it.older_clients,
    })
}
