//! The runtime's access to the security policy. All of it reads this master's copy of the root cell, so it works on
//! followers and without a leader. After a restart that copy may be older than the policy in the identity file.

use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{Authority, Identity};
use mooseng_types::{FormatVersion, TimeNs};

use super::{ConnId, MasterCore, Now};
use crate::service;
use crate::service::restore;

impl MasterCore {
    /// Lets this master create certificate authorities and issue certificates. Without it the core creates no random
    /// keys, so a simulation stays deterministic.
    pub fn enable_authority(&mut self, cluster_key: &[u8; 32]) {
        self.service.cluster.registry.credentials.set_cluster_key(cluster_key);
    }

    /// Returns the policy's version, or `None` if there is no policy yet. It is cheap, and changes whenever the policy,
    /// the issuer or the certificate lifetime does.
    #[must_use]
    pub fn policy_version(&self) -> Option<pb::PolicyVersion> {
        service::policy_version(self.state())
    }

    /// Whether this master has a file system whose format version has no security policy.
    #[must_use]
    pub fn predates_security(&self) -> bool {
        self.state().settings().is_some() && self.state().format_version() < FormatVersion::SECURITY
    }

    /// Returns the policy, if there is one.
    #[must_use]
    pub fn policy(&self) -> Option<pb::SecurityPolicy> {
        service::security::policy(&self.service.cluster, self.state())
    }

    /// Returns the policy as chunkservers receive it: with its signed record, which they offer to masters that have
    /// lost the policy in a restore (`docs/design/restore.md`).
    pub(crate) fn recorded_policy(&self, now: TimeNs) -> Option<pb::SecurityPolicy> {
        let policy = self.policy()?;
        let record = restore::policy::record(&self.service.cluster, self.state(), now).unwrap_or_default();
        Some(pb::SecurityPolicy { record, ..policy })
    }

    /// Refuses a caller that has to wait until a policy which a restore has lost is reinstated.
    pub(crate) fn admit_after_restore(&self, now: Duration, hello: &pb::Hello) -> Result<(), CallError> {
        restore::policy::admit(&self.service.cluster, self.state(), now, hello)
    }

    /// Handles a chunkserver's offer of a policy that a restore may have lost.
    pub(crate) fn policy_offered(
        &mut self,
        now: Now,
        offer: &pb::OfferPolicyRequest,
    ) -> Result<(), CallError> {
        self.touched.insert(self.groups.root().cell());
        restore::policy::offered(&mut self.service.cluster, self.groups.root_mut(), now, offer)
    }

    /// Unseals the authority that issues certificates.
    pub fn issuer(&self) -> Result<Authority, CallError> {
        service::security::issuer(&self.service.cluster, self.state())
    }

    /// Returns the lifetime of new certificates.
    #[must_use]
    pub fn certificate_lifetime(&self) -> Duration {
        service::security::certificate_lifetime(&self.service.cluster, self.state())
    }

    /// Records the verified sender of a connection, and its certificate, until [`MasterCore::closed`].
    pub fn admitted(&mut self, conn: ConnId, from: &Principal) {
        service::security::admitted(&mut self.service.cluster, self.groups.root().state(), conn, from);
        self.service.record_handshake(conn, from);
    }

    /// Notes a certificate that this master has issued. The leader records it soon afterwards.
    pub fn certificate_seen(&mut self, identity: &Identity) {
        service::security::certificate_seen(&mut self.service.cluster, self.groups.root().state(), identity);
    }
}
