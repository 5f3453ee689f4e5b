//! Lapses silent sessions, revokes their write leases on conflict, and ends them when the reclaim time is over.

use std::time::Duration;

use mooseng_meta::ClusterCommand;
use mooseng_types::FormatVersion;

use super::{Round, Worker};

/// A session that is silent for longer than `timeout` lapses.
#[derive(Debug)]
pub(super) struct ExpireSessions {
    pub(super) timeout: Duration,
}

impl Worker for ExpireSessions {
    fn name(&self) -> &'static str {
        "expire-sessions"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let can_lapse = round.state().format_version() >= FormatVersion::RECLAIM;
        let reclaim = if can_lapse { round.limits.tuning.session_reclaim } else { Duration::ZERO };
        for session in round.sessions.due_to_end(round.now, self.timeout, reclaim) {
            tracing::info!(%session, "closing an expired session");
            round.sessions.closed(session);
            round.propose(ClusterCommand::CloseSession { session });
        }
        for session in round.sessions.timed_out(round.now, self.timeout) {
            if round.state().session_is_active(session) {
                tracing::info!(%session, "a session timed out; its client may reclaim it");
                // Marked before the entry is applied, so that the session gets no read lease in between.
                round.sessions.lapsed(session, Duration::ZERO, round.now);
                round.propose(ClusterCommand::LapseSession { session });
            }
        }
        for (inode, index) in round.sessions.take_revocations() {
            tracing::info!(%inode, index = index.raw(), "revoking a write lease of a lapsed session");
            round.propose(ClusterCommand::RevokeLease { inode, index });
        }
    }
}
