//! Changes the security policy and the records of the nodes' certificates.

use bytes::Bytes;
use mooseng_types::{CellId, FormatVersion, FsError, TimeNs};

use crate::key;
use crate::security::{
    AUTHORITIES_MAX, AUTHORITY_BYTES_MAX, Authority, NAME_BYTES_MAX, NODE_BATCH_MAX, NODES_MAX,
    NodeCertificate, NodeId, NodeRole, PLAINTEXT_REGIONS_MAX, REVOKED_NODES_MAX, SharedKey, TlsMode,
};
use crate::tables::Tables;

/// The settings that nodes learn with the policy.
pub(crate) const POLICY_SETTINGS: [&str; 2] = ["certificate_lifetime", "principal_connections_max"];

pub(crate) fn set_mode(t: &mut Tables, mode: TlsMode) {
    if std::mem::replace(&mut t.security.mode, mode) != mode {
        t.raise_policy_version();
    }
}

pub(crate) fn set_plaintext(t: &mut Tables, region: &str, is_plaintext: bool) -> Result<(), FsError> {
    let regions = &mut t.security.plaintext_regions;
    if regions.contains(region) == is_plaintext {
        return Ok(());
    } else if !is_plaintext {
        regions.remove(region)
    } else if region.len() > NAME_BYTES_MAX {
        return Err(FsError::Invalid);
    } else if regions.len() >= PLAINTEXT_REGIONS_MAX {
        return Err(FsError::NoSpace);
    } else {
        regions.insert(region.to_owned())
    };
    t.raise_policy_version();
    Ok(())
}

pub(crate) fn set_key(t: &mut Tables, key: SharedKey, is_revoked: bool) {
    let keys = &mut t.security.revoked_keys;
    let has_changed = if is_revoked { keys.insert(key) } else { keys.remove(&key) };
    if has_changed {
        t.raise_policy_version();
    }
}

/// Adds the issuing authority, and drops the key of its predecessor.
pub(crate) fn add_authority(t: &mut Tables, authority: &Authority, after: u64) -> Result<(), FsError> {
    let security = &mut t.security;
    let is_known = security.authorities.iter().any(|known| known.certificate == authority.certificate);
    if authority.bytes() > AUTHORITY_BYTES_MAX {
        return Err(FsError::Invalid);
    } else if authority.certificate.is_empty() || authority.sealed_key.is_empty() {
        return Err(FsError::Invalid);
    } else if security.issuer() != after || is_known {
        return Err(FsError::Exists);
    } else if security.authorities.len() >= AUTHORITIES_MAX {
        return Err(FsError::NoSpace);
    }
    for old in &mut security.authorities {
        old.sealed_key = Bytes::new();
    }
    security.authorities.insert(0, Authority { since: security.number + 1, ..authority.clone() });
    t.raise_policy_version();
    Ok(())
}

/// Keeps only the issuing authority, and drops the revocations that this makes redundant.
///
/// A master that has an authority also has all earlier revocations, so a node revoked before it has no certificate
/// from it. Expiry would prove nothing: an isolated master may have renewed the certificate since.
pub(crate) fn retire_authorities(t: &mut Tables, keep: u64) -> Result<(), FsError> {
    if t.security.issuer() != keep {
        return Err(FsError::Exists);
    }
    if t.security.authorities.len() < 2 {
        return Ok(());
    }
    t.security.authorities.truncate(1);
    let can_enrol = |node: &NodeId| match t.nodes.get(node) {
        Some(row) => t.security.can_enrol(row),
        None => t.security.revoked_keys.len() < SharedKey::ALL.len(),
    };
    let revoked = t.security.revoked_nodes.iter();
    let redundant: Vec<NodeId> =
        revoked.filter(|(node, since)| **since < keep && !can_enrol(node)).map(|(node, _)| *node).collect();
    for node in redundant {
        t.security.revoked_nodes.remove(&node);
        t.delete_node(&node);
    }
    t.raise_policy_version();
    Ok(())
}

/// Records certificates. In a full table, they displace expired ones, then those of clients that hold a shared key.
pub(crate) fn record_nodes(t: &mut Tables, stamp: TimeNs, nodes: &[NodeCertificate]) -> Result<(), FsError> {
    if nodes.len() > NODE_BATCH_MAX || nodes.iter().any(|node| node.name.len() > NAME_BYTES_MAX) {
        return Err(FsError::Invalid);
    }
    let added = nodes.iter().filter(|node| !t.nodes.contains_key(&node.node)).count();
    let excess = (t.nodes.len() + added).saturating_sub(NODES_MAX);
    if excess > 0 {
        let is_dispensable = |certificate: &&NodeCertificate| {
            (certificate.expires < stamp
                || (certificate.role == NodeRole::Client && certificate.enrolled_with.is_some()))
                && !t.security.revoked_nodes.contains_key(&certificate.node)
                && !nodes.iter().any(|new| new.node == certificate.node)
        };
        let mut oldest: Vec<_> =
            t.nodes.values().filter(is_dispensable).map(|node| (node.expires, node.node)).collect();
        if oldest.len() < excess {
            return Err(FsError::NoSpace);
        }
        oldest.sort_unstable();
        for (_, node) in oldest.iter().take(excess) {
            t.delete_node(node);
        }
    }
    for new in nodes {
        // Times cannot order the certificates of two authorities. The leader has done that by the authorities' age.
        if t.nodes
            .get(&new.node)
            .is_none_or(|known| new.authority != known.authority || new.supersedes(known))
        {
            t.rows.put(&key::node(&new.node), new.encode());
            t.nodes.insert(new.node, new.clone());
        }
    }
    Ok(())
}

/// Revokes a node, which need not have a record.
pub(crate) fn revoke_node(t: &mut Tables, node: NodeId) -> Result<(), FsError> {
    if t.security.revoked_nodes.contains_key(&node) {
        return Ok(());
    }
    if t.security.revoked_nodes.len() >= REVOKED_NODES_MAX {
        return Err(FsError::NoSpace);
    }
    t.security.revoked_nodes.insert(node, t.security.number + 1);
    t.raise_policy_version();
    Ok(())
}

pub(crate) fn expire_nodes(t: &mut Tables, expired_before: TimeNs) {
    let nodes: Vec<NodeId> = t.forgettable_nodes(expired_before).take(NODE_BATCH_MAX).collect();
    for node in &nodes {
        t.delete_node(node);
    }
}

impl Tables {
    /// Stores the policy under a new version, which makes all nodes fetch it. Must follow every change to what it
    /// contains. Has no effect in a cell without a policy.
    pub(crate) fn raise_policy_version(&mut self) {
        if self.format_version >= FormatVersion::SECURITY && self.cell == CellId::ROOT {
            self.security.number += 1;
            self.rows.put(key::SECURITY, self.security.encode());
        }
    }

    /// Returns the nodes that are not revoked and whose certificates expired before this time.
    pub(crate) fn forgettable_nodes(&self, expired_before: TimeNs) -> impl Iterator<Item = NodeId> {
        let expired =
            self.nodes.values().filter(move |node| node.expires < expired_before).map(|node| node.node);
        expired.filter(|node| !self.security.revoked_nodes.contains_key(node))
    }

    fn delete_node(&mut self, node: &NodeId) {
        if self.nodes.remove(node).is_some() {
            self.rows.delete(&key::node(node));
        }
    }
}
