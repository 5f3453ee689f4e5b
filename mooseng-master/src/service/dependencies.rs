//! Reports what a cell depends on, and answers the root cell's questions about all cells from those reports. A cell
//! without a fresh report is unknown, which is never taken to mean that it needs nothing.
//!
//! The other cells *inherit* (copy) some rows of the root cell, such as its servers and storage classes. A report
//! counts only if its cell has inherited the last change of those rows.

use std::time::Duration;

use mooseng_meta::{Cell, MetaState, RootPosition};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ClassId, FormatVersion, ServerId};

use crate::group::{Dependencies, Groups};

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

/// The last change of the root cell's rows that other cells inherit.
#[derive(Debug)]
pub(crate) struct Inheritance {
    /// An index of the root cell since which none of them has changed.
    pub(super) unchanged_since: u64,
    /// When that index was applied.
    changed_at: Duration,
}

impl Inheritance {
    /// Returns the record of a change in the last applied entry.
    pub(super) fn changed(root: &MetaState, now: Duration) -> Self {
        Self { unchanged_since: root.applied_index(), changed_at: now }
    }

    /// Iterates over the other cells with their dependencies, if these reflect every change to the inherited rows.
    pub(crate) fn dependents<'a>(
        &self,
        groups: &'a Groups,
        now: Duration,
    ) -> impl Iterator<Item = Result<(&'a Cell, &'a Dependencies), Unknown>> + use<'a> {
        let needed = RootPosition { epoch: groups.root().members().epoch, index: self.unchanged_since };
        let outdated = if now < self.changed_at + INHERIT_WITHIN { Unknown::Behind } else { Unknown::Stuck };
        groups.root().state().cell_map().cells.values().map(move |cell| {
            let report = groups.reports().fresh(cell.id, now).ok_or(Unknown::Silent(cell.id))?;
            let current = report.dependencies.as_ref().filter(|dependency| dependency.inherited >= needed);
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
            let (_, dependencies) = dependent?;
            Ok(sum.saturating_add(dependencies.class_objects.get(&class).copied().unwrap_or(0)))
        })
    }
}

/// Converts dependencies to their wire form.
pub(super) fn to_wire(dependencies: &Dependencies) -> pb::CellDependencies {
    let class = |(class, objects): (&ClassId, &u64)| pb::ClassObjects {
        class: class.raw().into(),
        objects: *objects,
    };
    pb::CellDependencies {
        inherited_epoch: dependencies.inherited.epoch,
        inherited_index: dependencies.inherited.index,
        drained_servers: dependencies.drained.iter().map(|server| server.raw()).collect(),
        classes: dependencies.class_objects.iter().map(class).collect(),
        level_highest: dependencies.highest.raw().into(),
        missing_clients: dependencies.missing.clone(),
        older_clients: dependencies.behind.clone(),
    }
}

/// Decodes dependencies, or returns `None` if they are invalid.
pub(super) fn from_wire(dependencies: pb::CellDependencies) -> Option<Dependencies> {
    let class =
        |count: pb::ClassObjects| Some((ClassId::from_raw(count.class.try_into().ok()?), count.objects));
    Some(Dependencies {
        inherited: RootPosition { epoch: dependencies.inherited_epoch, index: dependencies.inherited_index },
        drained: dependencies.drained_servers.into_iter().map(ServerId::from_raw).collect(),
        class_objects: dependencies.classes.into_iter().map(class).collect::<Option<_>>()?,
        highest: FormatVersion::from_raw(dependencies.level_highest.try_into().ok()?),
        missing: dependencies.missing_clients,
        behind: dependencies.older_clients,
    })
}
