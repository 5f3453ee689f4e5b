//! Lapses silent sessions, revokes their write leases on conflict, and ends them when the reclaim time is over.

use std::time::Duration;

use mooseng_meta::security::SharedKey;
use mooseng_meta::{ClusterCommand, MetaState};
use mooseng_protocol::principal::Role;
use mooseng_protocol::s3;
use mooseng_protocol::tls::shared_key_of;
use mooseng_types::{ExportId, FormatVersion, SessionId};

use super::{Round, Worker};

/// How long a revoked client must be silent before its session ends. Its read leases expire within this time.
pub(crate) const REVOKED_SILENCE: Duration = Duration::from_millis(2500);

/// How long an S3 gateway may reclaim its session. It would only lose requests that it has not answered.
const GATEWAY_RECLAIM: Duration = Duration::from_secs(30 * 60);

fn only_gateways(state: &MetaState, sessions: &[SessionId]) -> Vec<SessionId> {
    let rows = if sessions.is_empty() { Vec::new() } else { state.session_table().sessions() };
    let gateways = rows.iter().filter(|row| s3::is_gateway_session(&row.name));
    gateways.map(|row| row.session).filter(|id| sessions.contains(id)).collect()
}

/// A session that is silent for longer than `timeout` lapses.
#[derive(Debug)]
pub(super) struct ExpireSessions {
    pub(super) timeout: Duration,
}

/// Ends the sessions of revoked nodes and removed exports, once their read leases have expired. Those of the revoked
/// client key only lapse, because the key may be allowed again and their unwritten data would be lost.
fn expel_revoked(round: &mut Round<'_>) {
    let root = round.root.map_or(round.group, |root| root.group).state();
    let security = root.access().security();
    for (session, credential) in round.sessions.departed(round.now, REVOKED_SILENCE) {
        let is_revoked = credential.certificate.as_ref().is_some_and(|certificate| {
            security.revoked_nodes.contains_key(&certificate.node)
                || (certificate.export != 0
                    && root.access().export_by_id(ExportId::from_raw(certificate.export)).is_none())
        });
        if is_revoked {
            tracing::warn!(%session, "closing the session of a revoked client; its uncommitted data is lost");
            round.sessions.closed(session);
            round.propose(ClusterCommand::CloseSession { session });
        } else if credential.shared_key == shared_key_of(Role::Client)
            && security.revoked_keys.contains(&SharedKey::Client)
            && !round.sessions.is_lapsed(session)
        {
            // This marks the session only in memory. `work` then proposes the lapse.
            round.sessions.lapsed(session, Duration::ZERO, round.now);
        }
    }
}

impl Worker for ExpireSessions {
    fn name(&self) -> &'static str {
        "expire-sessions"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let can_lapse = round.state().format_version() >= FormatVersion::RECLAIM;
        let reclaim = if can_lapse { round.limits.tuning.session_reclaim } else { Duration::ZERO };
        expel_revoked(round);
        // Silence counts only up to this time. It lags while this master is too busy to accept connections.
        let until = round.registry.congestion.silence_until(round.now);
        let mut due = round.sessions.due_to_end(until, self.timeout, reclaim);
        // The sessions of gateways have a shorter time to be reclaimed.
        if reclaim > GATEWAY_RECLAIM {
            let mut gateways = round.sessions.due_to_end(until, self.timeout, GATEWAY_RECLAIM);
            gateways.retain(|id| !due.contains(id));
            due.extend(only_gateways(round.state(), &gateways));
        }
        for session in due {
            tracing::info!(%session, "closing an expired session");
            round.sessions.closed(session);
            round.propose(ClusterCommand::CloseSession { session });
        }
        for session in round.sessions.timed_out(until, self.timeout) {
            if round.state().session_table().session_is_active(session) {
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
