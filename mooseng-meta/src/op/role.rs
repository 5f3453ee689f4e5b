//! The steps of a promotion in a cell's own log.

use mooseng_types::{CellId, FsError, TimeNs};

use super::{failback, local, snapshot};
use crate::codec::v1::row::Number;
use crate::key;
use crate::role::{Failback, Role, RoleStage, RoleState};
use crate::tables::Tables;

pub(super) fn require(condition: bool) -> Result<(), FsError> {
    if condition { Ok(()) } else { Err(FsError::Stale) }
}

pub(crate) fn follow(t: &mut Tables, role: Role) -> Result<(), FsError> {
    let old = t.role;
    require(role > old.role)?;
    let new = RoleState { role, successor: None, is_planned: false, ..old };
    let was_primary = old.role == Role::NONE || old.role.primary == t.cell;
    if role.primary == t.cell {
        // Another cell names this one only when it hands over.
        require(was_primary || old.is_complete)?;
        t.put_role(if was_primary {
            RoleState { role, ..old }
        } else {
            RoleState { stage: RoleStage::TakingOver, is_planned: true, ..new }
        });
        return Ok(());
    }
    let has_begun = !t.rows.snapshots().subscribers.is_empty();
    match old.stage {
        RoleStage::Steady | RoleStage::Flushing if was_primary => {
            let attempt = old.attempt + 1;
            t.put_role(RoleState { stage: RoleStage::Yielding, attempt, is_complete: false, ..new });
        }
        RoleStage::Frozen => begin_failback(t, new),
        // It has accepted no write, but may hold files that no other cell answers for.
        RoleStage::TakingOver if old.is_planned || has_begun => begin_failback(t, new),
        RoleStage::TakingOver => t.put_role(RoleState { stage: RoleStage::Steady, ..new }),
        RoleStage::Preserving => begin_failback(t, new),
        RoleStage::Steady | RoleStage::Flushing | RoleStage::Yielding => t.put_role(new),
    }
    Ok(())
}

pub(crate) fn force(t: &mut Tables, generation: u64) -> Result<(), FsError> {
    let old = t.role;
    require(old.stage == RoleStage::Steady && t.is_read_only() && generation > old.role.generation)?;
    let is_published = t.inbound().any(|source| source.published().is_some());
    require(old.is_complete || old.was_primary() || is_published)?;
    let role = Role { generation, primary: t.cell };
    t.put_role(RoleState { role, stage: RoleStage::TakingOver, is_planned: false, ..old });
    Ok(())
}

pub(crate) fn begin(t: &mut Tables, successor: CellId) -> Result<(), FsError> {
    let old = t.role;
    require(old.stage == RoleStage::Steady && old.role.primary == t.cell && successor != t.cell)?;
    let successor = Some(successor);
    let attempt = old.attempt + 1;
    t.put_role(RoleState { stage: RoleStage::Flushing, successor, attempt, ..old });
    Ok(())
}

pub(crate) fn freeze(t: &mut Tables, attempt: u64) -> Result<(), FsError> {
    require(t.role.flush_attempt() == Some(attempt))?;
    if t.role.stage == RoleStage::Flushing {
        t.put_role(RoleState { stage: RoleStage::Frozen, ..t.role });
    } else {
        begin_failback(t, t.role);
    }
    Ok(())
}

pub(crate) fn abort(t: &mut Tables, attempt: u64) -> Result<(), FsError> {
    require(t.role.successor.is_some() && t.role.attempt == attempt)?;
    t.put_role(RoleState { stage: RoleStage::Steady, successor: None, ..t.role });
    Ok(())
}

pub(crate) fn hand_over(t: &mut Tables, stamp: TimeNs, attempt: u64) -> Result<(), FsError> {
    let old = t.role;
    let primary = old.successor.ok_or(FsError::Stale)?;
    require(old.stage == RoleStage::Frozen && old.attempt == attempt && t.is_caught_up(primary))?;
    let role = Role { generation: old.role.generation.checked_add(1).ok_or(FsError::NoSpace)?, primary };
    t.put_role(RoleState { role, stage: RoleStage::Steady, successor: None, is_planned: true, ..old });
    t.rows.put(key::HANDED_OVER, Number(stamp.raw().cast_unsigned()).encode().into());
    unsubscribe_all(t);
    Ok(())
}

