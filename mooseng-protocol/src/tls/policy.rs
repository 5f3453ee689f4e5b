//! The security policy, indexed for admission.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};

use super::anchor::Anchor;
use super::certificate::{Fingerprint, NodeId};
use super::error::{PkiError, invalid};
use crate::pb::{self, SharedKey, TlsMode};

/// Orders policies. The default precedes all of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PolicyVersion {
    /// The cluster's epoch.
    pub epoch: u64,
    /// Increases with each change.
    pub number: u64,
}

impl From<pb::PolicyVersion> for PolicyVersion {
    fn from(version: pb::PolicyVersion) -> Self {
        Self { epoch: version.epoch, number: version.number }
    }
}

impl From<PolicyVersion> for pb::PolicyVersion {
    fn from(version: PolicyVersion) -> Self {
        Self { epoch: version.epoch, number: version.number }
    }
}

/// The part of an export that applies to connections.
#[derive(Clone, Debug)]
pub struct ExportRule {
    /// Its clients may change nothing.
    pub read_only: bool,
    /// `None` allows any address. A network that cannot be parsed allows none.
    networks: Option<Vec<IpNet>>,
}

impl ExportRule {
    /// Whether a client may connect from this address.
    #[must_use]
    pub fn allows(&self, address: Option<IpAddr>) -> bool {
        let Some(networks) = &self.networks else { return true };
        address
            .is_some_and(|address| networks.iter().any(|network| network.contains(&address.to_canonical())))
    }
}

/// A [`pb::SecurityPolicy`] with indexes.
#[derive(Debug)]
pub struct Policy {
    message: pb::SecurityPolicy,
    anchors: Vec<Anchor>,
    revoked: HashSet<NodeId>,
    exports: HashMap<u32, ExportRule>,
}

impl Policy {
    /// Indexes a policy.
    #[must_use]
    pub fn new(message: pb::SecurityPolicy) -> Self {
        let rule = |export: &pb::ExportAccess| {
            let parsed = export.networks.iter().filter_map(|text| network(text));
            let networks = (!export.networks.is_empty()).then(|| parsed.collect());
            (export.export, ExportRule { read_only: export.read_only, networks })
        };
        Self {
            anchors: message.authorities.iter().filter_map(|der| Anchor::new(der)).collect(),
            revoked: message.revoked_nodes.iter().filter_map(|id| NodeId::from_slice(id)).collect(),
            exports: message.exports.iter().map(rule).collect(),
            message,
        }
    }

    /// The policy as the masters sent it.
    #[must_use]
    pub fn message(&self) -> &pb::SecurityPolicy {
        &self.message
    }

    /// Its version.
    #[must_use]
    pub fn version(&self) -> PolicyVersion {
        self.message.version.map(PolicyVersion::from).unwrap_or_default()
    }

    /// The TLS mode. One that this release does not know counts as `required`.
    #[must_use]
    pub fn mode(&self) -> TlsMode {
        TlsMode::try_from(self.message.mode).unwrap_or(TlsMode::Required)
    }

    /// Whether this node is revoked.
    #[must_use]
    pub fn is_revoked(&self, node: NodeId) -> bool {
        self.revoked.contains(&node)
    }

    /// Whether this shared key is revoked.
    #[must_use]
    pub fn is_key_revoked(&self, key: SharedKey) -> bool {
        key != SharedKey::None && self.message.revoked_keys.contains(&key.into())
    }

    /// The export with this id, unless it was removed.
    #[must_use]
    pub fn export(&self, id: u32) -> Option<&ExportRule> {
        self.exports.get(&id)
    }

    /// Whether traffic between these regions is plaintext: the mode is `off`, or both are the same plaintext region.
    #[must_use]
    pub fn is_plaintext(&self, own_region: &str, peer_region: &str) -> bool {
        self.mode() == TlsMode::Off
            || own_region == peer_region
                && self.message.plaintext_regions.iter().any(|name| name == own_region)
    }

    /// The CA that issues new certificates.
    #[must_use]
    pub fn issuer(&self) -> Option<Fingerprint> {
        self.anchors.first().map(Anchor::fingerprint)
    }

    /// Whether this CA is trusted.
    #[must_use]
    pub fn trusts(&self, authority: &Fingerprint) -> bool {
        self.anchors.iter().any(|anchor| anchor.fingerprint() == *authority)
    }

    pub(super) fn anchors(&self) -> &[Anchor] {
        &self.anchors
    }
}

/// Checks an address or a network in CIDR notation, and returns it in canonical CIDR notation.
pub fn parse_network(text: &str) -> Result<String, PkiError> {
    let expected = "expected an address or CIDR notation, such as 10.1.0.0/16 or 2001:db8::/32";
    network(text)
        .map(|net| net.to_string())
        .ok_or_else(|| invalid(format!("invalid network {text:?}: {expected}")))
}

/// An IPv4-mapped network becomes IPv4, as source addresses do.
fn network(text: &str) -> Option<IpNet> {
    let net = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))?.trunc();
    match (net, net.addr().to_canonical()) {
        (IpNet::V6(mapped), IpAddr::V4(address)) => {
            // The IPv4 address follows the 96 bits of the prefix `::ffff:0:0/96`.
            Ipv4Net::new(address, mapped.prefix_len().checked_sub(96)?).ok().map(IpNet::V4)
        }
        _ => Some(net),
    }
}
