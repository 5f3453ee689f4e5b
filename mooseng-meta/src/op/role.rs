//! The steps of a promotion in a cell's own log.
//!
//! A *role* names the primary and its generation. In a planned promotion, the primary goes from `Steady` through
//! `Flushing` and `Frozen` to the handover, and its successor passes through `TakingOver`. A primary that is deposed by
//! force goes through `Yielding`, in which its mounts flush, and `Preserving`, in which its failback keeps the changed
//! files.

use mooseng_types::{CellId, FsError, TimeNs};

use super::{failback, local, snapshot};
use crate::codec::v1::row::Number;
use crate::key;
use crate::role::{Failback, Role, RoleStage, RoleState};
use crate::tables::{Cells, CellsMut, Tables};

/// Refuses a step that does not fit the cell's state.
pub(super) fn require(condition: bool) -> Result<(), FsError> {
    if condition { Ok(()) } else { Err(FsError::Stale) }
}

/// Adopts a greater role that the cell map or another cell has.
pub(crate) fn follow(tables: &mut Tables, role: Role) -> Result<(), FsError> {
    let old = tables.role;
    require(role > old.role)?;
    let new = RoleState { role, successor: None, is_planned: false, ..old };
    let was_primary = old.role == Role::NONE || old.role.primary == tables.cell;
    if role.primary == tables.cell {
        // Another cell names this one only when it hands over.
        require(was_primary || old.is_complete)?;
        tables.cells_mut().put_role(if was_primary {
            RoleState { role, ..old }
        } else {
            RoleState { stage: RoleStage::TakingOver, is_planned: true, ..new }
        });
        return Ok(());
    }
    // During a takeover, subscribers show that `take_over` has run at least once.
    let has_begun = !tables.rows.snapshots().subscribers.is_empty();
    match old.stage {
        RoleStage::Steady | RoleStage::Flushing if was_primary => {
            let attempt = old.attempt + 1;
            tables.cells_mut().put_role(RoleState {
                stage: RoleStage::Yielding,
                attempt,
                is_complete: false,
                ..new
            });
        }
        RoleStage::Frozen => begin_failback(tables, new),
        // A cell that is taking over has accepted no write. But after a handover, or once the takeover has begun, it
        // may hold files that no other cell answers for.
        RoleStage::TakingOver if old.is_planned || has_begun => begin_failback(tables, new),
        RoleStage::TakingOver => tables.cells_mut().put_role(RoleState { stage: RoleStage::Steady, ..new }),
        RoleStage::Preserving => begin_failback(tables, new),
        RoleStage::Steady | RoleStage::Flushing | RoleStage::Yielding => tables.cells_mut().put_role(new),
    }
    Ok(())
}

/// Makes this mirror the primary of a later generation, without the consent of the present one.
pub(crate) fn force(tables: &mut Tables, generation: u64) -> Result<(), FsError> {
    let old = tables.role;
    require(
        old.stage == RoleStage::Steady && tables.cells().is_read_only() && generation > old.role.generation,
    )?;
    let is_published = tables.cells().inbound().any(|source| source.published().is_some());
    require(old.is_complete || old.was_primary() || is_published)?;
    let role = Role { generation, primary: tables.cell };
    tables.cells_mut().put_role(RoleState { role, stage: RoleStage::TakingOver, is_planned: false, ..old });
    Ok(())
}

/// Starts a planned promotion of `successor`: this primary asks its mounts to flush.
pub(crate) fn begin(tables: &mut Tables, successor: CellId) -> Result<(), FsError> {
    let old = tables.role;
    require(old.stage == RoleStage::Steady && old.role.primary == tables.cell && successor != tables.cell)?;
    let successor = Some(successor);
    let attempt = old.attempt + 1;
    tables.cells_mut().put_role(RoleState { stage: RoleStage::Flushing, successor, attempt, ..old });
    Ok(())
}

/// Ends the flush. A primary becomes read-only, and a deposed one begins its failback.
pub(crate) fn freeze(tables: &mut Tables, attempt: u64) -> Result<(), FsError> {
    require(tables.role.flush_attempt() == Some(attempt))?;
    if tables.role.stage == RoleStage::Flushing {
        let role = RoleState { stage: RoleStage::Frozen, ..tables.role };
        tables.cells_mut().put_role(role);
    } else {
        begin_failback(tables, tables.role);
    }
    Ok(())
}

pub(crate) fn abort(tables: &mut Tables, attempt: u64) -> Result<(), FsError> {
    require(tables.role.successor.is_some() && tables.role.attempt == attempt)?;
    let role = RoleState { stage: RoleStage::Steady, successor: None, ..tables.role };
    tables.cells_mut().put_role(role);
    Ok(())
}

