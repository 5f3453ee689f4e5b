//! Which cell of a junction a client enters, and what it may do there (docs/design/mirrors.md). Pure.

use std::time::Duration;

use mooseng_types::CellId;

use super::CellMap;

/// A cell that is not the primary is given up once its reports are this much older than the primary's.
const SILENCE_MAX_MS: i64 = 15_000;
/// A primary whose report is older than this may have been replaced.
pub(super) const REPORT_AGE_MAX_MS: i64 = 3000;

/// What a cell's leader last reported. Times are milliseconds on the client's monotonic clock, and may precede its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Reported {
    /// The cell's epoch, term and applied index, which order its reports.
    pub(crate) position: (u64, u64, u64),
    pub(crate) at_ms: i64,
    /// `None` if the cell has never had a mirror.
    pub(crate) role: Option<Role>,
    /// A mirror has every change that its source had at this time.
    pub(crate) recovery_point_ms: Option<i64>,
}

/// A cell's own view of its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Role {
    pub(crate) generation: u64,
    pub(crate) primary: CellId,
    /// The cell is active, and has a complete tree.
    pub(crate) is_complete: bool,
    pub(crate) is_writable: bool,
    /// Set while the cell waits for its clients to flush.
    pub(crate) flush_attempt: Option<u64>,
}

/// What a client may do in a cell.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Access {
    #[default]
    Writable,
    /// The cell is about to become a mirror: flush everything, hold new changes, and acknowledge this attempt.
    Flushing(u64),
    /// The outcome of a switch is open. Changes wait for it.
    Switching,
    /// Changes fail with `EROFS`.
    Mirror,
    /// The junction leads to another cell. Changes fail with `ESTALE`, so that the kernel resolves the path again.
    Superseded,
    /// Also superseded, and without a leader. All requests fail with `ESTALE`.
    Lost,
}

/// Converts a time on the monotonic clock.
pub(crate) fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

impl CellMap {
    /// Takes over the later reports and roles of another copy, whatever its version: a promotion needs no root cell.
    pub(crate) fn absorb(&mut self, other: &Self) {
        for (id, cell) in &mut self.cells {
            let own = cell.reported;
            let theirs = other.cells.get(id).and_then(|cell| cell.reported);
            // Of two equal reports `max_by_key` chooses the last, which is this map's own.
            cell.reported =
                theirs.into_iter().chain(cell.reported).max_by_key(|report| (report.position, report.at_ms));
            if cell.reported != own {
                self.roots.remove(id);
                self.roots.extend(other.roots.get(id).map(|root| (*id, root.clone())));
            }
        }
        // Each junction takes the primary with the highest generation that this map, the other map or any of its cells'
        // reports name. A primary that this map does not list as a cell is ignored.
        for (id, junction) in &mut self.junctions {
            let Some(primary) = junction.primary else { continue };
            let members = self.cells.values().filter(|cell| cell.junction == *id);
            let reported =
                members.filter_map(|cell| cell.reported?.role).map(|role| (role.generation, role.primary));
            let listed =
                other.junctions.get(id).and_then(|junction| Some((junction.generation, junction.primary?)));
            let known = reported.chain(listed).filter(|(_, cell)| self.cells.contains_key(cell));
            let (generation, primary) = known.fold((junction.generation, primary), Ord::max);
            junction.generation = generation;
            junction.primary = Some(primary);
        }
    }

    /// Returns the cell that a client in `region` enters at a junction. With `mirrors` that is the region's mirror, if it
    /// is complete and has a leader. At a shared directory it is the member that the client which read this map has
    /// settled on. Otherwise it is [`CellMap::cell_for`].
    #[must_use]
    pub fn choose(&self, junction: u32, region: &str, mirrors: bool) -> Option<CellId> {
        if let Some(member) = self.members.get(&junction) {
            return Some(*member);
        }
        let is_usable =
            |id: &CellId| self.role(*id).is_some_and(|role| role.is_complete) && !self.is_lost(*id);
        let local = self.cells.iter().filter(|(_, cell)| cell.junction == junction && cell.region == region);
        if mirrors
            && !region.is_empty()
            && let Some(mirror) = local.map(|(id, _)| *id).find(is_usable)
        {
            return Some(mirror);
        }
        self.cell_for(junction, region)
    }

    /// Returns what a client with these settings may do in a cell.
    pub(crate) fn access(&self, cell: CellId, region: &str, mirrors: bool) -> Access {
        if cell != CellId::ROOT && self.cell(cell).is_none() {
            return Access::Superseded;
        }
        let Some(junction) = self.junction_of(cell) else { return Access::Writable };
        let Some(primary) = junction.primary else { return self.member_access(cell) };
        let role = self.role(cell);
        // A flush that the cell has asked for under an earlier generation no longer counts.
        let current = role.filter(|role| role.generation >= junction.generation);
        match current.and_then(|role| role.flush_attempt) {
            _ if self.is_lost(cell) => Access::Lost,
            Some(attempt) => Access::Flushing(attempt),
            None if primary == cell && role.is_none_or(|role| role.is_writable) => Access::Writable,
            None if primary == cell => Access::Switching,
            None if self.choose(junction.id, region, mirrors) == Some(cell) => Access::Mirror,
            None => Access::Superseded,
        }
    }

    /// Returns a mirror's recovery point.
    pub(crate) fn recovery_point_ms(&self, cell: CellId) -> Option<i64> {
        self.cell(cell)?.reported?.recovery_point_ms
    }

    /// Whether a primary with mirrors is silent, so that another master may know of a promotion.
    pub(crate) fn has_silent_primary(&self, now: Duration) -> bool {
        self.cells.keys().filter_map(|cell| self.source_of(*cell)).any(|source| self.is_silent(source, now))
    }

