//! Which member of a shared directory a client uses (docs/design/shared-directories.md). Pure.
//!
//! A shared directory has several writable cells, its *members*, and no primary. They lag behind each other, so a
//! client that changed members would miss its own recent writes. It therefore keeps its choice.

use std::time::Duration;

use mooseng_types::CellId;

use super::roles::{Access, REPORT_AGE_MAX_MS};
use super::{Cell, CellMap};

impl CellMap {
    /// Whether a cell is a member of a shared directory.
    pub(crate) fn is_shared(&self, cell: CellId) -> bool {
        self.junction_of(cell).is_some_and(|junction| junction.primary.is_none())
    }

    /// Settles the member of each shared directory. The choice in `previous` stands while that member exists, unless the
    /// client's region gets a complete member. `latency` returns the round-trip time to a master, if it is known.
    pub(crate) fn choose_members(
        &mut self,
        previous: &Self,
        region: &str,
        latency: impl Fn(&str) -> Option<Duration>,
    ) {
        let choose = |junction: u32| {
            let members = || self.cells.iter().filter(move |(_, cell)| cell.junction == junction);
            let own = members().find(|(_, cell)| !region.is_empty() && cell.region == region);
            let kept = previous.members.get(&junction).filter(|id| self.cells.contains_key(id));
            let complete_own = own.filter(|(_, cell)| is_complete(cell)).map(|(id, _)| id);
            if let Some(id) = complete_own.or(kept) {
                return Some((junction, *id));
            }
            if own.is_some_and(|(_, cell)| cell.reported.is_none()) {
                // The region's own member has not reported yet. Nothing is settled, so it is used until its first
                // report shows whether it has the data.
                return None;
            }
            let at_ms = |cell: &Cell| cell.reported.map_or(i64::MIN, |report| report.at_ms);
            let newest = members().map(|(_, cell)| at_ms(cell)).max()?;
            // Members whose reports are recent come first, and among them the nearest.
            let rank = |cell: &Cell| {
                let nearest = cell.masters.iter().filter_map(|master| latency(&master.address)).min();
                let is_silent = newest.saturating_sub(at_ms(cell)) > REPORT_AGE_MAX_MS;
                (is_silent, nearest.unwrap_or(Duration::MAX))
            };
            let best = members().filter(|(_, cell)| is_complete(cell)).min_by_key(|(_, cell)| rank(cell));
            best.map(|(id, _)| (junction, *id))
        };
        let shared = self.junctions.values().filter(|junction| junction.primary.is_none());
        self.members = shared.filter_map(|junction| choose(junction.id)).collect();
    }

    /// Returns what a client may do in a member. One that is being removed has its clients flush, and then holds changes.
    pub(super) fn member_access(&self, cell: CellId) -> Access {
        match self.role(cell).map(|role| (role.flush_attempt, role.is_writable)) {
            Some((Some(attempt), _)) => Access::Flushing(attempt),
            Some((None, false)) => Access::Switching,
            Some((None, true)) | None => Access::Writable,
        }
    }
}

/// Whether a member has reported, and has the whole tree. One that reports no role counts as complete.
fn is_complete(cell: &Cell) -> bool {
    cell.reported.is_some_and(|report| report.role.is_none_or(|role| role.is_complete))
}

#[cfg(test)]
mod tests {
    use mooseng_types::InodeId;

    use super::*;
    use crate::pure::cell_map::roles::{Reported, Role};
    use crate::pure::cell_map::{CellMaster, Junction};

    const ROLE: Role = Role {
        generation: 0,
        primary: CellId::ROOT,
        is_complete: true,
        is_writable: true,
        flush_attempt: None,
    };

    /// Each member is given by its number, its region, the time of its report, and whether it is complete.
    fn map(members: &[(u16, &str, i64, bool)]) -> CellMap {
        let cell = |&(id, region, at_ms, is_complete): &(u16, &str, i64, bool)| {
            let reported =
                Reported { at_ms, role: Some(Role { is_complete, ..ROLE }), ..Reported::default() };
            let masters = vec![CellMaster { address: region.into(), region: region.into(), is_voter: true }];
            (
                CellId::from_raw(id),
                Cell { junction: 4, region: region.into(), masters, reported: Some(reported) },
            )
        };
        let junction =
            Junction { id: 4, inode: InodeId::ROOT, path: "/a".into(), primary: None, generation: 0 };
        CellMap {
            junctions: [(4, junction)].into(),
            cells: members.iter().map(cell).collect(),
            ..CellMap::default()
        }
    }

    /// Returns the member that a client in the north uses after each map, given the region that answers fastest.
    fn choices(steps: &[(&CellMap, &str)]) -> Vec<u16> {
        let mut known = CellMap::default();
        let step = |&(next, nearest): &(&CellMap, &str)| {
            let mut next = next.clone();
            next.choose_members(&known, "north", |address| {
                Some(Duration::from_millis((address != nearest).into()))
            });
            known = next;
            known.choose(4, "north", false).unwrap().raw()
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn nearest_member_is_kept_until_it_is_removed() {
        let both = map(&[(4, "east", 0, true), (5, "west", 0, true)]);
        let silent = map(&[(4, "east", 60_000, true), (5, "west", 0, true)]);
        let leaving = map(&[(4, "east", 0, true), (5, "west", 0, false)]);
        let gone = map(&[(4, "east", 0, true)]);
        let steps =
            [(&both, "west"), (&both, "east"), (&silent, "east"), (&leaving, "east"), (&gone, "west")];
        assert_eq!(choices(&steps), [5, 5, 5, 5, 4]);
        assert_eq!(choices(&[(&silent, "west")]), [4], "a new client avoids a silent member");
    }

    #[test]
    fn own_member_is_used_once_complete_and_never_given_up() {
        let joining = map(&[(4, "east", 0, true), (6, "north", 0, false)]);
        let joined = map(&[(4, "east", 0, true), (6, "north", 0, true)]);
        let silent = map(&[(4, "east", 60_000, true), (6, "north", 0, true)]);
        assert_eq!(choices(&[(&joining, "north"), (&joined, "east"), (&silent, "east")]), [4, 6, 6]);
    }

    #[test]
    fn leaving_member_flushes_and_then_holds_changes() {
        let id = CellId::from_raw(4);
        let access = |role| {
            let mut map = map(&[(4, "east", 0, true)]);
            map.cells.get_mut(&id).unwrap().reported.as_mut().unwrap().role = Some(role);
            map.access(id, "west", true)
        };
        let roles = [ROLE, Role { flush_attempt: Some(2), ..ROLE }, Role { is_writable: false, ..ROLE }];
        assert_eq!(roles.map(access), [Access::Writable, Access::Flushing(2), Access::Switching]);
    }
}