pub(crate) fn hand_over(tables: &mut Tables, stamp: TimeNs, attempt: u64) -> Result<(), FsError> {
    let old = tables.role;
    let primary = old.successor.ok_or(FsError::Stale)?;
    require(
        old.stage == RoleStage::Frozen && old.attempt == attempt && tables.cells().is_caught_up(primary),
    )?;
    let role = Role { generation: old.role.generation.checked_add(1).ok_or(FsError::NoSpace)?, primary };
    tables.cells_mut().put_role(RoleState {
        role,
        stage: RoleStage::Steady,
        successor: None,
        is_planned: true,
        ..old
    });
    tables.rows.put(key::HANDED_OVER, Number(stamp.raw().cast_unsigned()).encode().into());
    unsubscribe_all(tables);
    Ok(())
}

/// Records that a primary that has handed over is ready to pull rounds.
pub(crate) fn settle(tables: &mut Tables, role: Role) -> Result<(), FsError> {
    require(tables.role.role == role && tables.role.awaits_base(tables.cell))?;
    let role = RoleState { is_planned: false, ..tables.role };
    tables.cells_mut().put_role(role);
    Ok(())
}

/// Does a bounded part of a takeover. Only a planned predecessor is known to hold this cell's state, and gets a base.
/// Any other cell may lack files, which a failback must keep. The base precedes the adoption of `lost+found`, so that
/// those files count as changes.
pub(crate) fn take_over(tables: &mut Tables, stamp: TimeNs, subscribers: &[CellId]) -> Result<(), FsError> {
    require(
        tables.role.stage == RoleStage::TakingOver
            && tables.cells().inbound().all(|source| source.round.is_none()),
    )?;
    if tables.rows.snapshots().subscribers.is_empty() && !subscribers.is_empty() {
        let is_predecessor = |cell: &CellId| {
            tables.role.is_planned
                && tables.imports().source(*cell).is_some_and(|source| source.installed.is_some())
        };
        let predecessor = subscribers.iter().copied().find(is_predecessor);
        snapshot::subscribe(tables, subscribers)?;
        if let Some(cell) = predecessor {
            snapshot::set_base(tables, stamp, &[cell])?;
        }
    }
    let is_all_adopted = local::adopt(tables);
    if is_all_adopted {
        let role = RoleState { stage: RoleStage::Steady, is_complete: true, ..tables.role };
        tables.cells_mut().put_role(role);
    }
    Ok(())
}

/// Starts the failback's walk over all names, or starts it again for another successor.
fn begin_failback(tables: &mut Tables, state: RoleState) {
    let attempt = state.attempt.max(1);
    tables.cells_mut().put_role(RoleState {
        stage: RoleStage::Preserving,
        attempt,
        is_complete: false,
        ..state
    });
    for open in tables.rows.snapshots().open().collect::<Vec<_>>() {
        snapshot::abandon(tables, None, open);
    }
    failback::begin(tables);
}

pub(crate) fn preserve(tables: &mut Tables, stamp: TimeNs) -> Result<(), FsError> {
    require(
        tables.role.stage == RoleStage::Preserving
            && tables.cells().inbound().all(|source| source.round.is_none()),
    )?;
    failback::step(tables, stamp);
    Ok(())
}

pub(crate) fn end_failback(tables: &mut Tables) -> Result<(), FsError> {
    require(tables.row::<Failback>(key::FAILBACK).is_some_and(|failback| failback.is_done()))?;
    tables.rows.delete(key::FAILBACK);
    unsubscribe_all(tables);
    let role = RoleState { stage: RoleStage::Steady, ..tables.role };
    tables.cells_mut().put_role(role);
    Ok(())
}

fn unsubscribe_all(tables: &mut Tables) {
    for cell in tables.rows.snapshots().subscribers.keys().copied().collect::<Vec<_>>() {
        snapshot::unsubscribe(tables, cell);
    }
}

impl CellsMut<'_> {
    pub(crate) fn put_role(&mut self, state: RoleState) {
        self.tables.rows.put(key::ROLE, state.encode().into());
        self.tables.role = state;
    }

    /// Records that the cell holds a state of its primary.
    pub(crate) fn round_installed(&mut self) {
        if !self.tables.role.is_complete && self.tables.role.stage != RoleStage::Preserving {
            self.put_role(RoleState { is_complete: true, ..self.tables.role });
        }
    }
}

impl Cells<'_> {
    /// Whether this cell refuses changes by clients.
    #[must_use]
    pub fn is_read_only(self) -> bool {
        self.tables.role.is_read_only(self.tables.cell)
    }

    /// Whether a subscriber has acknowledged the cell's present state.
    #[must_use]
    pub fn is_caught_up(self, subscriber: CellId) -> bool {
        let all = self.tables.rows.snapshots();
        let base = all
            .subscriber(subscriber)
            .filter(|subscriber| subscriber.open.is_none())
            .and_then(|subscriber| subscriber.base);
        base.is_some_and(|base| all.is_kept(base) && all.backlog(base) == 0)
    }

    fn inbound(self) -> impl Iterator<Item = crate::mirror::Source> {
        self.tables.imports().sources().into_iter().map(|(_, source)| source)
    }
}