    /// Whether a cell has no recent report.
    pub(crate) fn is_silent(&self, cell: CellId, now: Duration) -> bool {
        self.reported_at(cell).is_none_or(|at_ms| at_ms < millis(now) - REPORT_AGE_MAX_MS)
    }

    pub(super) fn role(&self, cell: CellId) -> Option<Role> {
        self.cell(cell)?.reported?.role
    }

    fn reported_at(&self, cell: CellId) -> Option<i64> {
        Some(self.cell(cell)?.reported?.at_ms)
    }

    /// Returns the primary of a cell's junction, unless it is the cell itself.
    fn source_of(&self, cell: CellId) -> Option<CellId> {
        self.junction_of(cell)?.primary.filter(|primary| *primary != cell)
    }

    /// Whether a cell's last report is much older than its primary's. The reports are compared with each other and not
    /// with the clock, so that a client that reaches no master gives up no cell.
    fn is_lost(&self, cell: CellId) -> bool {
        let Some(primary) = self.source_of(cell) else { return false };
        let Some(primary_ms) = self.reported_at(primary) else { return false };
        self.reported_at(cell).is_some_and(|own_ms| primary_ms.saturating_sub(own_ms) > SILENCE_MAX_MS)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::InodeId;

    use super::*;
    use crate::pure::cell_map::{Cell, Junction};

    const EAST: CellId = CellId::from_raw(4);
    const WEST: CellId = CellId::from_raw(5);

    /// The primary is in the east, and its mirror in the west.
    fn map() -> CellMap {
        let cell = |region: &str, is_writable| {
            let role =
                Role { generation: 1, primary: EAST, is_complete: true, is_writable, flush_attempt: None };
            let reported = Some(Reported { role: Some(role), ..Reported::default() });
            Cell { junction: 4, region: region.into(), masters: Vec::new(), reported }
        };
        let junction =
            Junction { id: 4, inode: InodeId::ROOT, path: "/a".into(), primary: Some(EAST), generation: 1 };
        CellMap {
            junctions: [(4, junction)].into(),
            cells: [(EAST, cell("east", true)), (WEST, cell("west", false))].into(),
            ..CellMap::default()
        }
    }

    /// Returns the map after a cell's next report.
    fn after(known: &CellMap, cell: CellId, at_ms: i64, change: impl FnOnce(&mut Role)) -> CellMap {
        let mut next = known.clone();
        let reported = next.cells.get_mut(&cell).unwrap().reported.as_mut().unwrap();
        reported.position.2 += 1;
        reported.at_ms = at_ms;
        change(reported.role.as_mut().unwrap());
        next.absorb(known);
        next
    }

    fn promote_west(role: &mut Role) {
        role.generation = 2;
        role.primary = WEST;
        role.is_writable = true;
    }

    #[test]
    fn local_mirror_is_chosen_only_if_wanted_complete_and_alive() {
        assert_eq!(
            ["east", "west", "north", ""].map(|region| map().choose(4, region, true).unwrap()),
            [EAST, WEST, EAST, EAST]
        );
        assert_eq!(map().access(WEST, "west", true), Access::Mirror);
        assert_eq!(map().choose(4, "west", false), Some(EAST));
        assert_eq!(
            after(&map(), WEST, 0, |role| role.is_complete = false).choose(4, "west", true),
            Some(EAST)
        );
        assert_eq!(after(&map(), EAST, 20_000, |_| {}).choose(4, "west", true), Some(EAST));
        let isolated = after(&map(), WEST, 20_000, |_| {});
        assert_eq!(isolated.choose(4, "west", true), Some(WEST));
        assert_eq!(isolated.access(EAST, "east", true), Access::Writable, "a silent primary is waited for");
        assert!(
            isolated.has_silent_primary(Duration::from_secs(20)) && !map().has_silent_primary(Duration::ZERO)
        );
    }

    #[test]
    fn promotion_needs_neither_old_primary_nor_root_cell() {
        let promoted = after(&map(), WEST, 5000, promote_west);
        let mut newer_but_uninformed = CellMap { version: (1, 99), ..map() };
        newer_but_uninformed.absorb(&promoted);
        for known in [&promoted, &newer_but_uninformed] {
            assert_eq!(known.choose(4, "north", true), Some(WEST));
            assert_eq!(known.access(WEST, "west", true), Access::Writable);
            assert_eq!(known.access(EAST, "east", true), Access::Mirror);
            assert_eq!(known.access(EAST, "north", true), Access::Superseded);
        }
        let later = after(&promoted, WEST, 20_000, |_| {});
        assert_eq!(
            (later.access(EAST, "east", true), later.choose(4, "east", true)),
            (Access::Lost, Some(WEST))
        );
    }

    #[test]
    fn removal_of_a_cell_admits_no_held_change() {
        let access = [EAST, CellId::ROOT].map(|cell| CellMap::default().access(cell, "east", true));
        assert_eq!(access, [Access::Superseded, Access::Writable]);
    }

    #[test]
    fn late_report_does_not_end_a_flush() {
        let flushing = after(&map(), EAST, 0, |role| role.flush_attempt = Some(7));
        let mut late = map();
        late.absorb(&flushing);
        assert_eq!(late.access(EAST, "east", true), Access::Flushing(7));
        let aborted = after(&flushing, EAST, 0, |role| role.flush_attempt = None);
        assert_eq!(aborted.access(EAST, "east", true), Access::Writable);
        let frozen = after(&aborted, EAST, 0, |role| role.is_writable = false);
        assert_eq!(frozen.access(EAST, "east", true), Access::Switching);
    }
}
