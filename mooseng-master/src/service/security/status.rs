//! Builds the replies about the security policy and certificates.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use mooseng_meta::security::{NodeCertificate, NodeId, Security};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{self, AuthorityInfo};
use prost::Message as _;

use super::census::{Census, Validity};
use super::convert;
use crate::group::{Group, Now};
use crate::service::action::SecurityReply;
use crate::service::cluster::Cluster;
use crate::service::decoding::rejected;

/// The most entries in each list of the status.
const LISTED_MAX: usize = 100;
/// The most certificates of each kind that the summary names.
const SUMMARIZED_MAX: usize = 10;
/// The most certificates in one page.
const PAGE_MAX: usize = 500;

/// Encodes the reply to an applied command.
pub(crate) fn reply(cluster: &Cluster, root: &Group, now: Now, wanted: SecurityReply) -> Vec<u8> {
    let census = Census::new(cluster, root, now);
    match wanted {
        SecurityReply::Status => status(&census, root.state().access().security(), true).encode_to_vec(),
        SecurityReply::Revoked(node) => revoked(&census, &node).encode_to_vec(),
        SecurityReply::Issued(chain, row) => {
            let status = Some(certificate(&census, &row));
            pb::IssuedCertificate { chain, policy: super::policy(cluster, root.state()), status }
                .encode_to_vec()
        }
    }
}

/// Returns the status under this policy. Only administrators learn about other nodes and about exports.
pub(super) fn status(census: &Census<'_>, security: &Security, is_admin: bool) -> pb::SecurityStatus {
    let tuning = census.cluster.tuning(census.state);
    let authority = |certificate: &Bytes| {
        let fingerprint = tls::fingerprint(certificate);
        let info = AuthorityInfo::of(certificate).ok();
        let is_from_authority = |certificate: &&NodeCertificate| {
            certificate.authority == fingerprint && census.validity(certificate).is_accepted()
        };
        pb::AuthorityStatus {
            expires_ns: info.as_ref().map_or(0, |info| info.expires.raw()),
            subject: info.map(|info| info.subject).unwrap_or_default(),
            fingerprint: Bytes::copy_from_slice(&fingerprint),
            certificates: census.certificates().filter(is_from_authority).count() as u32,
        }
    };
    let mut status = pb::SecurityStatus {
        policy: convert::policy(census.state, security, tuning),
        authorities: security.authorities.iter().map(|entry| authority(&entry.certificate)).collect(),
        certificate_lifetime_s: tuning.certificate_lifetime.as_secs(),
        now_ns: census.now.wall.raw(),
        ..Default::default()
    };
    if !is_admin {
        if let Some(policy) = &mut status.policy {
            policy.exports.clear();
        }
    } else if status.policy.is_some() {
        status.plaintext_peers = census.plaintext_peers().into_iter().take(LISTED_MAX).collect();
        status.outdated_peers = census.outdated_servers().into_iter().take(LISTED_MAX).collect();
        let overdue = needed(census).into_iter().filter(|record| census.validity(record) != Validity::Valid);
        status.expiring = overdue.take(LISTED_MAX).map(|record| certificate(census, record)).collect();
    }
    status
}

/// Returns the part of the cluster status from which health and metrics follow; `None` without a policy.
pub(crate) fn summary(cluster: &Cluster, root: &Group, now: Now) -> Option<pb::SecuritySummary> {
    root.state().policy_version()?;
    let census = Census::new(cluster, root, now);
    let security = root.state().access().security();
    let needed = needed(&census);
    let with_validity = |validity| {
        let census = &census;
        needed.iter().filter(move |record| census.validity(record) == validity)
    };
    let named = [Validity::Expired, Validity::Expiring]
        .into_iter()
        .flat_map(|validity| with_validity(validity).take(SUMMARIZED_MAX));
    let issuer =
        security.authorities.first().and_then(|authority| AuthorityInfo::of(&authority.certificate).ok());
    Some(pb::SecuritySummary {
        mode: convert::mode_to_wire(security.mode).into(),
        plaintext_regions: security.plaintext_regions.iter().cloned().collect(),
        authority_expires_ns: issuer.map(|issuer| issuer.expires.raw()),
        first_expiry_ns: needed.first().map(|record| record.expires.raw()),
        expiring: with_validity(Validity::Expiring).count() as u32,
        expired: with_validity(Validity::Expired).count() as u32,
        overdue: named.map(|record| certificate(&census, record)).collect(),
    })
}

/// Returns the certificates on which nodes rely, by expiry.
fn needed<'a>(census: &Census<'a>) -> Vec<&'a NodeCertificate> {
    let mut needed: Vec<_> = census.certificates().filter(|record| census.is_needed(record)).collect();
    needed.sort_by_key(|record| record.expires);
    needed
}

fn certificate(census: &Census<'_>, node_certificate: &NodeCertificate) -> pb::CertificateStatus {
    let state = census.validity(node_certificate).name().into();
    let connected = census.is_connected(&node_certificate.node);
    pb::CertificateStatus { state, connected, ..convert::to_status(node_certificate) }
}

/// Returns the state of a node once it is revoked. It need not have a record.
pub(super) fn revoked(census: &Census<'_>, node: &NodeId) -> pb::CertificateStatus {
    let known = census.state.access().node_certificates().get(node).map(|record| certificate(census, record));
    let node = Bytes::copy_from_slice(node);
    let state = Validity::Revoked.name().into();
    pb::CertificateStatus { node, state, ..known.unwrap_or_default() }
}

/// Returns a page of the recorded certificates and the revoked nodes, by node id.
pub(super) fn list(census: &Census<'_>, after: &[u8]) -> Result<pb::ListCertificatesReply, CallError> {
    let from = match NodeId::try_from(after) {
        Ok(after) => Excluded(after),
        Err(_) if after.is_empty() => Unbounded,
        Err(_) => return rejected("`after` must be the `next` of the previous page".into()),
    };
    let records = census.state.access().node_certificates();
    let revocations = &census.state.access().security().revoked_nodes;
    let mut nodes: Vec<&NodeId> =
        records.range((from, Unbounded)).map(|(node, _)| node).take(PAGE_MAX + 1).collect();
    nodes.extend(
        revocations
            .range((from, Unbounded))
            .map(|(node, _)| node)
            .filter(|node| !records.contains_key(*node)),
    );
    nodes.sort_unstable();
    // If more nodes follow, the next page starts after the last node of this one.
    let next =
        if nodes.len() > PAGE_MAX { Bytes::copy_from_slice(nodes[PAGE_MAX - 1]) } else { Bytes::new() };
    let status = |node: &NodeId| match records.get(node) {
        Some(record) => certificate(census, record),
        None => revoked(census, node),
    };
    let certificates = nodes.into_iter().take(PAGE_MAX).map(status).collect();
    Ok(pb::ListCertificatesReply { certificates, next, now_ns: census.now.wall.raw() })
}