pub(crate) fn settle(t: &mut Tables, role: Role) -> Result<(), FsError> {
    require(t.role.role == role && t.role.awaits_base(t.cell))?;
    t.put_role(RoleState { is_planned: false, ..t.role });
    Ok(())
}

/// Only a planned predecessor is known to hold this cell's state, and gets a base. Any other cell may lack files, which
/// a failback must keep. The base precedes the adoption of `lost+found`, so that those files count as changes.
pub(crate) fn take_over(t: &mut Tables, stamp: TimeNs, subscribers: &[CellId]) -> Result<(), FsError> {
    require(t.role.stage == RoleStage::TakingOver && t.inbound().all(|source| source.round.is_none()))?;
    if t.rows.snapshots().subscribers.is_empty() && !subscribers.is_empty() {
        let is_predecessor = |cell: &CellId| {
            t.role.is_planned && t.source(*cell).is_some_and(|source| source.installed.is_some())
        };
        let predecessor = subscribers.iter().copied().find(is_predecessor);
        snapshot::subscribe(t, subscribers)?;
        if let Some(cell) = predecessor {
            snapshot::set_base(t, stamp, &[cell])?;
        }
    }
    if local::adopt(t) {
        t.put_role(RoleState { stage: RoleStage::Steady, is_complete: true, ..t.role });
    }
    Ok(())
}

/// Starts the walk, or starts it again for another successor.
fn begin_failback(t: &mut Tables, state: RoleState) {
    let attempt = state.attempt.max(1);
    t.put_role(RoleState { stage: RoleStage::Preserving, attempt, is_complete: false, ..state });
    for open in t.rows.snapshots().open().collect::<Vec<_>>() {
        snapshot::abandon(t, None, open);
    }
    failback::begin(t);
}

pub(crate) fn preserve(t: &mut Tables, stamp: TimeNs) -> Result<(), FsError> {
    require(t.role.stage == RoleStage::Preserving && t.inbound().all(|source| source.round.is_none()))?;
    failback::step(t, stamp);
    Ok(())
}

pub(crate) fn end_failback(t: &mut Tables) -> Result<(), FsError> {
    require(t.row::<Failback>(key::FAILBACK).is_some_and(|failback| failback.is_done()))?;
    t.rows.delete(key::FAILBACK);
    unsubscribe_all(t);
    t.put_role(RoleState { stage: RoleStage::Steady, ..t.role });
    Ok(())
}

fn unsubscribe_all(t: &mut Tables) {
    for cell in t.rows.snapshots().subscribers.keys().copied().collect::<Vec<_>>() {
        snapshot::unsubscribe(t, cell);
    }
}

impl Tables {
    pub(crate) fn put_role(&mut self, state: RoleState) {
        self.rows.put(key::ROLE, state.encode().into());
        self.role = state;
    }

    /// Whether the cell refuses changes by clients.
    pub(crate) fn is_read_only(&self) -> bool {
        self.role.is_read_only(self.cell)
    }

    /// Records that the cell holds a state of its primary.
    pub(crate) fn round_installed(&mut self) {
        if !self.role.is_complete && self.role.stage != RoleStage::Preserving {
            self.put_role(RoleState { is_complete: true, ..self.role });
        }
    }

    /// Whether a subscriber has acknowledged the cell's present state.
    pub(crate) fn is_caught_up(&self, subscriber: CellId) -> bool {
        let all = self.rows.snapshots();
        let base = all
            .subscriber(subscriber)
            .filter(|subscriber| subscriber.open.is_none())
            .and_then(|subscriber| subscriber.base);
        base.is_some_and(|base| all.is_kept(base) && all.backlog(base) == 0)
    }

    fn inbound(&self) -> impl Iterator<Item = crate::mirror::Source> {
        self.sources().into_iter().map(|(_, source)| source)
    }
}
