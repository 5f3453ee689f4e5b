//! The part of a cell's report that concerns its role.

use mooseng_meta::RoleState;
use mooseng_types::CellId;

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
