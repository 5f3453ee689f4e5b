//! What a mount, or a program that uses the library, may choose.

mod options;

use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::config::{self, ConfigError};
use mooseng_env::secret::Secret;
use mooseng_protocol::principal::PrincipalKey;
use mooseng_types::level::SUPPORTED;
use mooseng_types::{ClusterId, Levels};
use serde::Deserialize;

pub use self::options::ClientOptions;

/// What a returned `fsync` promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FsyncMode {
    /// The data is on the disks of every live copy.
    Disk,
    /// The data is in the memory of every live copy, as MooseFS has it: a power cut of all of them loses it.
    Memory,
}

/// What the kernel is told about a mount. Without them devices on it do nothing and programs get no rights of their
/// owner's (`nodev`, `nosuid`, see `mount(8)`), which is what a file system that others can write to should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountFlag {
    /// Device files are devices.
    Dev,
    /// Set-user-id and set-group-id bits count.
    Suid,
    /// Nothing is changed: as [`ClientConfig::read_only`].
    Ro,
    /// No program on it is run.
    NoExec,
    /// Reading changes no access time.
    NoAtime,
}

/// The settings of a client.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientConfig {
    /// How this client calls itself in the masters' logs.
    pub name: String,
    /// The masters, "host:port" each; any one that answers is enough to begin.
    pub masters: Vec<String>,
    /// Where the file system appears.
    pub mount_point: PathBuf,
    /// The cluster to insist on, 32 hexadecimal digits; empty to accept the masters' own.
    pub cluster_id: String,
    /// The file with the key of the cluster's clients, 64 hexadecimal digits.
    pub client_key_file: PathBuf,
    /// What `fsync` promises.
    pub fsync: FsyncMode,
    /// Threads that serve the kernel.
    pub threads: usize,
    /// Written bytes that may wait in memory; beyond them writers wait.
    pub write_buffer_bytes: usize,
    /// Bytes read ahead of programs that may wait in memory; 0 switches reading ahead off.
    pub read_ahead_bytes: usize,
    /// Reads copies on this machine from their files, which their servers lend.
    pub local_reads: bool,
    /// The kernel caches what is written through handles that cannot read, too: writing is slower, and reading it back faster.
    pub cache_writes: bool,
    /// No other mount changes the files that this one uses. The kernel then gathers writes in its cache, and goes by its own sizes and times.
    pub exclusive: bool,
    /// How long a thread polls for the kernel's next request before it sleeps, in microseconds; with 0 it sleeps at once.
    pub poll_us: u16,
    /// How long the content of a new small file may wait for that of others after the file is closed, in milliseconds; with 0 the close waits for it.
    pub close_delay_ms: u64,
    /// How long the masters may wait to hear of a new name that this client has made by itself, in milliseconds; with 0 they make every one.
    pub name_delay_ms: u64,
    /// The kernel answers by itself under read leases, until it is told to forget. Without this it asks this client each time.
    pub kernel_leases: bool,
    /// How long attributes may be believed without a read lease, in milliseconds.
    pub attr_timeout_ms: u64,
    /// How long names may be believed without a read lease, in milliseconds.
    pub entry_timeout_ms: u64,
    /// How long a call is retried before it fails with `EIO` and its dirty data is dropped, in milliseconds (a soft mount). The default,
    /// [`ClientConfig::RETRY_FOREVER`], waits out any outage (a hard mount).
    pub retry_ms: u64,
    /// Lets users other than the one who mounts in; always so for root.
    pub allow_other: bool,
    /// Refuses every change.
    pub read_only: bool,
    /// What the kernel is told about the mount.
    pub options: Vec<MountFlag>,
    /// The highest level that this client takes part in; unset for the highest that it knows.
    pub level_max: Option<u16>,
    /// Logs as JSON.
    pub json_logs: bool,
    /// What there can be only one of at a time, such as a mount point of a machine: when it connects, the session that
    /// the one before left behind ends at once. Empty for a client that leaves nothing behind. Not in the file.
    #[serde(skip)]
    pub instance: String,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            name: "mount".into(),
            masters: vec!["127.0.0.1:9421".into()],
            mount_point: "/mnt/mooseng".into(),
            cluster_id: String::new(),
            client_key_file: "/etc/mooseng/client.key".into(),
            fsync: FsyncMode::Disk,
            threads: 8,
            write_buffer_bytes: 64 << 20,
            read_ahead_bytes: 64 << 20,
            local_reads: true,
            cache_writes: false,
            exclusive: false,
            poll_us: 60,
            close_delay_ms: 20,
            name_delay_ms: 20,
            kernel_leases: true,
            attr_timeout_ms: 0,
            entry_timeout_ms: 0,
            retry_ms: Self::RETRY_FOREVER,
            allow_other: false,
            read_only: false,
            options: vec![MountFlag::NoAtime],
            level_max: None,
            json_logs: false,
            instance: String::new(),
        }
    }
}

