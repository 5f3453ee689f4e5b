//! Checks the security policy and the records of the nodes' certificates.

use mooseng_types::{CellId, FormatVersion};

use super::{Findings, each};
use crate::codec::v1::row::decode;
use crate::key;
use crate::security::{NodeCertificate, Security};

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    let security = state.access().security();
    let is_unused = *security == Security::default() && state.access().node_certificates().is_empty();
    let may_have = state.cell() == CellId::ROOT && state.format_version() >= FormatVersion::SECURITY;
    findings.require(is_unused || may_have, || "this cell must not have a security policy".into());
    // `since` is the number of the policy that added an authority, and the newest authority comes first. A revoked node
    // has such a number too.
    let since = || security.authorities.iter().map(|authority| authority.since);
    findings.require(since().is_sorted_by(|newer, older| newer > older), || {
        "the certificate authorities are out of order".into()
    });
    let newest = since().chain(security.revoked_nodes.values().copied()).max().unwrap_or(0);
    findings.require(newest <= security.number, || {
        format!("security policy {} has a change of policy {newest}", security.number)
    });
    findings.require(
        security.authorities.first().is_none_or(|authority| !authority.sealed_key.is_empty()),
        || "the issuing certificate authority has no key".into(),
    );
    each(state, key::NODES, |key, value| {
        let row: NodeCertificate = decode(key, value);
        findings.require(key == key::node(&row.node), || {
            format!("the certificate of {:?} is stored under another node's id", row.name)
        });
    });
}
