//! Parses and validates `mooseng-master.toml`.

mod obsolete;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::config::{self, ConfigError};
use mooseng_env::secret::{self, Secret};
use mooseng_protocol::limits::TEXT_MAX;
use mooseng_types::{ClusterId, FormatVersions, MasterId, RTT_MAX, region};
use serde::Deserialize;

use crate::cache_config::CacheConfig;
use crate::core::{CoreConfig, GroupConfig, Limits, ServiceConfig};
pub use crate::group::Peer;

/// The raw configuration file. Every key is optional; `examples/mooseng-master.toml` shows the defaults.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConfigFile {
    /// The name shown in logs and status.
    pub name: String,
    /// This master's number in `peers`, from 1 to 65535.
    pub id: u64,
    /// Directory of the log and the store.
    pub data: PathBuf,
    /// The listen address for clients, chunkservers and other masters.
    pub listen: String,
    /// The gRPC listen address. Empty disables gRPC.
    pub grpc_listen: String,
    /// 32 hexadecimal digits, the same in the whole cluster.
    pub cluster_id: String,
    /// File with the secret that masters and chunkservers share: 64 hexadecimal digits.
    pub key_file: PathBuf,
    /// For a new cluster, all masters that bootstrap the group, including this one. Later, only addresses for finding
    /// the group, which stores its own membership.
    pub peers: Vec<Peer>,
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
    /// The size of the row cache, in bytes.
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
            name: "master-1".into(),
            id: 1,
            data: "/var/lib/mooseng/master".into(),
            listen: "127.0.0.1:9421".into(),
            grpc_listen: String::new(),
            cluster_id: String::new(),
            key_file: "/etc/mooseng/cluster.key".into(),
            peers: Vec::new(),
            copies: 2,
            heartbeat_ms: 50,
            election_ms: 250,
            region: String::new(),
            rtt_max_ms: 0,
            session_timeout_ms: 10_000,
            cache_bytes: 32 << 20,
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
    /// The cluster id.
    pub cluster: ClusterId,
    /// The secret that masters and chunkservers share.
    pub secret: Secret,
    /// The masters of a new cluster, or addresses for finding the group. Includes this master; sorted by number.
    pub peers: Vec<Peer>,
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
        config::load(path, |text| ConfigFile::parse(text)?.check())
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
                lost_group,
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
        config::parse(text)
    }

    fn check(mut self) -> Result<Config, ConfigError> {
        if self.peers.is_empty() {
            self.peers.push(Peer { id: self.id, name: self.name.clone(), address: self.listen.clone() });
        }
        self.peers.sort_by_key(|peer| peer.id);
        let number = u16::try_from(self.id).ok().filter(|number| *number > 0);
        let number = number.ok_or_else(|| ConfigError::value("id", "give 1 to 65535"))?;
        self.check_peers()?;
        self.check_region()?;
        let grpc = Some(&self.grpc_listen).filter(|address| !address.is_empty());
        let own = [("listen", &self.listen)].into_iter().chain(grpc.map(|address| ("grpc_listen", address)));
        for (key, address) in own.chain(self.peers.iter().map(|peer| ("address in peers", &peer.address))) {
            ensure(address.parse::<SocketAddr>().is_ok(), key, || {
                format!(
                    "{address:?} must be an IP address and a port, such as \"10.0.0.1:9421\" (host names are not looked up)"
                )
            })?;
        }
        ensure(grpc.is_none_or(|address| is_loopback(address)), "grpc_listen", || {
            "give a loopback address, such as \"127.0.0.1:9431\": gRPC callers are not authenticated".into()
        })?;
        let names = self.peers.iter().map(|peer| &peer.name).chain([&self.name]);
        ensure(names.map(String::len).max() <= Some(TEXT_MAX), "name", || {
            format!("give names of {TEXT_MAX} bytes at most")
        })?;
        ensure((1..=9).contains(&self.copies), "copies", || "give 1 to 9".into())?;
        ensure(self.heartbeat_ms >= 10, "heartbeat_ms", || "give at least 10".into())?;
        ensure(self.election_ms >= 3 * self.heartbeat_ms, "election_ms", || {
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
            name: self.name,
            number,
            data: self.data,
            listen: self.listen,
            grpc_listen: Some(self.grpc_listen).filter(|address| !address.is_empty()),
            cluster,
            peers: self.peers,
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
            cells: self.cells.max(1),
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

    fn check_peers(&self) -> Result<(), ConfigError> {
        ensure(self.peers.iter().any(|peer| peer.id == self.id), "peers", || {
            format!("list this master, id {}", self.id)
        })?;
        ensure(self.peers.windows(2).all(|two| two[0].id != two[1].id), "peers", || {
            "two peers have the same id: give each a unique one".into()
        })?;
        ensure(self.peers.len() <= 16, "peers", || "list 16 masters at most".into())
    }
}

fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

fn ensure(holds: bool, key: &'static str, problem: impl FnOnce() -> String) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { Err(ConfigError::value(key, problem())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_matches_defaults() {
        let example: ConfigFile =
            ConfigFile::parse(include_str!("../../examples/mooseng-master.toml")).unwrap();
        assert_eq!(example, ConfigFile::default());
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
        let named = ConfigFile { listen: "moose.example:9421".into(), ..ConfigFile::default() };
        assert!(check(named).contains("listen: \"moose.example:9421\" must be an IP address"));
        let open = ConfigFile { grpc_listen: "0.0.0.0:9431".into(), ..ConfigFile::default() };
        assert!(check(open).contains("grpc_listen: give a loopback address"));
        assert!(check(ConfigFile { region: "a b".into(), ..ConfigFile::default() }).contains("region name"));
        assert!(check(ConfigFile { rtt_max_ms: 301, ..ConfigFile::default() }).contains("0 to 300"));
        let other = vec![Peer { id: 2, ..Peer::default() }];
        assert!(check(ConfigFile { peers: other, ..ConfigFile::default() }).contains("this master"));
    }
}
