//! Tells a copy that is lost or stale from one whose report is still on its way.
//!
//! A server reports a new version with its next heartbeat. The reports on a chunk that changes hands several times a
//! second are thus always behind its row. Such a copy counts as good while it keeps up: it must reach each version that
//! an assessment has seen in the row within the report lag.

use std::time::Duration;

use mooseng_types::{ChunkId, ReplicaId, ServerId};

use super::expectations::Expectation;
use super::{ChunkView, CopyState, Inspector};

fn seems_old(state: CopyState) -> bool {
    matches!(state, CopyState::Lost | CopyState::Stale { .. })
}

impl Inspector<'_> {
    /// Counts a listed copy that seems lost or stale as good, if its report may still be on its way.
    pub(super) fn allow_for_reports(self, chunk: ChunkId, view: &mut ChunkView) {
        for (server, state) in view.listed.iter_mut().filter(|(_, state)| seems_old(*state)) {
            let is_in_time = || match self.unmet(chunk, *server) {
                Some(expected) => self.mono < expected.due,
                None => !self.is_known_lost(chunk),
            };
            if self.ledger.awaits_report(chunk, self.mono) && is_in_time() {
                *state = CopyState::Good { version: view.committed, verified: false };
                view.unreported.push(*server);
            }
        }
    }

    /// Returns what the servers of a chunk must report, given that they get `lag` for a new version.
    pub(crate) fn expectations(self, chunk: ChunkId, view: &ChunkView, lag: Duration) -> Vec<Expectation> {
        if !self.ledger.awaits_report(chunk, self.mono) {
            return Vec::new();
        }
        // A chunk that is known to be lost gets no time for reports.
        let due = if self.is_known_lost(chunk) { self.mono } else { self.mono + lag };
        let old = view.listed.iter().filter(|(_, state)| seems_old(*state)).map(|(server, _)| server);
        let expect = |&server: &ServerId| {
            self.unmet(chunk, server).unwrap_or(Expectation { server, version: view.committed, due })
        };
        old.chain(&view.unreported).map(expect).collect()
    }

    /// Whether a chunk was missing before its row began to change. A writer's retries create no copy.
    fn is_known_lost(self, chunk: ChunkId) -> bool {
        self.ledger.is_missing(chunk) && self.ledger.expectations.of(chunk).is_none()
    }

    /// Returns the version and deadline that are expected of a server, if it has not reported that version yet.
    fn unmet(self, chunk: ChunkId, server: ServerId) -> Option<Expectation> {
        let expected =
            self.ledger.expectations.of(chunk)?.iter().find(|expectation| expectation.server == server)?;
        let reported = self.registry.copy(server, ReplicaId::full_copy(chunk));
        reported.is_none_or(|copy| copy.version < expected.version).then_some(*expected)
    }
}
