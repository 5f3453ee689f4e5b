//! Creates the first certificate authority, records the certificates that masters have seen, and drops old records.

use std::time::Duration;

use mooseng_meta::SecurityCommand;
use mooseng_meta::security::{NODE_BATCH_MAX, NODES_MAX, TlsMode};
use mooseng_protocol::tls;
use mooseng_types::ClusterId;

use super::{Round, Worker};
use crate::registry::security::forget_before;

/// The interval between searches for old records, and between attempts to create an authority.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// The certificate worker of the root cell.
#[derive(Debug, Default)]
pub(super) struct ManageCertificates {
    next_maintenance: Duration,
}

impl Worker for ManageCertificates {
    fn name(&self) -> &'static str {
        "certificates"
    }

    fn begin(&mut self) {
        self.next_maintenance = Duration::ZERO;
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let state = round.group.state();
        let Some(_) = state.policy_version() else { return };
        let Some(settings) = state.settings() else { return };
        let seen = round.registry.credentials.unrecorded(state, round.wall, NODE_BATCH_MAX);
        if !seen.is_empty() {
            // The table may be too full for these certificates. It would then refuse every repetition too, so they are
            // proposed only this once.
            if state.access().node_certificates().len() + seen.len() > NODES_MAX {
                round.registry.credentials.abandon(&seen);
            }
            round.propose(SecurityCommand::RecordNodes(seen));
        }
        if round.now < self.next_maintenance {
            return;
        }
        self.next_maintenance = round.now + MAINTENANCE_INTERVAL;
        if state.access().security().mode != TlsMode::Off {
            ensure_authority(round, settings.cluster);
        }
        let expired_before = forget_before(round.wall);
        if state.access().has_forgettable_nodes(expired_before) {
            round.propose(SecurityCommand::ExpireNodes { expired_before });
        }
    }
}

/// Proposes a new certificate authority if the cluster has none.
pub(super) fn ensure_authority(round: &mut Round<'_>, cluster: ClusterId) {
    let credentials = &round.registry.credentials;
    if !round.state().access().security().authorities.is_empty() || !credentials.has_cluster_key() {
        return;
    }
    match tls::Authority::generate(cluster, round.wall)
        .and_then(|authority| credentials.seal(&authority).transpose())
    {
        Ok(Some(authority)) => round.propose(SecurityCommand::AddAuthority { authority, after: 0 }),
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "cannot create the certificate authority; will retry"),
    }
}
