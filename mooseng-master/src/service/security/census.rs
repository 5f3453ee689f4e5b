//! Relates the recorded certificates to the policy and to the peers that are connected to this master.

use std::collections::BTreeSet;

use mooseng_meta::MetaState;
use mooseng_meta::security::{NodeCertificate, NodeId, NodeRole, SharedKey};
use mooseng_protocol::principal::{Principal, Protection, Role};
use mooseng_types::{ExportId, TimeNs};

use super::convert::{self, node_role};
use crate::group::{Group, Now};
use crate::registry::security::fingerprints;
use crate::service::cluster::Cluster;

/// The state of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Validity {
    Valid,
    /// Two thirds of its lifetime have passed, so its renewal is overdue.
    Expiring,
    Expired,
    /// The node, the key that it enrolled with, its export or its authority is no longer accepted.
    Revoked,
}

impl Validity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Expiring => "expiring",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }

    pub(super) fn is_accepted(self) -> bool {
        matches!(self, Self::Valid | Self::Expiring)
    }
}

/// A view of the cluster's nodes at one moment.
pub(super) struct Census<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) root: &'a Group,
    pub(super) state: &'a MetaState,
    pub(super) now: Now,
    /// The fingerprints of the trusted authorities, newest first.
    pub(super) authorities: Vec<[u8; 32]>,
    connected: BTreeSet<NodeId>,
}

impl<'a> Census<'a> {
    pub(super) fn new(cluster: &'a Cluster, root: &'a Group, now: Now) -> Self {
        let state = root.state();
        let peers = cluster.registry.credentials.peers.values();
        let mut connected: BTreeSet<NodeId> = peers.clone().filter_map(Principal::node_id).collect();
        // A node stays on the connection over which it enrolled, and that connection shows no certificate. Such a peer,
        // and this master itself, is matched by name and role to the newest certificate.
        let by_key = peers.filter(|peer| peer.node_id().is_none());
        let mut unmatched: BTreeSet<_> =
            by_key.map(|peer| (peer.name.as_str(), node_role(peer.role) as u8)).collect();
        unmatched.insert((&root.config().name, NodeRole::Master as u8));
        let is_candidate = |certificate: &&NodeCertificate| {
            (certificate.enrolled_with.is_some() || certificate.role == NodeRole::Master)
                && unmatched.contains(&(certificate.name.as_str(), certificate.role as u8))
        };
        let mut candidates: Vec<_> =
            state.access().node_certificates().values().filter(is_candidate).collect();
        candidates.sort_by_key(|certificate| std::cmp::Reverse(certificate.issued));
        for certificate in candidates {
            let is_newest = unmatched.remove(&(certificate.name.as_str(), certificate.role as u8));
            if is_newest {
                connected.insert(certificate.node);
            }
        }
        Self { cluster, root, state, now, authorities: fingerprints(state.access().security()), connected }
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = &'a NodeCertificate> + use<'a> {
        self.state.access().node_certificates().values()
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = &'a Principal> + use<'a> {
        self.cluster.registry.credentials.peers.values()
    }

    pub(super) fn is_connected(&self, node: &NodeId) -> bool {
        self.connected.contains(node)
    }

    pub(super) fn validity(&self, certificate: &NodeCertificate) -> Validity {
        let security = self.state.access().security();
        // Revoking the server key stops only enrolment.
        let is_key_revoked =
            |key: SharedKey| key != SharedKey::Server && security.revoked_keys.contains(&key);
        let is_revoked = security.revoked_nodes.contains_key(&certificate.node)
            || certificate.enrolled_with.is_some_and(is_key_revoked)
            || (certificate.export != 0
                && self.state.access().export_by_id(ExportId::from_raw(certificate.export)).is_none())
            || !self.authorities.contains(&certificate.authority);
        let lifetime_third = certificate.expires.raw().saturating_sub(certificate.issued.raw()) / 3;
        match self.now.wall {
            _ if is_revoked => Validity::Revoked,
            now if now >= certificate.expires => Validity::Expired,
            now if now >= TimeNs::from_raw(certificate.expires.raw().saturating_sub(lifetime_third)) => {
                Validity::Expiring
            }
            _ => Validity::Valid,
        }
    }

    /// Whether a node relies on this certificate. One that is away and can enrol again does not; most such records
    /// belong to mounts that have ended.
    pub(super) fn is_needed(&self, certificate: &NodeCertificate) -> bool {
        self.validity(certificate) != Validity::Revoked
            && (self.is_connected(&certificate.node)
                || !self.state.access().security().can_enrol(certificate))
    }

    /// Returns the nodes that are connected without a TLS handshake. Administrators reconnect for each command.
    pub(super) fn plaintext_peers(&self) -> BTreeSet<String> {
        let is_plain = |peer: &&Principal| {
            peer.role != Role::Admin && peer.credential.protection == Protection::Plaintext
        };
        self.peers().filter(is_plain).map(ToString::to_string).collect()
    }

    /// Returns the chunkservers that are not known to have a certificate. Clients could not verify them.
    pub(super) fn uncertified_servers(&self) -> BTreeSet<String> {
        let is_usable = |certificate: &&NodeCertificate| {
            certificate.role == NodeRole::Chunkserver && self.validity(certificate).is_accepted()
        };
        let certified: BTreeSet<&str> =
            self.certificates().filter(is_usable).map(|certificate| certificate.name.as_str()).collect();
        let peers = &self.cluster.registry.credentials.peers;
        let lacking = self.cluster.registry.iter().filter(|(_, server)| {
            let presented = server.conn.and_then(|conn| peers.get(&conn)?.node_id());
            presented.is_none() && !certified.contains(server.name.as_str())
        });
        lacking.map(|(_, server)| format!("chunkserver {} at {}", server.name, server.address)).collect()
    }

    /// Returns the masters and chunkservers that are not known to have the current policy.
    pub(super) fn outdated_servers(&self) -> BTreeSet<String> {
        let root = self.root;
        let registry = &self.cluster.registry;
        let version = self.state.policy_version();
        // A master has the current policy once its log reaches an index at which that policy was in force.
        let index = match self.cluster.security.applied {
            (applied, index) if applied == version => index,
            _ => self.state.applied_index(),
        };
        let others = root.members().members.iter().filter(|member| member.id != root.config().id);
        let masters = others.filter(|other| root.node().matched(other.id) < index);
        let servers =
            registry.iter().filter(|(id, _)| registry.credentials.confirmed.get(id).copied() < version);
        masters
            .map(|master| format!("master {} at {}", master.name, master.address))
            .chain(servers.map(|(_, server)| format!("chunkserver {} at {}", server.name, server.address)))
            .collect()
    }
}

/// Names the holder of a certificate in messages.
pub(super) fn holder(certificate: &NodeCertificate) -> String {
    format!(
        "{} {} (node {})",
        convert::role_name(certificate.role),
        certificate.name.escape_debug(),
        convert::shown(&certificate.node)
    )
}
