//! Changes the security policy and the records of the nodes' certificates.

use bytes::Bytes;
use mooseng_types::{CellId, FormatVersion, FsError, TimeNs};

use crate::key;
use crate::security::{
    AUTHORITIES_MAX, AUTHORITY_BYTES_MAX, Authority, NAME_BYTES_MAX, NODE_BATCH_MAX, NODES_MAX,
    NodeCertificate, NodeId, NodeRole, PLAINTEXT_REGIONS_MAX, REVOKED_NODES_MAX, SharedKey, TlsMode,
};
use crate::tables::{AccessPolicy, AccessPolicyMut, Tables};

/// The settings that nodes learn with the policy.
pub(crate) const POLICY_SETTINGS: [&str; 2] = ["certificate_lifetime", "principal_connections_max"];

pub(crate) fn set_mode(tables: &mut Tables, mode: TlsMode) {
    if tables.security.mode != mode {
        tables.security.mode = mode;
        tables.access_mut().raise_policy_version();
    }
}

pub(crate) fn set_plaintext(tables: &mut Tables, region: &str, is_plaintext: bool) -> Result<(), FsError> {
    let regions = &mut tables.security.plaintext_regions;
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
    tables.access_mut().raise_policy_version();
    Ok(())
}

pub(crate) fn set_key(tables: &mut Tables, key: SharedKey, is_revoked: bool) {
    let keys = &mut tables.security.revoked_keys;
    let has_changed = if is_revoked { keys.insert(key) } else { keys.remove(&key) };
    if has_changed {
        tables.access_mut().raise_policy_version();
    }
}

/// Adds the issuing authority, and drops the key of its predecessor. `after` must identify that predecessor, or be 0 if
/// there is none.
pub(crate) fn add_authority(tables: &mut Tables, authority: &Authority, after: u64) -> Result<(), FsError> {
    let security = &mut tables.security;
    let is_known = security.authorities.iter().any(|known| known.certificate == authority.certificate);
    let is_incomplete = authority.certificate.is_empty() || authority.sealed_key.is_empty();
    if authority.bytes() > AUTHORITY_BYTES_MAX || is_incomplete {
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
    tables.access_mut().raise_policy_version();
    Ok(())
}

/// Keeps only the issuing authority, and drops the revocations that this makes redundant.
///
/// A master that has an authority also has all earlier revocations, so a node revoked before it has no certificate
/// from it. Expiry would prove nothing: an isolated master may have renewed the certificate since.
pub(crate) fn retire_authorities(tables: &mut Tables, keep: u64) -> Result<(), FsError> {
    if tables.security.issuer() != keep {
        return Err(FsError::Exists);
    }
    if tables.security.authorities.len() < 2 {
        return Ok(());
    }
    tables.security.authorities.truncate(1);
    // A node that could still enrol with a shared key would get a new certificate, so its revocation stays. A node
    // without a record may have any key that is not revoked.
    let can_enrol = |node: &NodeId| match tables.nodes.get(node) {
        Some(row) => tables.security.can_enrol(row),
        None => tables.security.revoked_keys.len() < SharedKey::ALL.len(),
    };
    let revoked = tables.security.revoked_nodes.iter();
    let redundant: Vec<NodeId> =
        revoked.filter(|(node, since)| **since < keep && !can_enrol(node)).map(|(node, _)| *node).collect();
    for node in redundant {
        tables.security.revoked_nodes.remove(&node);
        tables.access_mut().delete_node(&node);
    }
    tables.access_mut().raise_policy_version();
    Ok(())
}

/// Records certificates. In a full table, they displace expired ones, then those of clients that hold a shared key.
pub(crate) fn record_nodes(
    tables: &mut Tables,
    stamp: TimeNs,
    nodes: &[NodeCertificate],
) -> Result<(), FsError> {
    if nodes.len() > NODE_BATCH_MAX || nodes.iter().any(|node| node.name.len() > NAME_BYTES_MAX) {
        return Err(FsError::Invalid);
    }
    let added = nodes.iter().filter(|node| !tables.nodes.contains_key(&node.node)).count();
    let excess = (tables.nodes.len() + added).saturating_sub(NODES_MAX);
    if excess > 0 {
        // The record of a revoked node stays, and so does one that this command renews.
        let is_dispensable = |certificate: &&NodeCertificate| {
            (certificate.expires < stamp
                || (certificate.role == NodeRole::Client && certificate.enrolled_with.is_some()))
                && !tables.security.revoked_nodes.contains_key(&certificate.node)
                && !nodes.iter().any(|new| new.node == certificate.node)
        };
        let mut oldest: Vec<_> =
            tables.nodes.values().filter(is_dispensable).map(|node| (node.expires, node.node)).collect();
        if oldest.len() < excess {
            return Err(FsError::NoSpace);
        }
        oldest.sort_unstable();
        for (_, node) in oldest.iter().take(excess) {
            tables.access_mut().delete_node(node);
        }
    }
    for new in nodes {
        // Times cannot order the certificates of two authorities. The leader has done that by the authorities' age, so
        // a certificate from another authority always replaces the known one.
        if tables
            .nodes
            .get(&new.node)
            .is_none_or(|known| new.authority != known.authority || new.supersedes(known))
        {
            tables.rows.put(&key::node(&new.node), new.encode());
            tables.nodes.insert(new.node, new.clone());
        }
    }
    Ok(())
}

/// Revokes a node, which need not have a record.
pub(crate) fn revoke_node(tables: &mut Tables, node: NodeId) -> Result<(), FsError> {
    if tables.security.revoked_nodes.contains_key(&node) {
        return Ok(());
    }
    if tables.security.revoked_nodes.len() >= REVOKED_NODES_MAX {
        return Err(FsError::NoSpace);
    }
    tables.security.revoked_nodes.insert(node, tables.security.number + 1);
    tables.access_mut().raise_policy_version();
    Ok(())
}

pub(crate) fn expire_nodes(tables: &mut Tables, expired_before: TimeNs) {
    let nodes: Vec<NodeId> = tables.access().forgettable_nodes(expired_before).take(NODE_BATCH_MAX).collect();
    for node in &nodes {
        tables.access_mut().delete_node(node);
    }
}

impl AccessPolicyMut<'_> {
    /// Stores the policy under a new version, which makes all nodes fetch it. Must follow every change to what it
    /// contains. Has no effect in a cell without a policy.
    pub(crate) fn raise_policy_version(&mut self) {
        if self.tables.format_version >= FormatVersion::SECURITY && self.tables.cell == CellId::ROOT {
            self.tables.security.number += 1;
            self.tables.rows.put(key::SECURITY, self.tables.security.encode());
        }
    }

    fn delete_node(&mut self, node: &NodeId) {
        if self.tables.nodes.remove(node).is_some() {
            self.tables.rows.delete(&key::node(node));
        }
    }
}

impl AccessPolicy<'_> {
    /// Returns the nodes that are not revoked and whose certificates expired before this time.
    pub(crate) fn forgettable_nodes(self, expired_before: TimeNs) -> impl Iterator<Item = NodeId> {
        let expired = self
            .tables
            .nodes
            .values()
            .filter(move |node| node.expires < expired_before)
            .map(|node| node.node);
        expired.filter(|node| !self.tables.security.revoked_nodes.contains_key(node))
    }
}
