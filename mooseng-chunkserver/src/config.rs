//! Parses the configuration file. It is fully validated before any side effect, and each error is one line that states
//! the remedy.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::config::{self, ConfigError};
use mooseng_env::secret::{self, Secret};
use mooseng_types::{ClusterId, FormatVersions, Labels};

/// The configuration of a chunkserver; `examples/mooseng-chunkserver.toml` explains each key.
#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The name in logs and reports.
    pub name: String,
    /// The directory that holds this server's identity.
    pub data: PathBuf,
    /// The chunk directories, one per disk.
    pub disks: Vec<PathBuf>,
    /// The listen address; port 0 picks a free port.
    pub listen: String,
    /// The address that peers connect to; empty for the listen address.
    pub advertise: String,
    /// The masters.
    pub masters: Vec<String>,
    /// The cluster id, 32 hexadecimal digits; empty for the cluster this server last belonged to.
    pub cluster_id: String,
    /// The file with the cluster's secret, 64 hexadecimal digits.
    pub key_file: PathBuf,
    /// Threads for each disk.
    pub io_threads_per_disk: usize,
    /// A disk with less free space than this accepts no new data.
    pub reserve_bytes: u64,
    /// Days per scrub pass, which reads and verifies all copies on a disk; 0 disables scrubbing.
    pub scrub_days: u32,
    /// Maximum concurrent fetches from other servers per disk; also the limit on concurrent transfers.
    pub fetches: usize,
    /// Total fetch bandwidth in bytes per second; 0 for unlimited.
    pub fetch_bytes_per_s: u64,
    /// Whether to log in JSON.
    pub json_logs: bool,
    /// Interval between heartbeats to each master.
    pub heartbeat_ms: u64,
    /// Labels that storage classes match: capital letters or words.
    pub labels: Vec<String>,
    /// The server's region; empty for none.
    pub region: String,
    /// The server's rack within its region; empty for none.
    pub rack: String,
    /// The highest format version to support; unset for the highest this release knows.
    #[serde(rename = "format_version_max", alias = "level_max")]
    pub level_max: Option<u16>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: "chunkserver-1".into(),
            data: "/var/lib/mooseng/chunkserver".into(),
            disks: vec!["/var/lib/mooseng/chunks".into()],
            listen: "127.0.0.1:9422".into(),
            advertise: String::new(),
            masters: vec!["127.0.0.1:9421".into()],
            cluster_id: String::new(),
            key_file: "/etc/mooseng/cluster.key".into(),
            io_threads_per_disk: 4,
            reserve_bytes: 256 << 20,
            scrub_days: 7,
            fetches: 4,
            fetch_bytes_per_s: 0,
            json_logs: false,
            heartbeat_ms: 500,
            labels: Vec::new(),
            region: String::new(),
            rack: String::new(),
            level_max: None,
        }
    }
}

impl Config {
    /// Reads and checks a configuration.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let config: Self = config::parse(text)?;
        config.check()?;
        Ok(config)
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Performs the checks that need no I/O.
    pub fn check(&self) -> Result<(), ConfigError> {
        let bad = |key, problem: String| Err(ConfigError::value(key, problem));
        if self.name.is_empty() || self.name.len() > 255 {
            return bad("name", "give a name of 1 to 255 bytes".into());
        }
        if self.disks.is_empty() || self.disks.len() > 256 {
            return bad("disks", "name 1 to 256 directories for chunks".into());
        }
        for (i, disk) in self.disks.iter().enumerate() {
            if !disk.is_absolute() {
                return bad("disks", format!("{} must be an absolute path", disk.display()));
            }
            if self.disks[..i].contains(disk) || *disk == self.data {
                return bad("disks", format!("{} is named twice, remove one", disk.display()));
            }
        }
        for (key, address) in [("listen", &self.listen), ("advertise", &self.advertise)] {
            let may_be_empty = key == "advertise";
            if !(is_address(address) || may_be_empty && address.is_empty()) {
                return bad(key, format!("\"{address}\" is not host:port"));
            }
        }
        if let Some(master) = self.masters.iter().find(|master| !is_address(master)) {
            return bad("masters", format!("\"{master}\" is not host:port"));
        }
        if self.masters.len() > 16 {
            return bad("masters", "a cluster has at most 16".into());
        }
        if !self.cluster_id.is_empty() && ClusterId::parse(&self.cluster_id).is_none() {
            return bad("cluster_id", "give the 32 hexadecimal digits that the master shows".into());
        }
        if let Err(error) = Labels::parse(&self.labels) {
            return bad("labels", error.to_string());
        }
        for (key, place) in [("region", &self.region), ("rack", &self.rack)] {
            if place.len() > 255 {
                return bad(key, "give at most 255 bytes".into());
            }
        }
        if !(1..=64).contains(&self.io_threads_per_disk) {
            return bad("io_threads_per_disk", "give 1 to 64".into());
        }
        if !(10..=60_000).contains(&self.heartbeat_ms) {
            return bad("heartbeat_ms", "give 10 to 60000".into());
        }
        if self.scrub_days > 365 {
            return bad("scrub_days", "give 1 to 365, or 0 to disable scrubbing".into());
        }
        if !(1..=64).contains(&self.fetches) {
            return bad("fetches", "give 1 to 64".into());
        }
        self.levels().map(|_| ())
    }

    /// Returns the supported format versions.
    pub(crate) fn levels(&self) -> Result<FormatVersions, ConfigError> {
        config::format_versions(self.level_max)
    }

    /// Returns the duration of a scrub pass, or `None` if scrubbing is disabled.
    pub(crate) fn scrub_period(&self) -> Option<Duration> {
        (self.scrub_days > 0).then(|| Duration::from_secs(u64::from(self.scrub_days) * 86_400))
    }

    /// Returns the address to advertise for a server that listens on `own`.
    pub(crate) fn advertised(&self, own: SocketAddr) -> String {
        if self.advertise.is_empty() { own.to_string() } else { self.advertise.clone() }
    }

    /// Reads the cluster secret.
    pub(crate) fn read_key(&self) -> Result<Secret, ConfigError> {
        Secret::load(&self.key_file, secret::REMEDY)
    }
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_file_matches_defaults() {
        let example = include_str!("../../examples/mooseng-chunkserver.toml");
        assert_eq!(Config::parse(example).unwrap(), Config::default());
    }

    #[test]
    fn invalid_config_error_is_one_line_naming_key() {
        for (text, expected) in [
            ("nmae = 'x'", "unknown field `nmae`"),
            ("\nname = 7", "line 2"),
            ("listen = 'here'", "listen: \"here\" is not host:port"),
            ("disks = []", "disks: name 1"),
            ("disks = ['/a', '/a']", "named twice"),
            ("disks = ['a']", "absolute"),
            ("masters = ['m']", "masters:"),
            ("cluster_id = 'xyz'", "cluster_id:"),
            ("io_threads_per_disk = 0", "io_threads_per_disk:"),
            ("heartbeat_ms = 1", "heartbeat_ms:"),
            ("scrub_days = 366", "scrub_days:"),
            ("fetches = 0", "fetches:"),
            ("name = ''", "name:"),
            ("labels = ['SSD']", "labels: \"SSD\" is not a valid label"),
        ] {
            let error = Config::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }
}
