//! All groups of a process.

use std::collections::BTreeMap;

use mooseng_types::{CellId, InodeId, MasterId, SessionId};

use super::{CellReports, Group, Unready};

/// The groups that a process hosts, by their cells. The root's is always among them.
#[derive(Debug)]
pub struct Groups {
    root: Group,
    others: BTreeMap<CellId, Group>,
    reports: CellReports,
}

impl Groups {
    /// Creates the set from the root group and the others.
    #[must_use]
    pub fn new(root: Group, others: impl IntoIterator<Item = Group>) -> Self {
        let mut groups = Self {
            root,
            others: others.into_iter().map(|group| (group.cell(), group)).collect(),
            reports: CellReports::default(),
        };
        // Before its restart, this master may have used the longer timers for distant regions. It then stays out of
        // elections until the promises not to vote that it made under them have expired.
        if groups.root.regional.was_stretched {
            for group in groups.iter_mut() {
                group.region_handler().outwait_promises();
            }
        }
        groups
    }

    /// Returns the group of the root directory.
    #[must_use]
    pub fn root(&self) -> &Group {
        &self.root
    }

    /// Returns the group of a cell.
    #[must_use]
    pub fn get(&self, cell: CellId) -> Option<&Group> {
        if cell == self.root.cell() { Some(&self.root) } else { self.others.get(&cell) }
    }

    /// Returns the group of a cell mutably.
    pub fn get_mut(&mut self, cell: CellId) -> Option<&mut Group> {
        if cell == self.root.cell() { Some(&mut self.root) } else { self.others.get_mut(&cell) }
    }

    /// Returns the group of the root directory mutably.
    pub fn root_mut(&mut self) -> &mut Group {
        &mut self.root
    }

    /// Iterates over all groups except the root group.
    pub fn others(&self) -> impl Iterator<Item = &Group> {
        self.others.values()
    }

    /// Iterates over all groups, the root group first.
    pub fn iter(&self) -> impl Iterator<Item = &Group> {
        std::iter::once(&self.root).chain(self.others.values())
    }

    /// Iterates mutably over all groups.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        std::iter::once(&mut self.root).chain(self.others.values_mut())
    }

    /// Returns the latest reports of all cells, also of those that this master does not host.
    #[must_use]
    pub fn reports(&self) -> &CellReports {
        &self.reports
    }

    /// Adds the group of a cell other than the root cell.
    pub(crate) fn insert(&mut self, group: Group) {
        self.others.insert(group.cell(), group);
    }

    /// Removes and returns the group of a cell other than the root cell.
    pub(crate) fn remove(&mut self, cell: CellId) -> Option<Group> {
        self.others.remove(&cell)
    }

    /// Drops the reports of the cells that the map lists as removed.
    pub(crate) fn forget_removed_cells(&mut self) {
        let map = self.root.state().cell_map();
        self.reports.retain(|cell| !map.was_removed(cell));
    }

    pub(crate) fn reports_mut(&mut self) -> &mut CellReports {
        &mut self.reports
    }

    /// Returns the last known leader of a cell.
    #[must_use]
    pub fn leader_of(&self, cell: CellId) -> Option<MasterId> {
        let known =
            self.get(cell).filter(|group| !group.is_removed()).and_then(|group| group.node().leader());
        known.or_else(|| Some(self.reports.latest(cell)?.leader))
    }

    /// Returns this master and the members of all its groups, with one incarnation of each. While the root cell's store
    /// is missing or damaged, the members that other masters have reported count too.
    pub(crate) fn all_masters(&self) -> Vec<MasterId> {
        let members = self.iter().flat_map(|group| &group.members().members).map(|member| member.id);
        let reported: &[_] =
            if self.root.storage().needs_store() { &self.root.membership.reported_members } else { &[] };
        // Of several incarnations with one number, the last in this chain wins.
        let by_number: BTreeMap<u64, MasterId> = reported
            .iter()
            .map(|(id, _)| *id)
            .chain(members)
            .chain([self.root.config().id])
            .map(|id| (id.number(), id))
            .collect();
        by_number.into_values().collect()
    }

    /// Calls `with` for each group, the root's first. Its second argument is the root group, or `None` in the call for
    /// the root group itself.
    pub(crate) fn each_with_root(&mut self, mut with: impl FnMut(&mut Group, Option<&Group>)) {
        with(&mut self.root, None);
        for group in self.others.values_mut() {
            with(group, Some(&self.root));
        }
    }

    /// Returns the group that serves a cell.
    pub(crate) fn of(&self, cell: CellId) -> Result<&Group, Unready> {
        self.get(cell).ok_or(Unready::OtherCell(cell))
    }

    /// Returns the group that allocated an inode.
    pub(crate) fn of_inode(&self, inode: InodeId) -> Result<&Group, Unready> {
        self.of(inode.cell())
    }

    /// Returns the group that opened a session.
    pub(crate) fn of_session(&self, session: SessionId) -> Result<&Group, Unready> {
        self.of(session.cell())
    }

    /// Whether this master leads any of them.
    pub(crate) fn lead_any(&self) -> bool {
        self.iter().any(Group::leads)
    }
}
