//! Parses the configuration file. It is fully validated before any side effect, and each error is one line that states
//! the remedy.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::config::{self, ConfigError, FurtherAddresses};
use mooseng_env::metrics::Daemon;
use mooseng_env::secret::{self, Secret};
use mooseng_types::address::CHUNKSERVER_PORT;
use mooseng_types::{ClusterId, FormatVersions, Label, Labels};

use crate::per_disk::DISKS_MAX;

/// The configuration of a chunkserver; `examples/mooseng-chunkserver.toml` explains each key.
#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The name in logs and reports; empty for the name that the server chose at its first start.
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
    /// The file with the cluster's secret, 64 hexadecimal digits. It may be missing if there is a certificate.
    pub key_file: PathBuf,
    /// The file with this server's private key and certificate; empty for `node.pem` in `data`.
    pub certificate_file: PathBuf,
    /// Threads for each disk; 0 chooses them by the kind of disk and the number of cores.
    pub io_threads_per_disk: usize,
    /// A disk with less free space than this accepts no new data.
    pub reserve_bytes: u64,
    /// Days per scrub pass, which reads and verifies all copies on a disk; 0 disables scrubbing.
    pub scrub_days: u32,
    /// Maximum concurrent fetches from other servers per disk; on a slow link, also in total.
    pub fetches: usize,
    /// Total fetch bandwidth in bytes per second; 0 for unlimited.
    pub fetch_bytes_per_s: u64,
    /// The address of `/metrics`, `/livez` and `/readyz`; empty for none.
    pub metrics_listen: String,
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
            name: String::new(),
            data: "/var/lib/mooseng/chunkserver".into(),
            disks: vec!["/var/lib/mooseng/chunks".into()],
            listen: "127.0.0.1:9422".into(),
            advertise: String::new(),
            masters: vec!["127.0.0.1:9421".into()],
            cluster_id: String::new(),
            key_file: "/etc/mooseng/cluster.key".into(),
            certificate_file: PathBuf::new(),
            io_threads_per_disk: 0,
            reserve_bytes: 256 << 20,
            scrub_days: 30,
            fetches: 4,
            fetch_bytes_per_s: 0,
            metrics_listen: Daemon::Chunkserver.default_listen().into(),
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
        let mut config: Self = FurtherAddresses::parse_rest(text)?;
        config.normalize()?;
        config.check()?;
        // The file also has the keys of `FurtherAddresses`, which `parse_rest` has skipped. They are only checked here.
        FurtherAddresses::parse(text, &config.listen)?;
        Ok(config)
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Gives addresses, labels and the cluster id their canonical form.
    pub(crate) fn normalize(&mut self) -> Result<(), ConfigError> {
        let listen = config::address("listen", &mut self.listen, CHUNKSERVER_PORT)?;
        if !self.advertise.is_empty() {
            config::advertise(&mut self.advertise, &listen)?;
        } else if listen.is_wildcard() {
            let problem =
                format!("others cannot connect to {listen}, the listen address: give this machine's address");
            return Err(ConfigError::value("advertise", problem));
        }
        Daemon::Chunkserver.normalize_listen(&mut self.metrics_listen)?;
        self.masters = config::masters(&self.masters)?;
        self.cluster_id = config::cluster_id(&self.cluster_id);
        let words = self.labels.iter().flat_map(|item| item.split([',', ';', ' ']));
        self.labels = words.filter(|word| !word.is_empty()).map(label).collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Checks the configuration against this machine, without changing anything.
    pub(crate) fn check_machine(&self) -> Result<(), ConfigError> {
        if self.masters.is_empty() {
            return Err(ConfigError::value("masters", "list the masters' addresses"));
        }
        config::check_directory("data", &self.data)?;
        for disk in &self.disks {
            config::check_directory("disks", disk)?;
        }
        config::check_local("listen", &self.listen)?;
        config::warn_if_unreachable(&self.listen, &self.advertise);
        config::warn_of_unknown_hosts("advertise", (!self.advertise.is_empty()).then_some(&self.advertise));
        config::warn_of_unknown_hosts("masters", &self.masters);
        Ok(())
    }

    /// Performs the checks that need no I/O.
    pub fn check(&self) -> Result<(), ConfigError> {
        // Normalizing also rejects invalid addresses and labels.
        self.clone().normalize()?;
        let bad = |key, problem: String| Err(ConfigError::value(key, problem));
        if self.name.len() > 255 {
            return bad("name", "give a name of at most 255 bytes".into());
        }
        if self.disks.is_empty() || self.disks.len() > DISKS_MAX {
            return bad("disks", format!("name 1 to {DISKS_MAX} directories for chunks"));
        }
        for (i, disk) in self.disks.iter().enumerate() {
            if !disk.is_absolute() {
                return bad("disks", format!("{} must be an absolute path", disk.display()));
            }
            if self.disks[..i].contains(disk) || *disk == self.data {
                return bad("disks", format!("{} is named twice, remove one", disk.display()));
            }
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
        if self.io_threads_per_disk > 64 {
            return bad("io_threads_per_disk", "give 1 to 64, or 0 to suit each disk".into());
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

    /// Returns the path of the certificate.
    pub(crate) fn certificate_path(&self) -> PathBuf {
        if self.certificate_file.as_os_str().is_empty() {
            self.data.join("node.pem")
        } else {
            self.certificate_file.clone()
        }
    }

    /// Reads the cluster secret.
    pub(crate) fn read_key(&self) -> Result<Secret, ConfigError> {
        Secret::load(&self.key_file, secret::REMEDY)
    }
}

/// Returns a label in its canonical case. A word of capitals without a repeated letter is refused as ambiguous, because
/// MooseFS reads `AB` as the two labels `A` and `B`.
fn label(word: &str) -> Result<String, ConfigError> {
    // A single letter keeps its case. A word that is too long is left for `Labels::parse` to refuse.
    if word.len() == 1 || word.len() > Label::LENGTH_MAX {
        return Ok(word.to_owned());
    }
    let lower = word.to_ascii_lowercase();
    if word.char_indices().all(|(at, c)| c.is_ascii_uppercase() && !word[..at].contains(c)) {
        let letters: Vec<String> = word.chars().map(String::from).collect();
        let problem =
            format!("{word:?} is ambiguous: write {lower:?} for a word, or {letters:?} for letters");
        return Err(ConfigError::value("labels", problem));
    }
    Ok(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_file_matches_defaults() {
        let example = include_str!("../testdata/mooseng-chunkserver.toml");
        assert_eq!(Config::parse(example).unwrap(), Config::default());
    }

    #[test]
    fn common_spellings_are_normalized() {
        let text = "listen = '*:7'\nadvertise = 'Moose'\nmasters = ['a:1,b']\nlabels = ['SSD', 'NVMe', 'A, b']\n\
                    reserve_bytes = '4GiB'\nrack = 1";
        let expected = Config {
            listen: "0.0.0.0:7".into(),
            advertise: "moose:7".into(),
            masters: vec!["a:1".into(), "b:9421".into()],
            labels: ["ssd", "nvme", "A", "b"].map(String::from).into(),
            reserve_bytes: 4_294_967_296,
            rack: "1".into(),
            ..Config::default()
        };
        assert_eq!(Config::parse(text).unwrap(), expected);
        assert_eq!(Config::parse(&config::show(&expected)).unwrap(), expected);
    }

    #[test]
    fn invalid_config_error_is_one_line_naming_key() {
        for (text, expected) in [
            ("nmae = 'x'", "unknown field `nmae`"),
            ("\nname = [7]", "line 2"),
            ("listen = 9422", "listen: \"9422\" is not host or host:port"),
            ("listen = '0.0.0.0:1'", "advertise: others cannot connect to 0.0.0.0:1"),
            ("advertise = '::'", "advertise: others cannot connect"),
            ("disks = []", "disks: name 1"),
            ("disks = ['/a', '/a']", "named twice"),
            ("disks = ['a']", "absolute"),
            ("masters = ['m:x']", "masters:"),
            ("cluster_id = 'xyz'", "cluster_id:"),
            ("io_threads_per_disk = 65", "io_threads_per_disk:"),
            ("heartbeat_ms = 1", "heartbeat_ms:"),
            ("scrub_days = 366", "scrub_days:"),
            ("fetches = 0", "fetches:"),
            ("labels = ['s/d']", "labels: \"s/d\" is not a valid label"),
            ("labels = ['AB']", "write \"ab\" for a word, or [\"A\", \"B\"] for letters"),
        ] {
            let error = Config::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }
}