/// The least write buffer: a few full pieces, so that one writer cannot block itself.
const WRITE_BUFFER_MIN: usize = 4 << 20;
/// The masters do not wait for much longer than this for a client that says nothing.
const DELAY_MAX_MS: u64 = 500;
/// Each thread of fuser reserves 16 MiB of address space.
const THREADS_MAX: usize = 64;

impl ClientConfig {
    /// The value of `retry_ms` for a hard mount.
    pub const RETRY_FOREVER: u64 = u64::MAX;

    /// Reads and checks a TOML text. Keys of [`ClientOptions`] are checked, but not returned.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        ClientOptions::parse(text).map(|options| options.config)
    }

    /// How long the masters may wait to hear of a new name.
    #[must_use]
    pub fn name_delay(&self) -> Duration {
        Duration::from_millis(self.name_delay_ms)
    }

    /// How long what was written may wait after a close.
    #[must_use]
    pub fn close_delay(&self) -> Duration {
        Duration::from_millis(self.close_delay_ms)
    }

    /// How long name and attributes together may be believed.
    #[must_use]
    pub fn believed(&self) -> Duration {
        Duration::from_millis(self.attr_timeout_ms.min(self.entry_timeout_ms))
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Checks that the values make sense together.
    pub fn check(&self) -> Result<(), ConfigError> {
        let bad = |key, problem: String| Err(ConfigError::value(key, problem));
        if self.masters.is_empty() {
            return bad("masters", "name at least one, as \"host:port\"".into());
        }
        if let Some(wrong) = self.masters.iter().find(|address| !has_port(address)) {
            return bad("masters", format!("{wrong:?} is not \"host:port\""));
        }
        if !self.cluster_id.is_empty() && ClusterId::parse(&self.cluster_id).is_none() {
            return bad("cluster_id", "32 hexadecimal digits, or leave it empty".into());
        }
        if self.threads == 0 || self.threads > THREADS_MAX {
            return bad("threads", format!("1 to {THREADS_MAX}"));
        }
        if self.write_buffer_bytes < WRITE_BUFFER_MIN {
            return bad("write_buffer_bytes", format!("at least {WRITE_BUFFER_MIN}"));
        }
        if self.close_delay_ms > DELAY_MAX_MS {
            return bad("close_delay_ms", format!("at most {DELAY_MAX_MS}"));
        }
        if self.name_delay_ms > DELAY_MAX_MS {
            return bad("name_delay_ms", format!("at most {DELAY_MAX_MS}"));
        }
        config::levels(self.level_max).map(|_| ())
    }

    /// Reads the key that proves that this is a client of the cluster.
    pub fn read_key(&self) -> Result<PrincipalKey, ConfigError> {
        const REMEDY: &str =
            "make it from the cluster's key with `mooseng key client`, or correct client_key_file";
        Ok(PrincipalKey::new(Secret::load(&self.client_key_file, REMEDY)?.bytes()))
    }

    /// The levels that it takes part in. Those of a configuration that was not [checked](ClientConfig::check) may be more than
    /// it asks for.
    pub(crate) fn levels(&self) -> Levels {
        config::levels(self.level_max).unwrap_or(SUPPORTED)
    }

    /// The cluster to insist on; zero for any.
    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId::parse(&self.cluster_id).unwrap_or(ClusterId::from_bytes([0; 16]))
    }
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_example_says_what_the_defaults_are() {
        let example = include_str!("../../examples/mooseng-mount.toml");
        assert_eq!(ClientConfig::parse(example).unwrap(), ClientConfig::default());
    }

    #[test]
    fn a_mount_is_read_only_by_either_word() {
        for text in ["options = [\"ro\"]", "read_only = true"] {
            assert!(ClientConfig::parse(text).unwrap().read_only, "{text}");
        }
        assert!(!ClientConfig::parse("options = [\"suid\", \"noexec\"]").unwrap().read_only);
    }

    #[test]
    fn nonsense_is_named() {
        for (text, says) in [
            ("mastres = []", "mastres"),
            ("masters = []", "masters"),
            ("masters = [\"host\"]", "host:port"),
            ("threads = 0", "threads"),
            ("close_delay_ms = 501", "at most 500"),
            ("name_delay_ms = 501", "at most 500"),
            ("cluster_id = \"xyz\"", "cluster_id"),
            ("write_buffer_bytes = 1", "write_buffer_bytes"),
            ("fsync = \"never\"", "never"),
            ("options = [\"exec\"]", "exec"),
        ] {
            let error = ClientConfig::parse(text).unwrap_err().to_string();
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
