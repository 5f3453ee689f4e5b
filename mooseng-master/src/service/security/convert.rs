//! Converts between the security rows, parsed certificates and messages.

use bytes::Bytes;
use mooseng_meta::MetaState;
use mooseng_meta::security::{
    NAME_BYTES_MAX, NodeCertificate, NodeId, NodeRole, Security, SharedKey, TlsMode,
};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::tls::{self, Identity};
use mooseng_types::{TimeNs, Tuning};

/// Returns the version of the policy in a copy of the root cell, if it has one.
pub(crate) fn policy_version(root: &MetaState) -> Option<pb::PolicyVersion> {
    root.policy_version().map(|(epoch, number)| pb::PolicyVersion { epoch, number })
}

/// Returns the policy as nodes receive it. `security` differs from the state's in a dry run.
pub(super) fn policy(root: &MetaState, security: &Security, tuning: Tuning) -> Option<pb::SecurityPolicy> {
    Some(pb::SecurityPolicy {
        version: Some(policy_version(root)?),
        mode: mode_to_wire(security.mode).into(),
        plaintext_regions: security.plaintext_regions.iter().cloned().collect(),
        authorities: security.authorities.iter().map(|authority| authority.certificate.clone()).collect(),
        revoked_nodes: security.revoked_nodes.keys().map(|node| Bytes::copy_from_slice(node)).collect(),
        revoked_keys: security.revoked_keys.iter().map(|key| key_to_wire(Some(*key)).into()).collect(),
        exports: root.access().exports().map(|export| pb::ExportAccess::from(&**export)).collect(),
        principal_connections_max: tuning.principal_connections_max,
        record: Bytes::new(),
    })
}

pub(super) fn mode_to_wire(mode: TlsMode) -> pb::TlsMode {
    match mode {
        TlsMode::Off => pb::TlsMode::Off,
        TlsMode::Optional => pb::TlsMode::Optional,
        TlsMode::Required => pb::TlsMode::Required,
    }
}

pub(super) fn mode_from_wire(mode: i32) -> Option<TlsMode> {
    Some(match pb::TlsMode::try_from(mode).ok()? {
        pb::TlsMode::Off => TlsMode::Off,
        pb::TlsMode::Optional => TlsMode::Optional,
        pb::TlsMode::Required => TlsMode::Required,
    })
}

fn key_to_wire(key: Option<SharedKey>) -> pb::SharedKey {
    match key {
        None => pb::SharedKey::None,
        Some(SharedKey::Client) => pb::SharedKey::Client,
        Some(SharedKey::Admin) => pb::SharedKey::Admin,
        Some(SharedKey::Server) => pb::SharedKey::Server,
    }
}

pub(super) fn key_from_wire(key: pb::SharedKey) -> Option<SharedKey> {
    SharedKey::ALL.into_iter().find(|shared| key_to_wire(Some(*shared)) == key)
}

pub(super) fn node_role(role: Role) -> NodeRole {
    match role {
        Role::Client => NodeRole::Client,
        Role::Master => NodeRole::Master,
        Role::Chunkserver => NodeRole::Chunkserver,
        Role::Admin => NodeRole::Admin,
    }
}

pub(super) fn role_name(role: NodeRole) -> &'static str {
    Role::ALL.into_iter().find(|known| node_role(*known) == role).map_or("", Role::name)
}

pub(super) fn role_named(name: &str) -> Option<Role> {
    Role::ALL.into_iter().find(|role| role.name() == name)
}

/// Returns a node id as operators see it.
pub(super) fn shown(node: &NodeId) -> String {
    tls::NodeId::from_bytes(*node).to_string()
}

fn bounded(name: &str) -> String {
    name.split_at(name.floor_char_boundary(NAME_BYTES_MAX)).0.to_owned()
}

/// Returns the record of a parsed certificate.
pub(super) fn issued(identity: &Identity) -> NodeCertificate {
    NodeCertificate {
        node: *identity.node.as_bytes(),
        name: bounded(&identity.subject.name),
        role: node_role(identity.subject.role),
        export: identity.subject.export,
        enrolled_with: key_from_wire(identity.subject.enrolled_with),
        issued: identity.issued,
        expires: identity.expires,
        authority: identity.authority,
    }
}

/// Returns the record of the certificate with which a peer authenticated, if it did.
pub(super) fn presented(from: &Principal) -> Option<NodeCertificate> {
    let certificate = from.credential.certificate.as_ref()?;
    Some(NodeCertificate {
        node: certificate.node,
        name: bounded(&certificate.name),
        role: node_role(from.role),
        export: certificate.export,
        enrolled_with: key_from_wire(from.credential.shared_key),
        issued: TimeNs::from_raw(certificate.issued_ns),
        expires: TimeNs::from_raw(certificate.expires_ns),
        authority: certificate.authority,
    })
}

/// Converts a record, leaving `state` and `connected` unset.
pub(super) fn to_status(certificate: &NodeCertificate) -> pb::CertificateStatus {
    pb::CertificateStatus {
        node: Bytes::copy_from_slice(&certificate.node),
        name: certificate.name.clone(),
        role: role_name(certificate.role).into(),
        export: certificate.export,
        enrolled_with: key_to_wire(certificate.enrolled_with).into(),
        issued_ns: certificate.issued.raw(),
        expires_ns: certificate.expires.raw(),
        authority: Bytes::copy_from_slice(&certificate.authority),
        ..Default::default()
    }
}

pub(super) fn from_status(status: &pb::CertificateStatus) -> Option<NodeCertificate> {
    Some(NodeCertificate {
        node: status.node[..].try_into().ok()?,
        name: bounded(&status.name),
        role: node_role(role_named(&status.role)?),
        export: status.export,
        enrolled_with: key_from_wire(status.enrolled_with()),
        issued: TimeNs::from_raw(status.issued_ns),
        expires: TimeNs::from_raw(status.expires_ns),
        authority: status.authority[..].try_into().ok()?,
    })
}
