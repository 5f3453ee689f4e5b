//! Decides when a cell counts as lost, so that the cell map describes its pinned directories instead.
//!
//! *Pinned* directories are those on the way to a junction. The map has a copy of them, so that paths still lead to
//! the other cells while their own has no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::CellId;
use parking_lot::Mutex;

use crate::Namespace;
use crate::common::interrupt;

/// How long a query waits for a cell's leader before the map answers, apart from round trips.
const PATIENCE: Duration = Duration::from_secs(1);
/// The round trips of a new connection and a request.
const ROUND_TRIPS: u32 = 4;

/// When a query last waited in vain for each cell's leader.
#[derive(Debug, Default)]
pub(crate) struct Outage(Mutex<BTreeMap<CellId, Duration>>);

impl Outage {
    fn begin(&self, cell: CellId, now: Duration) {
        self.0.lock().insert(cell, now);
    }

    /// Whether a query has waited in vain for the cell's leader, and no leader has confirmed the session since. The
    /// last confirmation was `silence` ago.
    fn continues(&self, cell: CellId, now: Duration, silence: Duration) -> bool {
        self.0.lock().get(&cell).is_some_and(|begun| now.saturating_sub(silence) < *begun)
    }

    /// Whether a cell counts as lost. A cell behind a junction must also have stopped reporting.
    pub(crate) fn is_lost(&self, namespace: &Namespace, cell: CellId) -> bool {
        let now = namespace.clock().monotonic();
        self.continues(cell, now, leader_silence(namespace, cell))
            && (cell == CellId::ROOT || namespace.map().is_silent(cell, now))
    }

    /// Repeats `attempt` under a time limit, until it returns `true` for an answer or the cell is lost.
    pub(crate) fn ask_leader(
        &self,
        namespace: &Namespace,
        cell: CellId,
        mut attempt: impl FnMut() -> bool,
    ) -> LeaderOutcome {
        let mut patience = match namespace.open_client(CellId::ROOT) {
            Some(root) => PATIENCE + root.masters.timers().rtt_max() * ROUND_TRIPS,
            None if cell == CellId::ROOT => return LeaderOutcome::Lost,
            None => PATIENCE,
        };
        let now = || namespace.clock().monotonic();
        while !self.is_lost(namespace, cell) {
            let begun = now();
            if interrupt::within(patience, &mut attempt) {
                return LeaderOutcome::Finished;
            }
            let waited = now().saturating_sub(begun);
            // The attempt has failed before its time limit, or the leader has been silent throughout.
            if waited < patience || leader_silence(namespace, cell) >= waited {
                tracing::debug!(%cell, "the cell does not answer; the cell map may answer instead");
                self.begin(cell, now());
            }
            // Checked only now, so that callers whose limit is shorter than the patience also reveal an outage.
            if interrupt::check().is_err() {
                return LeaderOutcome::Finished;
            }
            if waited < patience && !self.is_lost(namespace, cell) {
                return LeaderOutcome::Failed;
            }
            // A leader that is alive may be waiting for another client, so the next attempt gets more time.
            patience = patience.saturating_mul(2);
        }
        LeaderOutcome::Lost
    }
}

/// How the attempts to ask a leader have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderOutcome {
    /// With an answer, or with the caller's interruption.
    Finished,
    /// With a failure that is no outage, which the caller must get.
    Failed,
    /// The cell counts as lost, so the cell map may answer.
    Lost,
}

/// Returns the time since a cell's leader last confirmed the session.
fn leader_silence(namespace: &Namespace, cell: CellId) -> Duration {
    namespace.open_client(cell).map_or(Duration::MAX, |client| client.masters.leader_silence())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn outage_lasts_until_a_leader_confirms_the_session() {
        let outage = Outage::default();
        assert!(!outage.continues(CellId::ROOT, 100 * SECOND, 100 * SECOND), "no query has failed");
        outage.begin(CellId::ROOT, 100 * SECOND);
        assert!(outage.continues(CellId::ROOT, 500 * SECOND, 401 * SECOND));
        assert!(!outage.continues(CellId::ROOT, 500 * SECOND, 399 * SECOND));
    }
}
