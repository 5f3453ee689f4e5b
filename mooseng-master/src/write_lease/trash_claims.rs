//! Tracks what this master's writers claim from the trash of other cells, which share the chunkservers.
//!
//! A claim names a server that lacks space, and the time since which a writer has waited for it. A cell purges files
//! with data on that server, or answers that its trash is exhausted. An answer covers only the claims up to its time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{CellId, ServerId};

/// The shortest interval between two messages. A lost one is repeated because its writers ask again.
const SEND_EVERY: Duration = Duration::from_millis(100);

/// The claims. Their number is bounded by the servers, and that of the answers by the cells times the servers.
#[derive(Debug, Default)]
pub(crate) struct TrashClaims {
    /// For each cell that can answer, and each server: the time of the latest claim for which the cell's trash had
    /// nothing.
    exhausted: BTreeMap<CellId, BTreeMap<ServerId, Duration>>,
    /// The unsent claims, each with the time since which its latest writer waits.
    unsent: BTreeMap<ServerId, Duration>,
    next_send: Duration,
}

impl TrashClaims {
    /// Sets the cells that can answer: those that have not been silent for long. No writer waits for any other cell.
    pub(crate) fn follow_cells(&mut self, cells: &BTreeSet<CellId>) {
        self.exhausted.retain(|cell, _| cells.contains(cell));
        for cell in cells {
            self.exhausted.entry(*cell).or_default();
        }
    }

    /// Whether any cell but `own` can answer.
    pub(crate) fn has_other_cells(&self, own: CellId) -> bool {
        self.exhausted.keys().any(|cell| *cell != own)
    }

    /// Claims space on a server from all cells but `own`. Returns whether one of them may still free some.
    pub(crate) fn claim(&mut self, own: CellId, server: ServerId, since: Duration) -> bool {
        let is_open = self.exhausted.iter().any(|(cell, answers)| {
            *cell != own && answers.get(&server).is_none_or(|answered| *answered < since)
        });
        if is_open {
            let latest = self.unsent.entry(server).or_default();
            *latest = since.max(*latest);
        }
        is_open
    }

    /// Returns the claims to send now.
    pub(crate) fn take_due(&mut self, now: Duration) -> BTreeMap<ServerId, Duration> {
        if self.unsent.is_empty() || now < self.next_send {
            return BTreeMap::new();
        }
        self.next_send = now + SEND_EVERY;
        std::mem::take(&mut self.unsent)
    }

    /// Records that a cell has nothing on a server for the writers that have waited since this time.
    pub(crate) fn record_answer(&mut self, cell: CellId, server: ServerId, since: Duration) {
        if let Some(answers) = self.exhausted.get_mut(&cell) {
            let answered = answers.entry(server).or_default();
            *answered = since.max(*answered);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: CellId = CellId::ROOT;
    const OTHER: CellId = CellId::from_raw(1);
    const SERVER: ServerId = ServerId::from_raw(7);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn claim_stays_open_until_every_other_cell_has_answered_it_or_is_silent() {
        let mut claims = TrashClaims::default();
        claims.follow_cells(&[OWN].into());
        assert!(!claims.claim(OWN, SERVER, SECOND));

        claims.follow_cells(&[OWN, OTHER].into());
        assert!(claims.claim(OWN, SERVER, SECOND));
        assert_eq!(claims.take_due(SECOND), [(SERVER, SECOND)].into());
        claims.record_answer(OTHER, SERVER, SECOND);
        assert!(!claims.claim(OWN, SERVER, SECOND));
        assert!(claims.claim(OWN, SERVER, 2 * SECOND), "a file may have been deleted since that answer");

        claims.follow_cells(&[OWN].into());
        assert!(!claims.claim(OWN, SERVER, 2 * SECOND));
    }
}
