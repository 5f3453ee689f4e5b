//! Queries on the security policy and the nodes' certificates.

use std::collections::BTreeMap;

use mooseng_types::{CellId, FormatVersion, TimeNs};

use crate::security::{NodeCertificate, NodeId, Security};
use crate::state::MetaState;

impl MetaState {
    /// Returns the valid keys of S3 gateways.
    #[doc(hidden)]
    #[must_use]
    pub fn s3_keys(&self) -> Vec<crate::s3_key::S3Key> {
        self.tables.s3_keys()
    }

    /// Returns the rate limits. They change only together with [`MetaState::policy_version`].
    #[doc(hidden)]
    #[must_use]
    pub fn rate_limits(&self) -> crate::rate_limit::RateLimits {
        self.tables.rate_limits()
    }

    /// Returns the security policy. Only the root cell's has a meaning.
    #[must_use]
    pub fn security(&self) -> &Security {
        &self.tables.security
    }

    /// Returns the policy's epoch and number, or `None` until the cluster is bootstrapped and has the format version.
    /// The epoch makes the policy of a force-recovered group newer than any that was lost.
    #[must_use]
    pub fn policy_version(&self) -> Option<(u64, u64)> {
        let t = &self.tables;
        (t.settings.is_some() && t.format_version >= FormatVersion::SECURITY && t.cell == CellId::ROOT)
            .then(|| (self.membership().epoch, t.security.number))
    }

    /// Returns the newest recorded certificate of each node.
    #[must_use]
    pub fn node_certificates(&self) -> &BTreeMap<NodeId, NodeCertificate> {
        &self.tables.nodes
    }

    /// Whether [`ExpireNodes`](crate::SecurityCommand::ExpireNodes) would drop a record.
    #[must_use]
    pub fn has_forgettable_nodes(&self, expired_before: TimeNs) -> bool {
        self.tables.forgettable_nodes(expired_before).next().is_some()
    }
}
