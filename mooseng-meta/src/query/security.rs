//! Queries on the security policy and the nodes' certificates.

use std::collections::BTreeMap;

use mooseng_types::{CellId, FormatVersion, TimeNs};

use crate::security::{NodeCertificate, NodeId, Security};
use crate::state::MetaState;
use crate::tables::AccessPolicy;

impl<'a> AccessPolicy<'a> {
    /// Returns the security policy. Only the root cell's has a meaning.
    #[must_use]
    pub fn security(self) -> &'a Security {
        &self.tables.security
    }

    /// Returns the newest recorded certificate of each node.
    #[must_use]
    pub fn node_certificates(self) -> &'a BTreeMap<NodeId, NodeCertificate> {
        &self.tables.nodes
    }

    /// Whether [`ExpireNodes`](crate::SecurityCommand::ExpireNodes) would drop a record.
    #[must_use]
    pub fn has_forgettable_nodes(self, expired_before: TimeNs) -> bool {
        self.forgettable_nodes(expired_before).next().is_some()
    }
}

impl MetaState {
    /// Returns the policy's epoch and number, or `None` until the cluster is bootstrapped and has the format version.
    /// The epoch makes the policy of a force-recovered group newer than any that was lost.
    #[must_use]
    pub fn policy_version(&self) -> Option<(u64, u64)> {
        let tables = &self.tables;
        (tables.settings.is_some()
            && tables.format_version >= FormatVersion::SECURITY
            && tables.cell == CellId::ROOT)
            .then(|| (self.membership().epoch, tables.security.number))
    }
}
