//! The security policy and the certificates, as the leader of the root cell reports them.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use serde::Serialize;

use super::{Masters, call_leader};
use crate::output::{self, Progress};

/// The pause between two checks whether the servers have a policy.
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The state of TLS in a cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Security {
    pub(crate) mode: &'static str,
    /// `false` if the cluster's format version is too low for a security policy.
    pub(crate) is_available: bool,
    pub(crate) plaintext_regions: Vec<String>,
    pub(crate) revoked_keys: Vec<&'static str>,
    pub(crate) revoked_certificates: usize,
    pub(crate) certificate_lifetime_s: u64,
    pub(crate) authorities: Vec<Authority>,
    pub(crate) plaintext_peers: Vec<String>,
    /// The servers that have not confirmed the current policy.
    pub(crate) outdated_peers: Vec<String>,
    pub(crate) expiring: Vec<Certificate>,
}

/// A trusted CA.
#[derive(Debug, Serialize)]
pub(crate) struct Authority {
    pub(crate) subject: String,
    pub(crate) fingerprint: String,
    pub(crate) expires_ns: i64,
    /// Whether new certificates come from it.
    pub(crate) is_issuing: bool,
    pub(crate) certificates: u32,
}

/// The newest certificate of a node.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Certificate {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) role: String,
    pub(crate) export_id: Option<u32>,
    pub(crate) enrolled_with: Option<&'static str>,
    pub(crate) issued_ns: i64,
    pub(crate) expires_ns: i64,
    pub(crate) authority: String,
    pub(crate) state: String,
    pub(crate) connected: bool,
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

pub(crate) fn mode_name(mode: pb::TlsMode) -> &'static str {
    match mode {
        pb::TlsMode::Off => "off",
        pb::TlsMode::Optional => "optional",
        pb::TlsMode::Required => "required",
    }
}

pub(crate) fn key_name(key: pb::SharedKey) -> Option<&'static str> {
    match key {
        pb::SharedKey::None => None,
        pb::SharedKey::Client => Some("client"),
        pb::SharedKey::Admin => Some("admin"),
        pb::SharedKey::Server => Some("server"),
    }
}

impl From<pb::CertificateStatus> for Certificate {
    fn from(status: pb::CertificateStatus) -> Self {
        Self {
            id: hex(&status.node),
            enrolled_with: key_name(status.enrolled_with()),
            export_id: (status.export != 0).then_some(status.export),
            authority: hex(&status.authority),
            name: status.name,
            role: status.role,
            issued_ns: status.issued_ns,
            expires_ns: status.expires_ns,
            state: status.state,
            connected: status.connected,
        }
    }
}

impl From<pb::SecurityStatus> for Security {
    fn from(status: pb::SecurityStatus) -> Self {
        let is_available = status.policy.is_some();
        let policy = status.policy.unwrap_or_default();
        let authority = |(index, authority): (usize, pb::AuthorityStatus)| Authority {
            fingerprint: hex(&authority.fingerprint),
            subject: authority.subject,
            expires_ns: authority.expires_ns,
            is_issuing: index == 0,
            certificates: authority.certificates,
        };
        Self {
            mode: mode_name(policy.mode()),
            is_available,
            revoked_keys: policy.revoked_keys().filter_map(key_name).collect(),
            revoked_certificates: policy.revoked_nodes.len(),
            plaintext_regions: policy.plaintext_regions,
            certificate_lifetime_s: status.certificate_lifetime_s,
            authorities: status.authorities.into_iter().enumerate().map(authority).collect(),
            plaintext_peers: status.plaintext_peers,
            outdated_peers: status.outdated_peers,
            expiring: status.expiring.into_iter().map(Certificate::from).collect(),
        }
    }
}

pub(crate) fn status(masters: &Masters) -> anyhow::Result<Security> {
    Ok(call_leader(masters, &pb::GetSecurityRequest {})?.into())
}

/// Changes the policy, and returns the state after the change.
pub(crate) fn change(
    masters: &Masters,
    change: Change,
    force: bool,
    dry_run: bool,
) -> anyhow::Result<Security> {
    Ok(call_leader(masters, &pb::ChangeSecurityRequest { change: Some(change), force, dry_run })?.into())
}

/// Waits until every server has confirmed the policy.
pub(crate) fn await_servers(masters: &Masters, limit: Duration) -> anyhow::Result<Security> {
    let clock = SystemClock::default();
    let _waiting = Progress::new("waiting for the servers", "");
    loop {
        let security = status(masters).context("the change is made, but the servers cannot be checked")?;
        if security.outdated_peers.is_empty() {
            return Ok(security);
        }
        if clock.monotonic() >= limit {
            return Err(anyhow!(
                "the change is made, but these servers have not confirmed it: {}; they adopt it when they reach a master, which `mooseng tls status` shows",
                names(&security.outdated_peers)
            ));
        }
        clock.sleep(POLL_PAUSE);
    }
}

/// Returns all certificates, sorted by name.
pub(crate) fn certificates(masters: &Masters) -> anyhow::Result<Vec<Certificate>> {
    let mut all = Vec::new();
    let mut request = pb::ListCertificatesRequest::default();
    loop {
        let page = call_leader(masters, &request)?;
        all.extend(page.certificates.into_iter().map(Certificate::from));
        if page.next.is_empty() {
            all.sort_by(|a, b| (&a.name, &a.role, &a.id).cmp(&(&b.name, &b.role, &b.id)));
            return Ok(all);
        }
        ensure!(page.next != request.after, "the leader repeats a page of certificates");
        request.after = page.next;
    }
}

/// Formats names for a terminal.
pub(crate) fn names(names: &[String]) -> String {
    names.iter().map(|name| output::name(name)).collect::<Vec<_>>().join(", ")
}
