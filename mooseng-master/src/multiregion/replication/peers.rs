//! Decides which cells a cell pulls from, and which may pull from it. A cell pulls another's changes in *rounds*, each
//! of which ends at a *cut*, a snapshot of the sender (`docs/design/mirrors.md`).

use std::time::Duration;

use mooseng_meta::{CellMap, CellPhase, MetaState, Role, RoleStage};
use mooseng_types::CellId;

/// The time between the cuts of two rounds, unless it is configured.
pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// A cell to pull from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source {
    /// The cell.
    pub cell: CellId,
    /// The time between the cuts of two rounds.
    pub interval: Duration,
    /// Bytes per second, for records and data together; 0 for no limit.
    pub bandwidth_limit: u64,
}

/// The cells that a cell exchanges rounds with.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peers {
    /// The cells that it pulls from.
    pub sources: Vec<Source>,
    /// The cells that may pull from it.
    pub subscribers: Vec<CellId>,
}

/// Returns the peers of `cell`, whose own state is `state`; `None` if this copy of the map does not have the cell.
#[must_use]
pub fn peers(cell: CellId, state: &MetaState, map: &CellMap) -> Option<Peers> {
    let junction = map.junction_of(cell)?;
    let settings = map.cell(cell)?.settings;
    let own = state.role();
    let mut peers = Peers::default();
    if let Some(members) = state.members() {
        // The cell is a member of a shared directory.
        let interval = settings.interval;
        let bandwidth_limit = settings.bandwidth_limit;
        // A frozen member is leaving and must stop changing, so it pulls nothing.
        if own.stage != RoleStage::Frozen {
            peers.sources.extend(members.peers.iter().map(|&cell| Source {
                cell,
                interval,
                bandwidth_limit,
            }));
        }
        // A new member serves no peer yet, because it would pass its partial tree off as the whole directory.
        if own.is_complete {
            peers.subscribers.extend(members.peers.iter());
        }
        return Some(peers);
    }
    // The cell is a primary or a mirror. The role in its own log decides which: the map may lag, and a primary must
    // have recorded its role before it ships a round. Without a role, or while changing it, the cell has no peers.
    if own.role == Role::NONE
        || matches!(own.stage, RoleStage::TakingOver | RoleStage::Yielding | RoleStage::Preserving)
    {
        return Some(peers);
    }
    if own.role.primary == cell {
        let others =
            map.cells_of(junction.id).filter(|other| other.id != cell && other.phase != CellPhase::Creating);
        peers.subscribers.extend(others.map(|other| other.id));
    } else if !own.awaits_base(cell) {
        let interval = settings.interval;
        let bandwidth_limit = settings.bandwidth_limit;
        peers.sources.push(Source { cell: own.role.primary, interval, bandwidth_limit });
    }
    Some(peers)
}
