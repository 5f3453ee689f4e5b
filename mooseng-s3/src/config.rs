//! The gateway's configuration.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use mooseng_client::FileSystem;
use mooseng_env::config::{self, ConfigError};
use mooseng_env::secret::Secret;
use serde::{Deserialize, Serialize};

use crate::hosts::{self, Domains};
use crate::memory::Shares;

/// The default port.
pub const PORT: u16 = 9400;
const METRICS_PORT: u16 = 9418;
const MEMORY_BYTES_MIN: usize = 64 << 20;

/// The keys of `s3.toml`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The address for S3 clients.
    pub listen: String,
    /// The address that `mooseng status` shows, if it differs.
    pub advertise: String,
    /// Further host names of the gateway. A request for `BUCKET.NAME` reaches that bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The certificate chain for HTTPS. Without it the gateway serves HTTP.
    pub tls_certificate_file: Option<PathBuf>,
    /// Its private key, unless that is in the same file.
    pub tls_key_file: Option<PathBuf>,
    /// The address of the metrics endpoint; empty for none.
    pub metrics_listen: String,
    /// How long a multipart upload is kept after its last part.
    pub upload_expiry_s: u64,
    /// The file to which each request adds a line.
    pub access_log: Option<PathBuf>,
    /// The memory for buffers and caches.
    pub memory_bytes: usize,
    /// How long a stop waits for the transfers in progress.
    pub stop_timeout_s: u64,
    /// The key with which the gateway may read the S3 secrets.
    pub gateway_key_file: Option<PathBuf>,
    /// The configuration of a mount.
    pub client_config: Option<PathBuf>,
    /// Other values for its keys.
    pub client: toml::Table,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: format!("127.0.0.1:{PORT}"),
            advertise: String::new(),
            domains: Vec::new(),
            tls_certificate_file: None,
            tls_key_file: None,
            metrics_listen: format!("127.0.0.1:{METRICS_PORT}"),
            upload_expiry_s: 7 * 86_400,
            access_log: None,
            memory_bytes: 256 << 20,
            stop_timeout_s: 80,
            gateway_key_file: None,
            client_config: None,
            client: toml::Table::new(),
        }
    }
}

impl Config {
    /// Reads and checks a file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, |text| {
            let mut parsed: Self = config::parse(text)?;
            config::address("listen", &mut parsed.listen, PORT)?;
            for (key, value, port) in [
                ("advertise", &mut parsed.advertise, PORT),
                ("metrics_listen", &mut parsed.metrics_listen, METRICS_PORT),
            ] {
                if !value.is_empty() {
                    config::address(key, value, port)?;
                }
            }
            let is_name = |text: &String| {
                let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
                hosts::name_in(text).is_some_and(|name| !name.starts_with('.'))
                    && text.trim().bytes().all(is_plain)
            };
            if !parsed.domains.iter().all(is_name) {
                return Err(ConfigError::value(
                    "domains",
                    "must list host names, such as \"s3.example.com\"",
                ));
            }
            if parsed.upload_expiry_s == 0 {
                return Err(ConfigError::value("upload_expiry_s", "must be at least 1"));
            }
            if !(MEMORY_BYTES_MIN..=1 << 40).contains(&parsed.memory_bytes) {
                return Err(ConfigError::value("memory_bytes", "must be from 64 MiB to 1 TiB"));
            }
            if parsed.tls_key_file.is_some() && parsed.tls_certificate_file.is_none() {
                return Err(ConfigError::value("tls_key_file", "needs tls_certificate_file"));
            }
            Ok(parsed)
        })
    }

    /// Returns the endpoint for clients.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = if self.tls_certificate_file.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", if self.advertise.is_empty() { &self.listen } else { &self.advertise })
    }

    pub(crate) fn all_domains(&self) -> Domains {
        Domains::new(self.domains.iter().chain([&self.advertise, &self.listen]))
    }

    pub(crate) fn upload_expiry(&self) -> Duration {
        Duration::from_secs(self.upload_expiry_s)
    }

    pub(crate) fn memory(&self) -> Shares {
        Shares(self.memory_bytes.max(MEMORY_BYTES_MIN))
    }

    /// Reads the gateway key; empty if there is none.
    pub(crate) fn gateway_key(&self) -> anyhow::Result<Bytes> {
        let Some(path) = &self.gateway_key_file else { return Ok(Bytes::new()) };
        Ok(Bytes::copy_from_slice(
            Secret::load(path, "copy the file that `mooseng key s3 --to FILE` writes on a master")?.bytes(),
        ))
    }

    pub(crate) fn connect(&self) -> std::io::Result<FileSystem> {
        let name = mooseng_protocol::s3::session_name(&mooseng_env::host::name(), &self.listen);
        // S3 promises that a change is durable and visible everywhere before its response.
        let fixed = [
            ("name", &name[..]),
            ("name_delay_ms", "0"),
            ("fsync", "disk"),
            ("consistency", "strong"),
            ("acl", "true"),
            ("attr_timeout_ms", "0"),
            ("entry_timeout_ms", "0"),
        ];
        // The client's settings are those of `client`, then this gateway's shares of memory unless `client` sets them,
        // and last the fixed ones.
        let given = self.client.iter().map(|(key, value)| (key.clone(), option_text(value)));
        let shares = [
            ("write_buffer_bytes", self.memory().write_buffer()),
            ("read_ahead_bytes", self.memory().read_ahead()),
        ];
        let shares = shares.into_iter().filter(|(key, _)| !self.client.contains_key(*key));
        let shares = shares.map(|(key, bytes)| (key.to_owned(), bytes.to_string()));
        let keys: Vec<_> =
            given.chain(shares).chain(fixed.map(|(key, value)| (key.into(), value.into()))).collect();
        Ok(FileSystem::connect_as_instance(name, self.client_config.as_deref(), &keys)?.no_follow())
    }
}

/// Returns a value in the form of a command-line option, where commas separate the items of a list.
fn option_text(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => items.iter().map(option_text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_table_takes_lists() {
        let table: toml::Table = "masters = ['a:1', 'b:2']\nretry_ms = 5".parse().unwrap();
        assert_eq!(option_text(&table["masters"]), "a:1,b:2");
        assert_eq!(option_text(&table["retry_ms"]), "5");
    }
}
