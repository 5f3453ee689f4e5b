//! Parses and validates `mooseng-master.toml`.

mod obsolete;
mod peers;

use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::config::{self, ConfigError, FurtherAddresses};
use mooseng_env::machine;
use mooseng_env::metrics::Daemon;
use mooseng_env::secret::{self, Secret};
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::address::Address;
use mooseng_types::{ClusterId, FormatVersions, MasterId, RTT_MAX, region};
use serde::{Deserialize, Serialize};

use crate::cache_config::{self, CacheConfig};
use crate::core::{CoreConfig, GroupConfig, Limits, ServiceConfig};
pub use crate::group::Peer;

/// The default port of `grpc_listen`.
const GRPC_PORT: u16 = 9431;

/// The raw configuration file. Every key is optional; `examples/mooseng-master.toml` shows the defaults.
#[derive(Clone, PartialEq, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConfigFile {
    /// The name shown in logs and status; empty for the name in `peers`, or else `master-ID`.
    pub name: String,
    /// This master's number in `peers`, from 1 to 65535.
    pub id: u64,
    /// Directory of the log and the store.
    pub data: PathBuf,
    /// The listen address for clients, chunkservers and other masters.
    pub listen: String,
    /// The address to which others connect; empty for the one in `peers`, or else `listen`.
    pub advertise: String,
    /// The gRPC listen address. Empty disables gRPC.
    pub grpc_listen: String,
    /// The address of `/metrics`, `/livez` and `/readyz`; empty for none.
    pub metrics_listen: String,
    /// 32 hexadecimal digits, the same in the whole cluster.
    pub cluster_id: String,
    /// File with the secret that masters and chunkservers share: 64 hexadecimal digits.
    pub key_file: PathBuf,
    /// The file with this master's private key and certificate; empty for `node.pem` in `data`.
    pub certificate_file: PathBuf,
    /// Accept shared keys that are revoked, to recover from a lock-out.
    pub accept_revoked_keys: bool,
    /// For a new cluster, all masters that bootstrap the group, including this one. Later, only addresses for finding
    /// the group, which stores its own membership.
    pub peers: Vec<Peer>,
    /// Whether this master may take part in creating a new file system when it has no data.
    pub bootstrap: bool,
    /// The number of copies of a chunk.
    pub copies: u8,
    /// Time between heartbeats of the leader, in milliseconds.
    pub heartbeat_ms: u64,
    /// The election timeout in milliseconds. The actual timeout is random, between this value and twice this value.
    pub election_ms: u64,
    /// This master's region; empty for none.
    pub region: String,
    /// The round-trip time to the other masters that timers allow for until the cluster has a higher one, in milliseconds.
    pub rtt_max_ms: u64,
    /// Idle time after which a client's session expires, in milliseconds.
    pub session_timeout_ms: u64,
    /// The size of the row cache, in bytes. The default depends on this machine's memory.
    pub cache_bytes: u64,
    /// Bytes of the Raft log kept, in memory and on disk, for masters that lag behind.
    pub log_keep_bytes: usize,
    /// The highest format version that this master accepts. Defaults to the highest it supports.
    #[serde(rename = "format_version_max", alias = "level_max")]
    pub level_max: Option<u16>,
    /// The number of groups that this master hosts: the root's, and unreferenced ones for benchmarking.
    pub cells: u16,
    /// Log as JSON.
    pub json_logs: bool,
}

impl Default for ConfigFile {
    fn default() -> Self {
        Self {
            name: String::new(),
            id: 1,
            data: "/var/lib/mooseng/master".into(),
            listen: "127.0.0.1:9421".into(),
            advertise: String::new(),
            grpc_listen: String::new(),
            metrics_listen: Daemon::Master.default_listen().into(),
            cluster_id: String::new(),
            key_file: "/etc/mooseng/cluster.key".into(),
            certificate_file: PathBuf::new(),
            accept_revoked_keys: false,
            peers: Vec::new(),
            bootstrap: true,
            copies: 2,
            heartbeat_ms: 50,
            election_ms: 250,
            region: String::new(),
            rtt_max_ms: 0,
            session_timeout_ms: 10_000,
            cache_bytes: cache_config::default_bytes(machine::memory_bytes()),
            log_keep_bytes: 32 << 20,
            level_max: None,
            cells: 1,
            json_logs: false,
        }
    }
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name shown in logs and status.
    pub name: String,
    /// This master's number.
    pub number: u16,
    /// Directory of the log and the store.
    pub data: PathBuf,
    /// The listen address for clients, chunkservers and other masters.
    pub listen: String,
    /// The gRPC listen address.
    pub grpc_listen: Option<String>,
    /// The address of `/metrics`, `/livez` and `/readyz`; empty for none.
    pub metrics_listen: String,
    /// The cluster id.
    pub cluster: ClusterId,
    /// The secret that masters and chunkservers share.
    pub secret: Secret,
    /// The file with this master's private key and certificate, unless it is the default.
    pub certificate_file: Option<PathBuf>,
    /// Accept shared keys that are revoked.
    pub accept_revoked_keys: bool,
    /// The masters of a new cluster, or addresses for finding the group. Includes this master; sorted by number.
    pub peers: Vec<Peer>,
    /// Whether this master may take part in creating a new file system.
    pub bootstrap: bool,
    /// The number of copies of a chunk.
    pub copies: u8,
    /// Time between heartbeats of the leader.
    pub heartbeat: Duration,
    /// The shortest election time-out.
    pub election: Duration,
    /// This master's region; empty for none.
    pub region: String,
    /// The lowest round-trip time that timers allow for.
    pub rtt_max: Duration,
    /// Idle time after which a client's session expires.
    pub session_timeout: Duration,
    /// The size of the row cache.
    pub cache: CacheConfig,
    /// Bytes of the log kept for masters that lag behind.
    pub log_keep_bytes: usize,
    /// The format versions that this master accepts.
    pub levels: FormatVersions,
    /// The number of cell groups that this master hosts.
    pub cells: u16,
    /// Log as JSON.
    pub json_logs: bool,
}

