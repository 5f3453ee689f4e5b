//! The part of a cell's report that concerns its role.

use mooseng_meta::{CellMap, Junction, Role, RoleState};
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
    /// Returns the greatest role of a junction in the map or in any report, however old; `None` if it is shared. A role
    /// whose primary is not in the map does not count.
    #[must_use]
    pub fn greatest_role(&self, map: &CellMap, junction: &Junction) -> Option<Role> {
        let reported =
            map.cells_of(junction.id).filter_map(|cell| self.latest(cell.id)).map(|it| it.role.state.role);
        let valid =
            reported.filter(|role| map.cell(role.primary).is_some_and(|it| it.junction == junction.id));
        Some(valid.fold(junction.role()?, Role::max))
    }
}
