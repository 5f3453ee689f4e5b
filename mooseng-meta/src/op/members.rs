//! Changes to the members of a shared directory, in a member's own log.

use mooseng_types::{CellId, FsError};

use super::role::require;
use crate::cells::CellState;
use crate::key;
use crate::members::{Members, NewMember};
use crate::role::{RoleStage, RoleState};
use crate::tables::Tables;

/// Makes a cell that has just created its root directory a member.
pub(crate) fn join(t: &mut Tables, new: &NewMember) {
    t.put_members(Members { peers: new.peers.iter().copied().collect(), ..Members::default() });
    t.put_role(RoleState { is_complete: new.is_founder, ..RoleState::default() });
    if new.is_founder {
        super::shared::record_root(t);
    }
}

pub(crate) fn admit(t: &mut Tables, cell: CellId) -> Result<(), FsError> {
    let mut members = t.members.clone().ok_or(FsError::NotSupported)?;
    require(cell != t.cell && !members.evicted.contains(&cell) && members.peers.insert(cell))?;
    t.put_members(members);
    Ok(())
}

pub(crate) fn evict(t: &mut Tables, cell: CellId) -> Result<(), FsError> {
    let mut members = t.members.clone().ok_or(FsError::NotSupported)?;
    require(cell != t.cell && members.evicted.insert(cell))?;
    members.peers.remove(&cell);
    if members.peers.is_empty() {
        // No round will complete it, so it is the directory now.
        t.put_role(RoleState { is_complete: true, ..t.role });
    }
    t.put_members(members);
    Ok(())
}

fn must_be_unanswered(t: &Tables, attempt: u64) -> Result<(), FsError> {
    t.members.as_ref().ok_or(FsError::NotSupported)?;
    require(attempt > t.cell_state.answered_attempt && !t.cell_state.is_sealed)
}

pub(crate) fn leave(t: &mut Tables, attempt: u64) -> Result<(), FsError> {
    must_be_unanswered(t, attempt)?;
    require(t.role.stage == RoleStage::Steady)?;
    t.put_role(RoleState { stage: RoleStage::Flushing, attempt: t.role.attempt + 1, ..t.role });
    Ok(())
}

pub(crate) fn answer(t: &mut Tables, attempt: u64) -> Result<(), FsError> {
    must_be_unanswered(t, attempt)?;
    let is_sealed = t.role.stage == RoleStage::Frozen && t.has_nothing_unique();
    if !is_sealed {
        stay(t)?;
    }
    t.put_cell_state(CellState { is_sealed, answered_attempt: attempt, ..t.cell_state });
    Ok(())
}

pub(crate) fn stay(t: &mut Tables) -> Result<(), FsError> {
    require(t.members.is_some() && !t.cell_state.is_sealed)?;
    t.put_role(RoleState { stage: RoleStage::Steady, ..t.role });
    Ok(())
}

impl Tables {
    pub(crate) fn put_members(&mut self, members: Members) {
        self.rows.put(key::MEMBERS, members.encode().into());
        self.members = Some(members);
    }

    /// Whether a peer has acknowledged this member's present state, or no mount has used the member yet.
    pub(crate) fn has_nothing_unique(&self) -> bool {
        let is_unused = !self.role.is_complete && self.counters.totals.inodes <= 1;
        self.members
            .as_ref()
            .is_some_and(|members| is_unused || members.peers.iter().any(|peer| self.is_caught_up(*peer)))
    }
}