impl Config {
    /// Reads and checks the file at `path`, and the key file it names.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, |text| {
            let config = ConfigFile::parse(text)?.check()?;
            // These keys are only checked here.
            FurtherAddresses::parse(text, &config.listen)?;
            Ok(config)
        })
    }

    /// As [`Config::load`], and also checks the file against this machine. Returns the effective values.
    pub(crate) fn check(path: &Path) -> Result<(ConfigFile, FurtherAddresses), ConfigError> {
        config::load(path, |text| {
            let mut file = ConfigFile::parse(text)?;
            file.normalize()?;
            let checked = file.clone().check()?;
            config::check_directory("data", &file.data)?;
            config::check_local("listen", &file.listen)?;
            config::warn_of_unknown_hosts("peers", file.peers.iter().map(|peer| &peer.address));
            checked.warn_of_addresses();
            Ok((file, FurtherAddresses::parse(text, &checked.listen)?))
        })
    }

    /// Warns if other machines are unlikely to reach this master at the address that it announces.
    pub(crate) fn warn_of_addresses(&self) {
        let Some(own) = self.peers.iter().find(|peer| peer.id == u64::from(self.number)) else { return };
        if Address::parse(&own.address, 0).is_ok_and(|address| address.is_wildcard()) {
            config::warn(
                "advertise: listen is a wildcard address; give this machine's address before adding masters",
            );
        } else {
            config::warn_if_unreachable(&self.listen, &own.address);
        }
    }

    /// Returns the path of this master's private key and certificate.
    #[must_use]
    pub fn identity_file(&self) -> PathBuf {
        self.certificate_file.clone().unwrap_or_else(|| self.data.join("node.pem"))
    }

    /// Returns the host to which others connect; empty if that is a wildcard address.
    pub(crate) fn announced_host(&self) -> String {
        let own = self.peers.iter().find(|peer| peer.id == u64::from(self.number));
        let address = own.and_then(|own| Address::parse(&own.address, 0).ok());
        address
            .filter(|address| !address.is_wildcard())
            .map(|address| address.host().to_owned())
            .unwrap_or_default()
    }

    /// Returns the core's configuration. `lost_group` means that this master belonged to a group whose state it has
    /// lost.
    pub(crate) fn core(&self, id: MasterId, lost_group: bool) -> CoreConfig {
        let own = self.peers.iter().find(|peer| peer.id == id.number());
        CoreConfig {
            group: GroupConfig {
                id,
                name: self.name.clone(),
                address: own.map_or_else(|| self.listen.clone(), |peer| peer.address.clone()),
                peers: self.peers.clone(),
                heartbeat: self.heartbeat,
                election: self.election,
                log_keep_bytes: self.log_keep_bytes,
                levels: self.levels,
                lost_group: lost_group || !self.bootstrap,
                region: self.region.clone(),
                rtt_max: self.rtt_max,
            },
            desk: ServiceConfig {
                cluster: self.cluster,
                copies: self.copies,
                session_timeout: self.session_timeout,
                repair: Limits::default(),
            },
        }
    }
}

