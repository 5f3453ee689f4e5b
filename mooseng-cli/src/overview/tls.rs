//! The part of an overview that says what is encrypted.

use mooseng_protocol::pb;
use serde::Serialize;

use crate::admin::ClusterStatus;

/// The TLS mode and its exceptions.
#[derive(Debug, Serialize)]
pub(crate) struct Tls {
    /// `off`, `optional`, `required` or `unknown`.
    pub(crate) mode: &'static str,
    /// The empty name stands for the nodes without a region.
    pub(crate) plaintext_regions: Vec<String>,
}

impl Tls {
    /// A cluster whose format version predates TLS sends no summary, and counts as `off`.
    pub(crate) fn of(status: &ClusterStatus) -> Self {
        let summary = status.reply.security.clone().unwrap_or_default();
        // The masters withhold the summary from a client of an export, and a master that is still joining has none.
        if status.is_confined() || !status.has_metadata() {
            return Self { mode: "unknown", plaintext_regions: summary.plaintext_regions };
        }
        let mode = match summary.mode() {
            pb::TlsMode::Off => "off",
            pb::TlsMode::Optional => "optional",
            pb::TlsMode::Required => "required",
        };
        Self { mode, plaintext_regions: summary.plaintext_regions }
    }

    /// Says where traffic is plaintext although TLS is on, if anywhere.
    pub(crate) fn exceptions(&self) -> Option<String> {
        let name = |region: &String| {
            if region.is_empty() { "the nodes without a region".into() } else { format!("region {region}") }
        };
        let names: Vec<String> = self.plaintext_regions.iter().map(name).collect();
        (self.mode != "off" && !names.is_empty()).then(|| format!("plaintext within {}", names.join(", ")))
    }
}
