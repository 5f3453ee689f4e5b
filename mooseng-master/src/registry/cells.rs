//! The registry's view of cells: whose chunk reports this master keeps, and which servers a cell may use.
//!
//! A server sends the same report to every master that leads a cell. Each keeps the part for its own cells, so a master
//! that wins another cell needs a new full report, while what it knows about its other cells stays valid.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use mooseng_meta::{CellMap, MetaState, ServerMode};
use mooseng_types::{CellId, ChunkId, ServerId};

use super::{KnownServer, Registry};
use crate::multiregion::placement::Candidate;

/// The cells whose reports are kept.
#[derive(Debug, Default)]
pub(super) struct Kept {
    led: BTreeSet<CellId>,
    /// The removed cells at the last heartbeat.
    removed: BTreeSet<CellId>,
}

/// Returns the chunk ids of a cell.
pub(crate) fn chunk_ids(cell: CellId) -> Range<ChunkId> {
    // A cell's ids form one range, in which its root inode is the second.
    let first = |cell: CellId| cell.root().raw() - 1;
    let next = cell.raw().checked_add(1).map_or(u64::MAX, |next| first(CellId::from_raw(next)));
    ChunkId::from_raw(first(cell))..ChunkId::from_raw(next)
}

impl KnownServer {
    /// Whether this master knows all of the server's copies of a cell that it leads.
    #[must_use]
    pub fn has_reported(&self, cell: CellId) -> bool {
        self.reported && !self.coverage.awaited.contains(&cell)
    }

    /// Whether a leader needs a full report from it.
    pub(crate) fn owes_report(&self) -> bool {
        !self.reported || !self.coverage.awaited.is_empty()
    }

    /// Whether it is in the middle of a full report, behind which the reports of its changes wait.
    pub(crate) fn is_in_full_report(&self) -> bool {
        self.coverage.is_arriving()
    }

    /// Returns its mode for a cell with this home region, which is empty if the cell has none. A server outside that
    /// region is drained of the cell's chunks.
    pub(crate) fn mode_for(&self, home: &str) -> ServerMode {
        if home.is_empty() || self.place.region == home { self.mode } else { ServerMode::Draining }
    }

    fn drop_cell(&mut self, cell: CellId) {
        self.deleting.retain(|replica| replica.chunk().cell() != cell);
        self.confirmed.retain(|replica| replica.chunk().cell() != cell);
    }
}

impl Registry {
    /// Starts to keep a cell's reports. Earlier ones are void, because another leader may have deleted copies.
    pub(crate) fn begin_leading(&mut self, cell: CellId) {
        self.end_leading(cell);
        self.kept.led.insert(cell);
        for server in self.servers.values_mut() {
            server.coverage.await_cell(cell);
        }
    }

    /// Drops a cell's reports, unless the root cell has taken them over after its removal.
    pub(crate) fn end_leading(&mut self, cell: CellId) {
        self.kept.led.remove(&cell);
        let is_taken_over = self.kept.removed.contains(&cell) && self.kept.led.contains(&CellId::ROOT);
        if self.kept.led.is_empty() {
            self.discard_reports();
        } else if !is_taken_over {
            self.copies.remove_cell(cell, &mut self.deferred_drops);
            for server in self.servers.values_mut() {
                server.drop_cell(cell);
            }
        }
    }

    /// Drops the reports of the cells whose groups have stopped. The root cell's leader asks again for those of a
    /// removed cell, whose chunks it quarantines.
    pub(crate) fn follow_cells(&mut self, map: &CellMap, is_hosted: impl Fn(CellId) -> bool) {
        let stopped: Vec<CellId> = self.kept.led.iter().copied().filter(|cell| !is_hosted(*cell)).collect();
        for cell in &stopped {
            self.end_leading(*cell);
        }
        let has_changed = self.kept.removed.len() != map.removed.len();
        if has_changed {
            self.kept.removed.clone_from(&map.removed);
        }
        let is_due = (has_changed || !stopped.is_empty()) && self.kept.led.contains(&CellId::ROOT);
        // Any removed cell stands for all of them, because a full report covers them all.
        if is_due && let Some(&cell) = map.removed.last() {
            for server in self.servers.values_mut() {
                server.coverage.await_cell(cell);
            }
        }
    }

    /// Whether this master keeps the reports on a cell's chunks.
    pub(crate) fn keeps(&self, cell: CellId, map: &CellMap) -> bool {
        let responsible = if map.was_removed(cell) { CellId::ROOT } else { cell };
        self.kept.led.contains(&responsible)
    }

    /// Clears a cell's unconfirmed deletions, so that they are sent again.
    pub(crate) fn clear_deletions_of(&mut self, cell: CellId) {
        for server in self.servers.values_mut() {
            server.deleting.retain(|replica| replica.chunk().cell() != cell);
        }
    }

