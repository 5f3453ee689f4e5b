//! Changes to the members of a shared directory, in a member's own log.
//!
//! A removal takes three steps. The member asks its mounts to flush, is *frozen* so that it accepts no writes, and then
//! answers the attempt: it is *sealed* for its removal, or stays.

use mooseng_types::{CellId, FsError};

use super::role::require;
use crate::cells::CellState;
use crate::key;
use crate::members::{Members, NewMember};
use crate::role::{RoleStage, RoleState};
use crate::tables::{Cells, CellsMut, Tables};

/// Makes a cell that has just created its root directory a member.
pub(crate) fn join(tables: &mut Tables, new: &NewMember) {
    tables
        .cells_mut()
        .put_members(Members { peers: new.peers.iter().copied().collect(), ..Members::default() });
    tables.cells_mut().put_role(RoleState { is_complete: new.is_founder, ..RoleState::default() });
    if new.is_founder {
        super::shared::record_root(tables);
    }
}

pub(crate) fn admit(tables: &mut Tables, cell: CellId) -> Result<(), FsError> {
    let mut members = tables.members.clone().ok_or(FsError::NotSupported)?;
    require(cell != tables.cell && !members.evicted.contains(&cell))?;
    let is_new = members.peers.insert(cell);
    require(is_new)?;
    tables.cells_mut().put_members(members);
    Ok(())
}

pub(crate) fn evict(tables: &mut Tables, cell: CellId) -> Result<(), FsError> {
    let mut members = tables.members.clone().ok_or(FsError::NotSupported)?;
    require(cell != tables.cell)?;
    let is_newly_evicted = members.evicted.insert(cell);
    require(is_newly_evicted)?;
    members.peers.remove(&cell);
    if members.peers.is_empty() {
        // No peer is left to send this cell a round, so what it has counts as the complete directory.
        let role = RoleState { is_complete: true, ..tables.role };
        tables.cells_mut().put_role(role);
    }
    tables.cells_mut().put_members(members);
    Ok(())
}

/// Checks that this cell is a member that is not sealed, and has not yet answered this attempt to remove it.
fn must_be_unanswered(tables: &Tables, attempt: u64) -> Result<(), FsError> {
    tables.members.as_ref().ok_or(FsError::NotSupported)?;
    require(attempt > tables.cell_state.answered_attempt && !tables.cell_state.is_sealed)
}

/// Begins an attempt to remove this member: its mounts are asked to flush.
pub(crate) fn leave(tables: &mut Tables, attempt: u64) -> Result<(), FsError> {
    must_be_unanswered(tables, attempt)?;
    require(tables.role.stage == RoleStage::Steady)?;
    let role = RoleState { stage: RoleStage::Flushing, attempt: tables.role.attempt + 1, ..tables.role };
    tables.cells_mut().put_role(role);
    Ok(())
}

/// Ends an attempt at removal. A frozen cell is sealed if none of its changes would be lost. Any other accepts writes
/// again.
pub(crate) fn answer(tables: &mut Tables, attempt: u64) -> Result<(), FsError> {
    must_be_unanswered(tables, attempt)?;
    let is_sealed = tables.role.stage == RoleStage::Frozen && tables.cells().has_nothing_unique();
    if !is_sealed {
        stay(tables)?;
    }
    let state = CellState { is_sealed, answered_attempt: attempt, ..tables.cell_state };
    tables.cells_mut().put_cell_state(state);
    Ok(())
}

/// Lets a member that is not sealed accept writes again.
pub(crate) fn stay(tables: &mut Tables) -> Result<(), FsError> {
    require(tables.members.is_some() && !tables.cell_state.is_sealed)?;
    let role = RoleState { stage: RoleStage::Steady, ..tables.role };
    tables.cells_mut().put_role(role);
    Ok(())
}

impl CellsMut<'_> {
    pub(crate) fn put_members(&mut self, members: Members) {
        self.tables.rows.put(key::MEMBERS, members.encode().into());
        self.tables.members = Some(members);
    }
}

impl Cells<'_> {
    /// Whether a peer has acknowledged this member's present state, or no mount has used the member yet.
    #[must_use]
    pub fn has_nothing_unique(self) -> bool {
        let is_unused = !self.tables.role.is_complete && self.tables.counters.totals.inodes <= 1;
        self.tables
            .members
            .as_ref()
            .is_some_and(|members| is_unused || members.peers.iter().any(|peer| self.is_caught_up(*peer)))
    }
}
