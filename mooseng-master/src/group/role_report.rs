//! The part of a cell's report that concerns its role.

use std::time::Duration;

use mooseng_meta::{CellMap, Junction, MetaState, Role, RoleState};
use mooseng_protocol::health::installed_snapshot;
use mooseng_types::CellId;

use super::CellReports;

/// A cell's role, according to its leader.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoleReport {
    /// What its log says.
    pub state: RoleState,
    /// Whether it is a member of a shared directory.
    pub is_member: bool,
    /// Whether it has files in a `lost+found` that no other cell has.
    pub has_own_files: bool,
    /// After a planned promotion of this cell, the base snapshot of each subscriber.
    pub bases: Vec<(CellId, u64)>,
}

impl CellReports {
    /// Whether `cell` has the present state of `source` with all its data. An acknowledgement alone does not show that.
    pub(crate) fn can_replace(&self, cell: CellId, source: &MetaState, now: Duration) -> bool {
        let base = source.snapshots().subscriber(cell).and_then(|subscriber| subscriber.base);
        source.is_caught_up(cell)
            && base.is_some_and(|base| self.can_read(cell, (source.cell(), base.raw()), now))
    }

    /// Whether one fresh report shows both that `cell` has installed a snapshot, and that it lacks no data.
    pub(crate) fn can_read(&self, cell: CellId, (source, snapshot): (CellId, u64), now: Duration) -> bool {
        self.fresh(cell, now).is_some_and(|report| {
            report.sources.iter().any(|status| installed_snapshot(status, source) >= Some(snapshot))
                && report.completeness().is_complete()
        })
    }

    /// Returns the greatest role of a junction in the map or in any report, however old; `None` if it is shared. A role
    /// whose primary is not in the map does not count.
    #[must_use]
    pub fn greatest_role(&self, map: &CellMap, junction: &Junction) -> Option<Role> {
        let reported = map
            .cells_of(junction.id)
            .filter_map(|cell| self.latest(cell.id))
            .map(|report| report.role.state.role);
        let valid =
            reported.filter(|role| map.cell(role.primary).is_some_and(|cell| cell.junction == junction.id));
        Some(valid.fold(junction.role()?, Role::max))
    }
}
