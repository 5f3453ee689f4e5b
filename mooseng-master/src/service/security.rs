//! The security policy and the nodes' certificates. See `docs/design/tls.md`.
//!
//! - `convert`: between rows, certificates and messages.
//! - `census`: which nodes hold which credentials; `guards`: refuses changes that would lock some of them out.
//! - `requests`: the administrators' requests; `status`: their replies.

mod census;
mod convert;
mod guards;
mod requests;
mod status;
#[cfg(test)]
mod tests;

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_meta::security::{NODE_BATCH_MAX, NodeCertificate, NodeRole};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, Identity};
use mooseng_types::CellId;

use super::cell_messages::{CellMessages, Recipient};
use super::cluster::{Cluster, SecurityWork};
use crate::conn::ConnId;
use crate::group::{Group, Now};
use crate::registry::security::Credentials;

pub(crate) use self::convert::policy_version;
pub(super) use self::requests::{describe, dispatch, must_be_issuable, not_applied};
pub(super) use self::status::{reply, summary};

/// The interval at which a follower sends the leader the certificates that are not recorded yet.
const FORWARD_EVERY: Duration = Duration::from_secs(1);

/// Returns the policy in this copy of the root cell, if it has one.
pub(crate) fn policy(cluster: &Cluster, root: &MetaState) -> Option<pb::SecurityPolicy> {
    convert::policy(root, root.access().security(), cluster.tuning(root))
}

/// Returns the lifetime of new certificates.
pub(crate) fn certificate_lifetime(cluster: &Cluster, root: &MetaState) -> Duration {
    cluster.tuning(root).certificate_lifetime
}

/// Returns the authority that issues certificates.
pub(crate) fn issuer(cluster: &Cluster, root: &MetaState) -> Result<tls::Authority, CallError> {
    let message = match cluster.registry.credentials.issuer(root.access().security()) {
        Some(Ok(authority)) => return Ok(authority),
        Some(Err(error)) => format!("this master cannot use the certificate authority: {error}"),
        None => "the cluster has no certificate authority: `mooseng tls set optional` creates one".into(),
    };
    Err(CallError::Rejected { message })
}

/// Records the verified sender of a connection.
pub(crate) fn admitted(cluster: &mut Cluster, root: &MetaState, conn: ConnId, from: &Principal) {
    cluster.registry.credentials.peers.insert(conn, from.clone());
    if let Some(seen) = convert::presented(from) {
        queue_for_recording(cluster, root, seen);
    }
}

/// Notes a certificate that this master has issued or verified. The leader records it soon afterwards.
pub(crate) fn certificate_seen(cluster: &mut Cluster, root: &MetaState, identity: &Identity) {
    queue_for_recording(cluster, root, convert::issued(identity));
}

fn queue_for_recording(cluster: &mut Cluster, root: &MetaState, seen: NodeCertificate) {
    // A command line that holds the admin key may enrol anew for every command.
    if seen.role != NodeRole::Admin || seen.enrolled_with.is_none() {
        cluster.registry.credentials.queue_for_recording(root, seen);
    }
}

/// Handles the certificates that another master has seen.
pub(super) fn certificates_forwarded(cluster: &mut Cluster, root: &MetaState, seen: &pb::SeenCertificates) {
    for seen in seen.certificates.iter().take(NODE_BATCH_MAX).filter_map(convert::from_status) {
        queue_for_recording(cluster, root, seen);
    }
}

impl SecurityWork {
    /// Advances the periodic work of the root cell.
    pub(super) fn tick(
        &mut self,
        credentials: &mut Credentials,
        messages: &mut CellMessages,
        root: &Group,
        now: Now,
    ) {
        let state = root.state();
        if self.applied.0 != state.policy_version() {
            self.applied = (state.policy_version(), state.applied_index());
        }
        if root.leads() || now.mono < self.next_forward || state.policy_version().is_none() {
            return;
        }
        self.next_forward = now.mono + FORWARD_EVERY;
        let seen = credentials.unrecorded(state, now.wall, NODE_BATCH_MAX);
        if !seen.is_empty() {
            let certificates = seen.iter().map(convert::to_status).collect();
            let body = mooseng_protocol::schema::cell_message::Body::Certificates(pb::SeenCertificates {
                certificates,
            });
            messages.send(Recipient::Leader(CellId::ROOT), body);
        }
    }
}
