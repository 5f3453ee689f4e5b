//! The latest report of each cell's leader. This is soft state, which every master keeps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_meta::{CellMap, Junction, MetaState, Role};
use mooseng_protocol::health::{Completeness, installed_snapshot};
use mooseng_types::{CellId, MasterId};

/// The interval between the reports of a leader.
pub const REPORT_EVERY: Duration = Duration::from_millis(500);
/// The age at which a report no longer describes its cell.
pub const REPORT_STALE_AFTER: Duration = Duration::from_secs(3);
/// The maximum number of reports kept. It leaves space for cells that this master's copy of the map does not have yet.
const REPORTS_MAX: usize = 1024;

/// A cell's state, according to a leader that held its lease.
#[derive(Clone, PartialEq, Debug)]
pub struct CellReport {
    /// The cell.
    pub cell: CellId,
    /// The epoch of its group.
    pub epoch: u64,
    /// The leader's term.
    pub term: u64,
    /// The last entry that the leader has applied.
    pub applied_index: u64,
    /// The leader.
    pub leader: MasterId,
    /// The address at which others reach the leader.
    pub leader_address: String,
    /// The voters and learners.
    pub masters: Vec<CellMaster>,
    /// Whether the cell has its root directory.
    pub ready: bool,
    /// Its format version.
    pub level: u32,
    /// The number of inodes.
    pub inodes: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The bytes that its files use.
    pub used_bytes: u64,
    /// What it needs of servers, classes and clients; `None` for the root cell.
    pub dependencies: Option<super::Dependencies>,
    /// Its chunk totals, encoded for monitoring.
    pub chunk_health: Option<bytes::Bytes>,
    /// Its replication from each source, encoded for monitoring.
    pub sources: Vec<bytes::Bytes>,
    /// Its state as a member of a shared directory, encoded for monitoring.
    pub shared: Option<bytes::Bytes>,
    /// The node numbers of the members that do not answer the leader.
    pub unreachable: Vec<u64>,
    /// Whether it is empty and accepts no new objects, so that it can be removed.
    pub is_sealed: bool,
    /// The latest attempt at removal that it has accepted or refused.
    pub answered_attempt: u64,
    /// Its role in its junction.
    pub role: super::RoleReport,
}

/// A member of a cell's group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CellMaster {
    /// Its node number.
    pub number: u64,
    /// Its name.
    pub name: String,
    /// The address at which others reach it.
    pub address: String,
    /// Its region; empty if it has none.
    pub region: String,
    /// Whether it votes.
    pub voter: bool,
}

impl CellReport {
    /// Whether the master with this node number is a voter or learner.
    #[must_use]
    pub fn lists(&self, number: u64) -> bool {
        self.masters.iter().any(|master| master.number == number)
    }

    /// Returns whether the cell had all its data.
    #[must_use]
    #[doc(hidden)]
    pub fn completeness(&self) -> Completeness {
        self.chunk_health.as_deref().map_or(Completeness::Unknown, Completeness::of_encoded)
    }

    fn order(&self) -> (u64, u64, u64) {
        (self.epoch, self.term, self.applied_index)
    }
}

/// The latest report of each cell, including the root cell. Cloning copies no reports.
#[derive(Clone, Debug, Default)]
pub struct CellReports {
    /// Each report with its time of arrival.
    latest: Arc<BTreeMap<CellId, (CellReport, Duration)>>,
}

impl CellReports {
    /// Returns a cell's latest report, however old. Use it for hints only.
    #[must_use]
    pub fn latest(&self, cell: CellId) -> Option<&CellReport> {
        self.latest.get(&cell).map(|(report, _)| report)
    }

    /// Returns a cell's report unless it is stale. `None` means that the cell's state is unknown.
    #[must_use]
    pub fn fresh(&self, cell: CellId, now: Duration) -> Option<&CellReport> {
        if self.age(cell, now)? < REPORT_STALE_AFTER { self.latest(cell) } else { None }
    }

    /// Returns whether a cell has all its data, according to a recent report.
    #[must_use]
    #[doc(hidden)]
    pub fn completeness(&self, cell: CellId, now: Duration) -> Completeness {
        self.fresh(cell, now).map_or(Completeness::Unknown, CellReport::completeness)
    }

    /// Returns the time since a cell's latest report arrived.
    #[must_use]
    pub fn age(&self, cell: CellId, now: Duration) -> Option<Duration> {
        self.latest.get(&cell).map(|(_, arrived)| now.saturating_sub(*arrived))
    }

    /// Iterates over the latest reports, however old.
    pub fn iter(&self) -> impl Iterator<Item = &CellReport> {
        self.latest.values().map(|(report, _)| report)
    }

    /// Keeps a report unless a later one is known. Returns whether it was kept.
    pub(crate) fn record(&mut self, report: CellReport, now: Duration) -> bool {
        let is_wanted = match self.latest(report.cell) {
            Some(known) => known.order() <= report.order(),
            None => self.latest.len() < REPORTS_MAX,
        };
        if is_wanted {
            Arc::make_mut(&mut self.latest).insert(report.cell, (report, now));
        }
        is_wanted
    }

    /// Drops the reports of the cells for which `keep` is false.
    pub(crate) fn retain(&mut self, keep: impl Fn(CellId) -> bool) {
        if !self.latest.keys().all(|cell| keep(*cell)) {
            Arc::make_mut(&mut self.latest).retain(|cell, _| keep(*cell));
        }
    }
}

impl CellReports {
    /// Whether `cell` has the present state of `source` with all its data. An acknowledgement alone does not show that.
    pub(crate) fn can_replace(&self, cell: CellId, source: &MetaState, now: Duration) -> bool {
        let base = source.cuts().snapshots().subscriber(cell).and_then(|subscriber| subscriber.base);
        source.cells().is_caught_up(cell)
            && base.is_some_and(|base| self.can_read(cell, (source.cell(), base.raw()), now))
    }

    /// Whether one fresh report shows both that `cell` has installed this snapshot of `source` or a later one, and that
    /// it lacks no data.
    pub(crate) fn can_read(&self, cell: CellId, (source, snapshot): (CellId, u64), now: Duration) -> bool {
        self.fresh(cell, now).is_some_and(|report| {
            report.sources.iter().any(|status| installed_snapshot(status, source) >= Some(snapshot))
                && report.completeness().is_complete()
        })
    }

    /// Returns the role that is in force for a junction: the greatest in the map or in any report, however old. A role
    /// names the junction's primary, and does not count if that cell is not in the map. Returns `None` for a shared
    /// directory, which has no primary.
    #[must_use]
    pub fn greatest_role(&self, map: &CellMap, junction: &Junction) -> Option<Role> {
        let reported = map
            .cells_of(junction.id)
            .filter_map(|cell| self.latest(cell.id))
            .map(|report| report.role.state.role);
        let valid =
            reported.filter(|role| map.cell(role.primary).is_some_and(|cell| cell.junction == junction.id));
        Some(valid.fold(junction.role()?, Role::max))
    }
}
