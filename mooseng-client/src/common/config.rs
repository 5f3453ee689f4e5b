//! Settings for a mount or a program that uses the library.

mod certificate;
pub(crate) mod discovery;
mod flags;
mod options;

use std::path::{Path, PathBuf};
use std::time::Duration;

use mooseng_env::config::{self, ConfigError};
use mooseng_env::machine;
use mooseng_env::secret::Secret;
use mooseng_protocol::principal::PrincipalKey;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{ClusterId, FormatVersions};
use serde::{Deserialize, Serialize};

pub use self::options::ClientOptions;

/// What a returned `fsync` promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FsyncMode {
    /// The data is on the disks of every live copy.
    Disk,
    /// The data is in the memory of every live copy, as MooseFS has it: a power cut of all of them loses it.
    Memory,
}

/// Kernel mount flags. By default device files and set-id bits are ignored (`nodev`, `nosuid`, see `mount(8)`), as is
/// appropriate for a file system that others can write to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MountFlag {
    /// Allows access to devices.
    Dev,
    /// Honours set-user-id and set-group-id bits.
    Suid,
    /// Mounts read-only, like [`ClientConfig::read_only`].
    Ro,
    /// Forbids executing programs.
    NoExec,
    /// Does not update access times.
    NoAtime,
}

/// The settings of a client.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientConfig {
    /// The client's name in the masters' logs.
    pub name: String,
    /// The masters, each as "host" or "host:port"; one reachable master is enough to start.
    pub masters: Vec<String>,
    /// The mount point.
    pub mount_point: PathBuf,
    /// The required cluster id, 32 hexadecimal digits; empty to accept any.
    pub cluster_id: String,
    /// The file with the key of the cluster's clients, 64 hexadecimal digits.
    pub client_key_file: PathBuf,
    /// What `fsync` promises.
    pub fsync: FsyncMode,
    /// Threads that serve the kernel. The default follows the machine's cores.
    pub threads: usize,
    /// Maximum dirty bytes in memory; beyond it writers block. The default follows the machine's memory.
    pub write_buffer_bytes: usize,
    /// Maximum read-ahead bytes in memory; 0 disables read-ahead. The default follows the machine's memory.
    pub read_ahead_bytes: usize,
    /// Whether to use short-circuit reads for copies on this machine.
    pub local_reads: bool,
    /// Whether the kernel also caches writes through write-only handles. Writing is slower, and reading back is faster.
    pub cache_writes: bool,
    /// Declares that no other mount changes the files that this one uses. The kernel then buffers writes in its cache
    /// and trusts its own sizes and times.
    pub exclusive: bool,
    /// How long a thread polls for the kernel's next request before it sleeps, in microseconds; with 0 it sleeps at
    /// once.
    pub poll_us: u16,
    /// How long a new small file's content may wait after close to be batched with others, in milliseconds; with 0 the
    /// close waits for the write.
    pub close_delay_ms: u64,
    /// How long a locally created name may wait before it is sent to the masters, in milliseconds; with 0 the masters
    /// create every name.
    pub name_delay_ms: u64,
    /// Whether the kernel serves from its own cache under read leases, until invalidated. Otherwise it asks this client
    /// each time.
    pub kernel_leases: bool,
    /// How long attributes may be cached without a read lease, in milliseconds.
    pub attr_timeout_ms: u64,
    /// How long names may be cached without a read lease, in milliseconds.
    pub entry_timeout_ms: u64,
    /// How long a call is retried before it fails with `EIO` and its dirty data is dropped, in milliseconds (a soft
    /// mount). The default, [`ClientConfig::RETRY_FOREVER`], waits out any outage (a hard mount).
    #[serde(skip_serializing_if = "is_forever")]
    pub retry_ms: u64,
    /// Allows access by users other than the one who mounted; always on for root.
    pub allow_other: bool,
    /// Refuses every change.
    pub read_only: bool,
    /// Kernel mount flags.
    pub options: Vec<MountFlag>,
    /// The highest format version to support; unset for the highest this release knows.
    #[serde(rename = "format_version_max", alias = "level_max")]
    pub level_max: Option<u16>,
    /// Logs as JSON.
    pub json_logs: bool,
    /// Identifies a unique resource, such as a mount point on a machine. On connecting, the previous session with the
    /// same value ends immediately. Empty for a client that leaves no session behind. Not read from the file.
    #[serde(skip)]
    pub instance: String,
}

