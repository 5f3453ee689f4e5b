//! Verification of a peer's certificate against the policy and the pinned CAs. No I/O.

use std::sync::Arc;

use mooseng_types::{ClusterId, TimeNs};
use rustls::pki_types::CertificateDer;

use super::anchor::{Anchor, first_anchor};
use super::identity::Identity;
use super::policy::Policy;
use super::refusal::Refusal;
use crate::pb::SharedKey;
use crate::role::Role;

/// What a node verifies its peers against.
#[derive(Clone, Debug, Default)]
pub(super) struct Trust {
    pub(super) cluster: Option<ClusterId>,
    pub(super) policy: Option<Arc<Policy>>,
    /// The CAs of `ca_file`. A server's chain must also lead to one of them.
    pub(super) pinned: Vec<Anchor>,
    pub(super) has_cluster_key: bool,
    pub(super) accept_revoked_keys: bool,
}

impl Trust {
    /// Verifies a caller. `None`: it has no certificate, or this node has no trust anchors.
    pub(super) fn client(
        &self,
        chain: &[CertificateDer<'_>],
        now: TimeNs,
    ) -> Result<Option<Identity>, Refusal> {
        if chain.is_empty() || self.anchors().is_empty() {
            return Ok(None);
        }
        self.verify(chain, now).map(Some)
    }

    /// Verifies a server. `None`: only a shared key can authenticate it.
    pub(super) fn server(
        &self,
        chain: &[CertificateDer<'_>],
        expected: Role,
        now: TimeNs,
    ) -> Result<Option<Identity>, Refusal> {
        if !self.pinned.is_empty() {
            first_anchor(&self.pinned, chain, now).map_err(|refusal| match refusal {
                Refusal::UnknownAuthority => Refusal::NotPinned,
                other => other,
            })?;
        } else if self.anchors().is_empty() {
            return Ok(None);
        }
        let verified = self.verify(chain, now).and_then(|identity| match identity.subject.role {
            found if found == expected => Ok(Some(identity)),
            found => Err(Refusal::WrongRole { expected, found }),
        });
        match verified {
            // A server with an unusable certificate may still prove the cluster key, unless it is revoked.
            Err(refusal) if !refusal.is_revocation() && self.server_key_suffices() => Ok(None),
            other => other,
        }
    }

    /// Whether a server may prove the cluster key in place of a certificate. The client key would not do: every
    /// client has it.
    fn server_key_suffices(&self) -> bool {
        let revoked = self.policy.as_ref().is_some_and(|policy| policy.is_key_revoked(SharedKey::Server));
        self.has_cluster_key && self.pinned.is_empty() && (!revoked || self.accept_revoked_keys)
    }

    fn anchors(&self) -> &[Anchor] {
        self.policy.as_ref().map_or(&[], |policy| policy.anchors())
    }

    /// Verifies a chain against the policy's CAs. If the policy has none, the signatures are not checked here, so the
    /// caller of this function must have verified the chain against the pinned CAs.
    fn verify(&self, chain: &[CertificateDer<'_>], now: TimeNs) -> Result<Identity, Refusal> {
        let identity = Identity::of_der(chain);
        // Revocation is checked first: after some other refusals, such as expiry, a node enrols again, which a revoked
        // node must not do.
        if identity
            .as_ref()
            .is_ok_and(|identity| self.policy.as_ref().is_some_and(|p| p.is_revoked(identity.node)))
        {
            return Err(Refusal::Revoked);
        }
        let anchor =
            (!self.anchors().is_empty()).then(|| first_anchor(self.anchors(), chain, now)).transpose()?;
        let mut identity = identity.map_err(|_| Refusal::Malformed)?;
        identity.authority = anchor.unwrap_or(identity.authority);
        if self.cluster.is_some_and(|cluster| cluster != identity.subject.cluster) {
            return Err(Refusal::OtherCluster);
        }
        Ok(identity)
    }
}
