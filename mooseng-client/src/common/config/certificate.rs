//! Reads the files that authenticate a client.

use std::path::Path;
use std::sync::Arc;

use mooseng_env::config::ConfigError;
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::tls::{self, NodeOptions, NodeTls};

use super::ClientOptions;

impl ClientOptions {
    /// Reads the client key. It may be missing or unreadable if `certificate_file` exists.
    pub fn read_optional_key(&self) -> Result<Option<PrincipalKey>, ConfigError> {
        let is_readable = || std::fs::File::open(&self.config.client_key_file).is_ok();
        if self.certificate_file.exists() && !is_readable() {
            return Ok(None);
        }
        // If a certificate is configured but missing, the error names that file rather than the key.
        self.config.read_key().map(Some).map_err(|error| match given(&self.certificate_file) {
            Some(path) if !path.exists() => missing(path),
            _ => error,
        })
    }

    /// Reads `certificate_file` and `ca_file`. A client that has the key needs no valid certificate.
    pub(crate) fn open_certificate(&self, has_key: bool) -> Result<Arc<NodeTls>, ConfigError> {
        if let Some(path) = given(&self.ca_file) {
            tls::read_authorities(path).map_err(|error| ConfigError::value("ca_file", error.to_string()))?;
        }
        let bad = |problem: String| ConfigError::value("certificate_file", problem);
        let node = NodeTls::open(NodeOptions {
            file: given(&self.certificate_file).map(Path::to_owned),
            ca_file: given(&self.ca_file).map(Path::to_owned),
            region: self.region.clone(),
            ..NodeOptions::default()
        })
        .map_err(|error| bad(error.to_string()))?;
        let path = self.certificate_file.display();
        match node.identity() {
            None if has_key => Ok(node),
            None => Err(given(&self.certificate_file)
                .map_or_else(|| bad("name one, or connect with the client key".into()), missing)),
            Some(own) if own.subject.role != Role::Client => {
                Err(bad(format!("{path} is for the role {}: use a client's certificate", own.subject.role)))
            }
            // The key makes up for an expired certificate, except for one that is confined to an export (0 means none).
            Some(own) if own.is_expired(tls::now()) && (!has_key || own.subject.export != 0) => {
                let remedy = tls::expiry_remedy(&self.certificate_file, &own.subject);
                Err(bad(format!("{path} has expired: check this machine's clock, or {remedy}")))
            }
            Some(_) => Ok(node),
        }
    }
}

/// Returns a configured path; an empty one means that none is set.
fn given(path: &Path) -> Option<&Path> {
    if path.as_os_str().is_empty() { None } else { Some(path) }
}

fn missing(path: &Path) -> ConfigError {
    let problem = format!(
        "{} holds no certificate, and there is no client key: correct the path, or {}",
        path.display(),
        tls::REPLACE
    );
    ConfigError::value("certificate_file", problem)
}