impl Default for ClientConfig {
    fn default() -> Self {
        let buffer_bytes = default_buffer_bytes(machine::memory_bytes());
        Self {
            name: "mount".into(),
            masters: vec!["127.0.0.1:9421".into()],
            mount_point: "/mnt/mooseng".into(),
            cluster_id: String::new(),
            client_key_file: "/etc/mooseng/client.key".into(),
            fsync: FsyncMode::Disk,
            threads: default_threads(machine::cores()),
            write_buffer_bytes: buffer_bytes,
            read_ahead_bytes: buffer_bytes,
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

/// The minimum write buffer: a few full pieces, so that one writer cannot block itself.
pub(crate) const WRITE_BUFFER_MIN: usize = 4 << 20;
/// The masters do not wait much longer than this for an unresponsive client.
const DELAY_MAX_MS: u64 = 500;
/// Each thread of fuser reserves 16 MiB of address space.
const THREADS_MAX: usize = 64;

/// Most threads wait for a server, so there are several for each core.
fn default_threads(cores: usize) -> usize {
    cores.saturating_mul(4).clamp(8, THREADS_MAX)
}

/// Returns the limit of the write buffer, and that of read-ahead. A client uses only what its rate needs.
fn default_buffer_bytes(memory_bytes: u64) -> usize {
    let bytes = (memory_bytes / 32).clamp(16 << 20, 2 << 30);
    // The shifts round down to whole MiB.
    (bytes >> 20 << 20) as usize
}

impl ClientConfig {
    /// The value of `retry_ms` for a hard mount.
    pub const RETRY_FOREVER: u64 = u64::MAX;

    /// Reads and checks a TOML text. Keys of [`ClientOptions`] are checked, but not returned.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        ClientOptions::parse(text).map(|options| options.config)
    }

    /// Returns how long a new name may wait before it is sent to the masters.
    #[must_use]
    pub fn name_delay(&self) -> Duration {
        Duration::from_millis(self.name_delay_ms)
    }

    /// Returns how long dirty data may wait after a close.
    #[must_use]
    pub fn close_delay(&self) -> Duration {
        Duration::from_millis(self.close_delay_ms)
    }

    /// Returns how long a name and its attributes may be cached together.
    #[must_use]
    pub fn cache_ttl(&self) -> Duration {
        Duration::from_millis(self.attr_timeout_ms.min(self.entry_timeout_ms))
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Checks that the values make sense together.
    pub fn check(&self) -> Result<(), ConfigError> {
        let bad = |key, problem: String| Err(ConfigError::value(key, problem));
        if config::masters(&self.masters)?.is_empty() {
            return bad("masters", "specify at least one, as \"host\" or \"host:port\"".into());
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
        config::format_versions(self.level_max).map(|_| ())
    }

    /// Reads the key that authenticates this client.
    pub fn read_key(&self) -> Result<PrincipalKey, ConfigError> {
        const REMEDY: &str = "copy the file that `mooseng key client --to FILE` writes on a master, or correct client_key_file";
        Ok(PrincipalKey::new(Secret::load(&self.client_key_file, REMEDY)?.bytes()))
    }

    /// Returns the supported format versions. For a configuration that was not [checked](ClientConfig::check), these may
    /// exceed `format_version_max`.
    pub(crate) fn format_versions(&self) -> FormatVersions {
        config::format_versions(self.level_max).unwrap_or(SUPPORTED)
    }

    /// Returns the required cluster id; zero for any.
    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId::parse(&self.cluster_id).unwrap_or(ClusterId::from_bytes([0; 16]))
    }
}

/// Whether `retry_ms` is left out of a written file. `RETRY_FOREVER` exceeds the integers of TOML, and is the default.
fn is_forever(retry_ms: &u64) -> bool {
    *retry_ms == ClientConfig::RETRY_FOREVER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_config_matches_defaults() {
        let example = include_str!("../../testdata/mooseng-mount.toml");
        assert_eq!(ClientConfig::parse(example).unwrap(), ClientConfig::default());
    }

    #[test]
    fn defaults_follow_the_machine() {
        assert_eq!([1, 4, 128].map(default_threads), [8, 16, 64]);
        let buffer_mib = |memory_mib: u64| default_buffer_bytes(memory_mib << 20) >> 20;
        assert_eq!([256, 1000, 8192, 1 << 20].map(buffer_mib), [16, 31, 256, 2048]);
    }

    #[test]
    fn read_only_is_set_by_key_or_flag() {
        for text in ["options = [\"ro\"]", "read_only = true"] {
            assert!(ClientConfig::parse(text).unwrap().read_only, "{text}");
        }
        assert!(!ClientConfig::parse("options = [\"suid\", \"noexec\"]").unwrap().read_only);
    }

    #[test]
    fn invalid_settings_are_named_in_the_error() {
        for (text, expected) in [
            ("mastres = []", "mastres"),
            ("masters = []", "masters"),
            ("masters = [\"host:port\"]", "host:port"),
            ("threads = 0", "threads"),
            ("close_delay_ms = 501", "at most 500"),
            ("name_delay_ms = 501", "at most 500"),
            ("cluster_id = \"xyz\"", "cluster_id"),
            ("write_buffer_bytes = 1", "write_buffer_bytes"),
            ("fsync = \"never\"", "never"),
            ("options = [\"exce\"]", "exce"),
        ] {
            let error = ClientConfig::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
