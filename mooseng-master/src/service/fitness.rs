//! Finds the masters that cannot serve although the other masters reach them, and makes such a leader give way
//! (`docs/design/masters.md`).
//!
//! The witnesses are chunkservers, which send heartbeats to every master, and clients, which keep asking the followers
//! when they cannot reach the leader. Neither needs to know of this. `contacts` records the clients, `reports` holds what
//! the masters tell each other, `judge` decides, and `unreached` keeps the evidence after the decision.

pub(super) mod contacts;
pub(super) mod judge;
pub(super) mod reports;
#[cfg(test)]
mod tests;
pub(super) mod unreached;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::CellId;

use self::judge::FitnessCheck;
use self::reports::Reports;

/// This master's knowledge of which masters can serve.
#[derive(Debug, Default)]
pub(crate) struct Fitness {
    pub(super) reports: Reports,
    pub(super) judges: BTreeMap<CellId, FitnessCheck>,
    pub(super) next_poll: Duration,
    pub(super) polls: u64,
}

impl Fitness {
    /// Whether the links between the masters must be tested with large packets.
    ///
    /// If a leader's port loses them, keep-alives and heartbeats pass, and only the clients that are at work notice. One
    /// such client is too few to depose it, but enough for a test. The padding stalls the faulty master's links, as its
    /// next large log entry would, and the others elect a leader.
    pub(super) fn needs_padding(&self) -> bool {
        let mut cells = self.reports.iter().flat_map(|(_, report)| &report.cells);
        cells.any(|cell| !cell.redirected_requests.is_empty())
            || self.judges.values().any(|judge| judge.loses_entries)
    }
}
