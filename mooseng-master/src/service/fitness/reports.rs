//! The masters' current reports on their fitness, and which masters they show to be unfit. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::Member;
use mooseng_protocol::schema::{CellFitness, FitnessReport, UnfitMaster};
use mooseng_types::{CellId, MasterId};

use crate::group::REPORT_STALE_AFTER;

/// The most reports that are kept. No cluster has as many masters.
const REPORTS_MAX: usize = 1024;
/// A master counts as cut off once most chunkservers have failed to reach it for this long. A shorter gap is normal:
/// they reconnect to each master separately, after pauses of up to 3 s, and reports are a second old.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Received {
    report: FitnessReport,
    at: Duration,
    /// Since when most of the chunkservers that reach another master have not reached this one.
    outnumbered_since: Option<Duration>,
}

/// The current reports, including this master's. There are none while no master has a concern.
#[derive(Debug, Default)]
pub(in crate::service) struct Reports {
    received: BTreeMap<MasterId, Received>,
    /// When the padding of each master last arrived. Padding is a large message that tests whether a link carries large
    /// packets.
    paddings: BTreeMap<MasterId, Duration>,
}

impl Reports {
    pub(in crate::service) fn record(&mut self, from: MasterId, report: FitnessReport, now: Duration) {
        if self.received.len() < REPORTS_MAX {
            let received = self.received.entry(from).or_default();
            received.report = report;
            received.at = now;
        }
    }

    pub(in crate::service) fn record_padding(&mut self, from: MasterId, now: Duration) {
        if self.paddings.len() < REPORTS_MAX {
            self.paddings.insert(from, now);
        }
    }

    /// Drops the stale reports, and compares the others.
    pub(in crate::service) fn tick(&mut self, now: Duration) {
        self.received.retain(|_, received| now < received.at + REPORT_STALE_AFTER);
        self.paddings.retain(|_, arrived| now < *arrived + REPORT_STALE_AFTER);
        let most = self.most_chunkservers();
        for received in self.received.values_mut() {
            if is_outnumbered(&received.report, most) && !received.report.is_busy {
                received.outnumbered_since.get_or_insert(now);
            } else {
                received.outnumbered_since = None;
            }
        }
    }

    pub(in crate::service) fn iter(&self) -> impl Iterator<Item = (MasterId, &FitnessReport)> {
        self.received.iter().map(|(id, received)| (*id, &received.report))
    }

    /// Returns the masters whose padding has just arrived.
    pub(in crate::service) fn padded_by(&self) -> Vec<u64> {
        self.paddings.keys().map(|id| id.raw()).collect()
    }

    /// Returns the number of chunkservers that reach a master; 0 if it does not report.
    pub(in crate::service) fn chunkservers(&self, master: MasterId) -> u32 {
        self.received.get(&master).map_or(0, |received| received.report.chunkservers)
    }

    fn most_chunkservers(&self) -> u32 {
        self.iter().map(|(_, report)| report.chunkservers).max().unwrap_or(0)
    }

    pub(in crate::service) fn of_cell(&self, master: MasterId, cell: CellId) -> Option<&CellFitness> {
        self.received.get(&master)?.report.cells.iter().find(|entry| entry.cell == u32::from(cell.raw()))
    }

    /// Whether most chunkservers have failed to reach a master for a while, although they run.
    pub(in crate::service) fn is_cut_off(&self, master: MasterId, now: Duration) -> bool {
        let since = self.received.get(&master).and_then(|received| received.outnumbered_since);
        since.is_some_and(|since| now >= since + CUT_OFF_AFTER)
    }

    pub(in crate::service) fn has_wrong_clock(&self, master: MasterId) -> bool {
        self.received.get(&master).is_some_and(|received| received.report.clock_error_s > 0)
    }

    /// Whether a master is known to be unable to serve a cell.
    pub(in crate::service) fn is_unfit(&self, master: MasterId, cell: CellId, now: Duration) -> bool {
        self.is_cut_off(master, now)
            || self.has_wrong_clock(master)
            || self
                .of_cell(master, cell)
                .is_some_and(|entry| entry.unreached_clients > 0 || entry.loses_entries)
    }

    /// Whether a master's report shows that it can serve a cell. A master of an earlier release sends none.
    pub(in crate::service) fn is_fit(&self, master: MasterId, cell: CellId, now: Duration) -> bool {
        let Some(received) = self.received.get(&master) else { return false };
        !is_outnumbered(&received.report, self.most_chunkservers()) && !self.is_unfit(master, cell, now)
    }

    /// Describes the members that cannot serve some cell.
    pub(in crate::service) fn unfit_masters(&self, members: &[Member], now: Duration) -> Vec<UnfitMaster> {
        let mut unfit = Vec::new();
        for member in members {
            let Some(Received { report, .. }) = self.received.get(&member.id) else { continue };
            let mut master = UnfitMaster {
                clock_error_s: report.clock_error_s,
                unreached_clients: report.cells.iter().map(|cell| cell.unreached_clients).max().unwrap_or(0),
                loses_entries: report.cells.iter().any(|cell| cell.loses_entries),
                ..UnfitMaster::default()
            };
            if self.is_cut_off(member.id, now) {
                master.chunkservers = report.chunkservers;
                master.chunkservers_elsewhere = self.most_chunkservers();
            }
            // All fields are still zero or false if the master has no fault.
            if master != UnfitMaster::default() {
                unfit.push(UnfitMaster {
                    name: member.name.clone(),
                    address: member.address.clone(),
                    ..master
                });
            }
        }
        unfit
    }
}

/// Whether a master is reached by fewer than half as many chunkservers as the best connected one, which has `most`.
fn is_outnumbered(report: &FitnessReport, most: u32) -> bool {
    most > report.chunkservers.saturating_mul(2)
}