    /// Iterates over the servers in the region that holds a cell's chunks.
    pub(crate) fn of_cell<'a>(
        &'a self,
        state: &'a MetaState,
    ) -> impl Iterator<Item = (ServerId, &'a KnownServer)> {
        self.iter().filter(|(_, server)| state.cells().stores_in(&server.place.region))
    }

    /// Returns the used and the total bytes of a cell's chunkservers; `None` unless the free space of every disk is known. A
    /// server that is down, or a disk that has failed, is read-only or is draining, may be large and empty.
    pub(crate) fn fill_of_cell(&self, state: &MetaState, now: Duration) -> Option<(u64, u64)> {
        // A removed disk is closed too, but has no size and hides no space.
        let is_unknown = |disk: &super::Disk| disk.failed || (disk.closed && disk.total_bytes > 0);
        let mut used = 0u64;
        let mut total = 0u64;
        for (_, server) in self.of_cell(state) {
            if !server.is_up(now) || server.disks.is_empty() || server.disks.iter().any(is_unknown) {
                return None;
            }
            let (server_used, server_total) = server.fill();
            used = used.saturating_add(server_used);
            total = total.saturating_add(server_total);
        }
        (total > 0).then_some((used, total))
    }

    /// Returns the servers that could take new copies of a cell.
    pub(crate) fn candidates_for(
        &self,
        state: &MetaState,
        now: Duration,
        leave_out: &[ServerId],
    ) -> Vec<Candidate<'_>> {
        let mut candidates = self.candidates(now, leave_out);
        candidates.retain(|candidate| {
            state.cells().stores_in(candidate.region) && state.cells().admits(candidate.server)
        });
        candidates
    }
}

#[cfg(test)]
mod tests {
    use mooseng_meta::{ServerPlace, ServerRow};
    use mooseng_types::{ChunkVersion, ReplicaId};

    use super::*;
    use crate::registry::{Copy, Report};

    const SERVER: ServerId = ServerId::from_raw(1);
    const CELLS: [CellId; 3] = [CellId::ROOT, CellId::from_raw(1), CellId::from_raw(2)];

    fn registry() -> Registry {
        let name = String::new();
        let address = String::new();
        let place = ServerPlace::default();
        Registry::of(&[ServerRow {
            server: SERVER,
            uuid: [1; 16],
            name,
            address,
            place,
            mode: ServerMode::Normal,
        }])
    }

    /// Reports a page with one chunk of each cell.
    fn page(registry: &mut Registry, map: &CellMap, last: bool) {
        let copy = Copy {
            version: ChunkVersion::from_raw(1),
            in_doubt: false,
            verified: false,
            leaving: false,
            sketch: None,
        };
        let kept = CELLS.into_iter().filter(|cell| registry.keeps(*cell, map));
        let copies =
            kept.map(|cell| (ReplicaId::full_copy(ChunkId::of_cell(cell, 1).unwrap()), copy)).collect();
        registry.report(SERVER, Report { full: true, last, copies, lost: Vec::new() });
    }

    fn known(registry: &Registry) -> [usize; 3] {
        let replicas = registry.replicas_of(SERVER, None, 9);
        CELLS.map(|cell| replicas.iter().filter(|replica| replica.chunk().cell() == cell).count())
    }

    #[test]
    fn winning_a_cell_keeps_the_reports_of_others() {
        let mut registry = registry();
        let map = CellMap::default();
        let reported =
            |registry: &Registry| [1, 2].map(|at| registry.get(SERVER).unwrap().has_reported(CELLS[at]));
        registry.begin_leading(CELLS[1]);
        page(&mut registry, &map, true);
        assert_eq!(known(&registry), [0, 1, 0]);

        page(&mut registry, &map, false);
        registry.begin_leading(CELLS[2]);
        assert_eq!((known(&registry), reported(&registry)), ([0, 1, 0], [true, false]));
        page(&mut registry, &map, true);
        assert_eq!(reported(&registry), [true, false], "the first page was filtered without the cell");
        page(&mut registry, &map, true);
        assert_eq!((known(&registry), reported(&registry)), ([0, 1, 1], [true, true]));

        registry.end_leading(CELLS[1]);
        assert_eq!(known(&registry), [0, 0, 1]);
        assert!(!registry.get(SERVER).unwrap().owes_report());
    }

    #[test]
    fn root_leader_asks_for_the_chunks_of_a_removed_cell() {
        let mut registry = registry();
        let mut map = CellMap::default();
        registry.begin_leading(CellId::ROOT);
        page(&mut registry, &map, true);
        map.removed.insert(CELLS[2]);
        registry.follow_cells(&map, |cell| cell == CellId::ROOT);
        let server = registry.get(SERVER).unwrap();
        assert!(server.owes_report() && server.has_reported(CellId::ROOT));
        page(&mut registry, &map, true);
        assert_eq!(known(&registry), [1, 0, 1]);
        registry.end_leading(CELLS[2]);
        assert_eq!(known(&registry), [1, 0, 1], "the cell's group may stop after that report");
    }
}
