//! What this master knows about its peers' credentials, and the key that seals certificate authorities. Soft state.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_meta::security::{Authority, NodeCertificate, NodeId, Security};
use mooseng_protocol::principal::{Principal, PrincipalKey};
use mooseng_protocol::tls::{self, PkiError};
use mooseng_types::{ServerId, TimeNs};

use crate::conn::ConnId;

/// The most certificates that wait to be recorded. A further one is noticed again when its node reconnects.
const UNRECORDED_MAX: usize = 4096;
/// How long the record of an expired certificate is kept, in seconds.
const EXPIRED_KEPT_S: i64 = 30 * 86_400;

/// The credentials of this master and its peers.
#[derive(Default)]
pub(crate) struct Credentials {
    /// `None` in a master without a runtime, such as the simulator's, which then creates no random keys.
    cluster_key: Option<PrincipalKey>,
    /// The peers that are connected to this master.
    pub(crate) peers: BTreeMap<ConnId, Principal>,
    /// The epoch and number of the policy that each chunkserver last reported.
    pub(crate) confirmed: BTreeMap<ServerId, (u64, u64)>,
    /// Certificates that this master has issued or seen, until its copy of the root cell has them.
    unrecorded: BTreeMap<NodeId, NodeCertificate>,
    /// The digests of the policy records that chunkservers offered after a restore, and that had nothing to reinstate.
    pub(crate) dismissed: VecDeque<tls::Fingerprint>,
    /// When a lost policy may be proposed again.
    pub(crate) next_reinstatement: Duration,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("peers", &self.peers.len()).finish_non_exhaustive()
    }
}

impl Credentials {
    /// Lets this master create and use certificate authorities.
    pub(crate) fn set_cluster_key(&mut self, key: &[u8; 32]) {
        self.cluster_key = Some(PrincipalKey::new(key));
    }

    /// Whether this master can create and use certificate authorities.
    pub(crate) fn has_cluster_key(&self) -> bool {
        self.cluster_key.is_some()
    }

    /// Returns the key that seals authorities and policy records.
    pub(crate) fn cluster_key(&self) -> Option<&[u8; 32]> {
        self.cluster_key.as_ref().map(PrincipalKey::bytes)
    }

    /// Converts an authority to its replicated form; `None` without the cluster key.
    pub(crate) fn seal(&self, authority: &tls::Authority) -> Option<Result<Authority, PkiError>> {
        let sealed = authority.seal(self.cluster_key.as_ref()?.bytes());
        let certificate = authority.certificate().clone();
        Some(sealed.map(|sealed| Authority { certificate, sealed_key: sealed.into(), since: 0 }))
    }

    /// Returns the issuing authority; `None` if there is none, or without the cluster key.
    pub(crate) fn issuer(&self, security: &Security) -> Option<Result<tls::Authority, PkiError>> {
        let sealed = &security.authorities.first()?.sealed_key;
        Some(tls::Authority::unseal(sealed, self.cluster_key.as_ref()?.bytes()))
    }

    /// Keeps a certificate for recording, if it is its node's newest.
    pub(crate) fn queue_for_recording(&mut self, state: &MetaState, seen: NodeCertificate) {
        let is_news = |known: Option<&NodeCertificate>| is_newer(state.access().security(), &seen, known);
        let waiting = self.unrecorded.get(&seen.node);
        // It must be newer than both the recorded and the queued one. A full queue only accepts replacements.
        if is_news(state.access().node_certificates().get(&seen.node))
            && is_news(waiting)
            && (waiting.is_some() || self.unrecorded.len() < UNRECORDED_MAX)
        {
            self.unrecorded.insert(seen.node, seen);
        }
    }

    /// Returns up to `limit` certificates that the state lacks, and drops those that it has or does not need.
    pub(crate) fn unrecorded(
        &mut self,
        state: &MetaState,
        now: TimeNs,
        limit: usize,
    ) -> Vec<NodeCertificate> {
        if self.unrecorded.is_empty() {
            return Vec::new();
        }
        let security = state.access().security();
        let authorities = fingerprints(state.access().security());
        self.unrecorded.retain(|node, seen| {
            seen.expires >= forget_before(now)
                && authorities.contains(&seen.authority)
                && is_newer(security, seen, state.access().node_certificates().get(node))
        });
        self.unrecorded.values().take(limit).cloned().collect()
    }

    /// Gives up recording these certificates.
    pub(crate) fn abandon(&mut self, certificates: &[NodeCertificate]) {
        for certificate in certificates {
            self.unrecorded.remove(&certificate.node);
        }
    }
}

/// Returns the fingerprints of the trusted authorities, newest first.
pub(crate) fn fingerprints(security: &Security) -> Vec<[u8; 32]> {
    security.authorities.iter().map(|authority| tls::fingerprint(&authority.certificate)).collect()
}

/// Returns the time before which a certificate must have expired for its record to be dropped.
pub(crate) fn forget_before(now: TimeNs) -> TimeNs {
    TimeNs::from_raw(now.raw().saturating_sub(EXPIRED_KEPT_S * 1_000_000_000))
}

/// Whether `seen` replaces `known`. Between authorities their order decides, because the masters' clocks may differ.
fn is_newer(security: &Security, seen: &NodeCertificate, known: Option<&NodeCertificate>) -> bool {
    let Some(known) = known else { return true };
    if seen.authority == known.authority {
        return seen.supersedes(known);
    }
    let authorities = fingerprints(security);
    let age = |certificate: &NodeCertificate| {
        authorities.iter().position(|at| *at == certificate.authority).unwrap_or(usize::MAX)
    };
    age(seen) < age(known)
}