impl ConfigFile {
    /// Parses the text of a file without validating the values. The error names the line.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        obsolete::refuse(text)?;
        FurtherAddresses::parse_rest(text)
    }

    /// Fills in the defaults that depend on other keys, and gives addresses their canonical form.
    fn normalize(&mut self) -> Result<(), ConfigError> {
        self.cluster_id = config::cluster_id(&self.cluster_id);
        self.cells = self.cells.max(1);
        if !self.grpc_listen.is_empty() {
            let is_loopback = config::address("grpc_listen", &mut self.grpc_listen, GRPC_PORT)?.is_loopback();
            ensure(is_loopback, "grpc_listen", || {
                "give a loopback address, such as \"127.0.0.1:9431\": gRPC callers are not authenticated"
                    .into()
            })?;
        }
        Daemon::Master.normalize_listen(&mut self.metrics_listen)?;
        peers::normalize(self)
    }

    fn check(mut self) -> Result<Config, ConfigError> {
        let number = u16::try_from(self.id).ok().filter(|number| *number > 0);
        let number = number.ok_or_else(|| ConfigError::value("id", "give 1 to 65535"))?;
        self.normalize()?;
        self.check_region()?;
        let names_fit =
            self.name.len() <= TEXT_MAX && self.peers.iter().all(|peer| peer.name.len() <= TEXT_MAX);
        ensure(names_fit, "name", || format!("give names of {TEXT_MAX} bytes at most"))?;
        ensure((1..=9).contains(&self.copies), "copies", || "give 1 to 9".into())?;
        ensure(self.heartbeat_ms >= 10, "heartbeat_ms", || "give at least 10".into())?;
        ensure(self.election_ms >= self.heartbeat_ms.saturating_mul(3), "election_ms", || {
            "give at least three times heartbeat_ms".into()
        })?;
        ensure(self.session_timeout_ms >= 1000, "session_timeout_ms", || "give at least 1000".into())?;
        let cluster = ClusterId::parse(&self.cluster_id).ok_or_else(|| {
            ConfigError::value(
                "cluster_id",
                "give 32 hexadecimal digits, the same for every node of the cluster",
            )
        })?;
        Ok(Config {
            secret: Secret::load(&self.key_file, secret::REMEDY)?,
            certificate_file: if self.certificate_file.as_os_str().is_empty() {
                None
            } else {
                Some(self.certificate_file)
            },
            accept_revoked_keys: self.accept_revoked_keys,
            name: self.name,
            number,
            data: self.data,
            listen: self.listen,
            grpc_listen: if self.grpc_listen.is_empty() { None } else { Some(self.grpc_listen) },
            cluster,
            peers: self.peers,
            bootstrap: self.bootstrap,
            copies: self.copies,
            heartbeat: Duration::from_millis(self.heartbeat_ms),
            election: Duration::from_millis(self.election_ms),
            region: self.region,
            rtt_max: Duration::from_millis(self.rtt_max_ms),
            session_timeout: Duration::from_millis(self.session_timeout_ms),
            cache: CacheConfig::checked(self.cache_bytes)
                .map_err(|error| ConfigError::value("cache_bytes", error.to_string()))?,
            log_keep_bytes: self.log_keep_bytes,
            levels: config::format_versions(self.level_max)?,
            cells: self.cells,
            metrics_listen: self.metrics_listen,
            json_logs: self.json_logs,
        })
    }

    fn check_region(&self) -> Result<(), ConfigError> {
        if !self.region.is_empty() {
            region::check_name(&self.region)
                .map_err(|error| ConfigError::value("region", error.to_string()))?;
        }
        ensure(Duration::from_millis(self.rtt_max_ms) <= RTT_MAX, "rtt_max_ms", || "give 0 to 300".into())
    }
}

fn ensure(holds: bool, key: &'static str, problem: impl FnOnce() -> String) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { Err(ConfigError::value(key, problem())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_matches_defaults() {
        let example: ConfigFile = ConfigFile::parse(include_str!("../testdata/mooseng-master.toml")).unwrap();
        assert_eq!(example, ConfigFile::default());
    }

    #[test]
    fn sizes_and_times_take_units() {
        let file = ConfigFile::parse("cache_bytes = '64MiB'\nsession_timeout = '1m'\nid = '2'").unwrap();
        assert_eq!((file.cache_bytes, file.session_timeout_ms, file.id), (67_108_864, 60_000, 2));
    }

    #[test]
    fn errors_name_the_invalid_key() {
        let unknown = ConfigFile::parse("nmae = \"x\"").unwrap_err().to_string();
        assert!(unknown.contains("nmae"), "{unknown}");
        let moved = ConfigFile::parse("balance_percent = 5").unwrap_err().to_string();
        assert!(moved.contains("`mooseng config set balance_percent 5%`"), "{moved}");
        let check = |file: ConfigFile| file.check().unwrap_err().to_string();
        assert!(check(ConfigFile::default()).contains("cluster_id"));
        assert!(check(ConfigFile { copies: 0, ..ConfigFile::default() }).contains("copies"));
        assert!(check(ConfigFile { id: 65_536, ..ConfigFile::default() }).contains("65535"));
        let port_only = ConfigFile { listen: "9421".into(), ..ConfigFile::default() };
        assert!(check(port_only).contains("listen: \"9421\" is not host or host:port"));
        let open = ConfigFile { grpc_listen: "0.0.0.0:9431".into(), ..ConfigFile::default() };
        assert!(check(open).contains("grpc_listen: give a loopback address"));
        assert!(check(ConfigFile { region: "a b".into(), ..ConfigFile::default() }).contains("region name"));
        assert!(check(ConfigFile { rtt_max_ms: 301, ..ConfigFile::default() }).contains("0 to 300"));
        let other = vec![Peer { id: 2, ..Peer::default() }];
        assert!(check(ConfigFile { peers: other, ..ConfigFile::default() }).contains("this master"));
    }
}
