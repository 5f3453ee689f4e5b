//! The complete settings of a client.
//!
//! Programs may build a [`ClientConfig`] with a struct literal, so it cannot get new fields. New settings go into
//! [`ClientOptions`]. Both share one flat configuration file.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use mooseng_env::config::{self, ConfigError};
use mooseng_env::metrics::Daemon;
use mooseng_types::{Consistency, region};
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::flags::Flags;
use super::{ClientConfig, MountFlag};

const DIRTY_EXPIRE_MS: RangeInclusive<u64> = 100..=3_600_000;
const MAX_STALENESS_MS: RangeInclusive<u64> = 100..=3_600_000;

/// A [`ClientConfig`] and the settings that it does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The basic settings.
    #[serde(flatten)]
    pub config: ClientConfig,
    /// Written data is committed and synced within this many milliseconds, as long as the servers answer.
    pub dirty_expire_ms: u64,
    /// The region that this client runs in; empty if it has none.
    pub region: String,
    /// How current names and attributes must be.
    #[serde(serialize_with = "by_name")]
    pub consistency: Consistency,
    /// With [`Consistency::Bounded`], how old names and attributes may be, in milliseconds. With
    /// [`Consistency::Eventual`], how long they are cached.
    pub max_staleness_ms: u64,
    /// The address at which the mount daemon serves `/metrics`, `/livez` and `/readyz`; empty for none.
    pub metrics_listen: String,
    /// Whether the mount supports POSIX ACLs. Without them its kernel checks only the mode.
    pub acl: bool,
    /// Whether `statx(2)` reports birth times, for which the kernel sends one more request per object.
    pub birth_time: bool,
    /// Whether the mount shows one snapshot for a backup: read-only and `nosuid`, with the inode numbers, set-ID bits and
    /// capabilities that its objects had.
    pub backup: bool,
    /// Whether the mount is safe for the kernel's NFS server to export: a change is durable when its call returns, and the
    /// mount turns off the machine's file leases.
    pub reexport: bool,
    /// Whether reads through a mount update access times, by the `relatime` rule of `mount(8)`.
    pub relatime: bool,
    /// Whether a handled signal ends a call that waits for the servers, with `EINTR`. A fatal signal always does.
    pub intr: bool,
    /// Whether to use a read-only mirror in `region`. Otherwise every junction leads to its primary.
    pub mirrors: bool,
    /// The file with the client's private key and certificate, which is renewed in place. Empty: a client that has the
    /// client key gets a certificate at each start, and keeps it in memory.
    pub certificate_file: PathBuf,
    /// A PEM file with the CA certificates against which servers are verified; empty for those that the masters name.
    pub ca_file: PathBuf,
    /// The configuration file, beside which the masters are remembered.
    #[serde(skip)]
    pub(crate) source_file: Option<PathBuf>,
}

impl From<ClientConfig> for ClientOptions {
    fn from(config: ClientConfig) -> Self {
        Self {
            config,
            dirty_expire_ms: 5000,
            region: String::new(),
            consistency: Consistency::Strong,
            max_staleness_ms: 5000,
            acl: true,
            birth_time: true,
            backup: false,
            reexport: false,
            relatime: false,
            intr: false,
            mirrors: true,
            certificate_file: PathBuf::new(),
            ca_file: PathBuf::new(),
            source_file: None,
            metrics_listen: Daemon::Mount.default_listen().into(),
        }
    }
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientConfig::default().into()
    }
}

impl ClientOptions {
    /// Parses and checks a TOML text.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Self::parse_with(text, &[])
    }

    fn parse_with(text: &str, overrides: &[(String, String)]) -> Result<Self, ConfigError> {
        let mut options: Self = config::parse_with(text, overrides)?;
        options.config.read_only |= options.config.options.contains(&MountFlag::Ro);
        options.normalize()?;
        options.check()?;
        Ok(options)
    }

    /// Gives addresses and the cluster id their canonical form.
    pub(crate) fn normalize(&mut self) -> Result<(), ConfigError> {
        self.config.masters = config::masters(&self.config.masters)?;
        if self.relatime {
            self.config.options.retain(|flag| *flag != MountFlag::NoAtime);
        }
        if self.reexport {
            self.config.name_delay_ms = 0;
            self.config.close_delay_ms = 0;
        }
        self.config.cluster_id = config::cluster_id(&self.config.cluster_id);
        Daemon::Mount.normalize_listen(&mut self.metrics_listen)
    }

    /// Reads the settings of a mount from an optional file, and from keys and values that replace those in it. The name
    /// is empty unless one of them gives it.
    pub(crate) fn load(file: Option<&Path>, overrides: &[(String, String)]) -> Result<Self, ConfigError> {
        #[derive(Deserialize)]
        struct Named {
            name: Option<String>,
            #[serde(default)]
            masters: Vec<String>,
        }
        let parse = |text: &str| {
            let mut options = Self::parse_with(text, overrides)?;
            options.config.name = config::parse_with::<Named>(text, overrides)?.name.unwrap_or_default();
            // The masters that are remembered beside the file are those of its cluster. If the overrides share no
            // master with the file, they may mean another cluster, so `source_file` stays unset.
            let in_file = config::parse::<Named>(text)
                .and_then(|named| config::masters(&named.masters))
                .unwrap_or_default();
            let is_same_cluster = options.config.masters.iter().any(|master| in_file.contains(master));
            options.source_file = file
                .filter(|path| is_same_cluster && path.is_file())
                .and_then(|path| std::path::absolute(path).ok());
            Ok(options)
        };
        match file {
            Some(path) => config::load(path, parse),
            None => parse(""),
        }
    }

    /// Checks the settings against this machine, for `--check-config`.
    pub(crate) fn check_files(&self) -> Result<(), ConfigError> {
        config::warn_of_unknown_hosts("masters", &self.config.masters);
        config::check_directory("mount_point", &self.config.mount_point)
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Checks the range of every value.
    pub fn check(&self) -> Result<(), ConfigError> {
        for (key, value, range) in [
            ("dirty_expire_ms", self.dirty_expire_ms, DIRTY_EXPIRE_MS),
            ("max_staleness_ms", self.max_staleness_ms, MAX_STALENESS_MS),
        ] {
            if !range.contains(&value) {
                return Err(ConfigError::value(key, format!("{} to {}", range.start(), range.end())));
            }
        }
        if !self.region.is_empty() {
            region::check_name(&self.region)
                .map_err(|error| ConfigError::value("region", error.to_string()))?;
        }
        if self.consistency == Consistency::Bounded
            && self.config.attr_timeout_ms.max(self.config.entry_timeout_ms) > 0
        {
            let problem = "with \"bounded\", max_staleness_ms limits caching; remove attr_timeout_ms and entry_timeout_ms";
            return Err(ConfigError::value("consistency", problem.to_owned()));
        }
        if self.consistency == Consistency::Eventual && self.config.exclusive {
            let problem = "an exclusive mount must see its own changes; use \"session\" or \"bounded\"";
            return Err(ConfigError::value("consistency", problem.to_owned()));
        }
        self.config.check()
    }
}

fn by_name<S: Serializer>(level: &Consistency, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(level.name())
}

/// The keys of the file, from which the loader recognises other spellings.
static KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let own = OPTION_KEYS.iter().map(|(name, _)| *name);
    config::keys::<ClientConfig>().iter().copied().chain(own).collect()
});

// This is written by hand, because `#[serde(flatten)]` would accept unknown keys and lose the line numbers of errors.
// `ClientConfig` is deserialized from `ConfigKeys`, a wrapper of the map that takes out the other keys.
impl<'de> Deserialize<'de> for ClientOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_struct("ClientOptions", KEYS.as_slice(), OptionsVisitor)
    }
}

struct OptionsVisitor;

impl<'de> Visitor<'de> for OptionsVisitor {
    type Value = ClientOptions;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of settings")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ClientOptions, A::Error> {
        let mut options = ClientOptions::default();
        let mut flags = None;
        let rest = ConfigKeys { map, options: &mut options, flags: &mut flags };
        options.config = ClientConfig::deserialize(MapAccessDeserializer::new(rest))?;
        if let Some(flags) = flags {
            options.relatime |= flags.relatime;
            flags.apply(&mut options.config);
        }
        Ok(options)
    }
}

/// Yields the keys of [`ClientConfig`], and stores the others in `options`.
struct ConfigKeys<'a, A> {
    map: A,
    options: &'a mut ClientOptions,
    flags: &'a mut Option<Flags>,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for ConfigKeys<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, mut seed: K) -> Result<Option<K::Value>, A::Error> {
        loop {
            match self.map.next_key_seed(KeySeed(seed))? {
                None => return Ok(None),
                Some(Key::Config(key)) => return Ok(Some(key)),
                Some(Key::Option(key, unused)) => {
                    match key {
                        OptionKey::DirtyExpire => self.options.dirty_expire_ms = self.map.next_value()?,
                        OptionKey::Acl => self.options.acl = self.map.next_value()?,
                        OptionKey::BirthTime => self.options.birth_time = self.map.next_value()?,
                        OptionKey::Backup => self.options.backup = self.map.next_value()?,
                        OptionKey::Reexport => self.options.reexport = self.map.next_value()?,
                        OptionKey::Relatime => self.options.relatime = self.map.next_value()?,
                        OptionKey::Intr => self.options.intr = self.map.next_value()?,
                        OptionKey::Mirrors => self.options.mirrors = self.map.next_value()?,
                        OptionKey::CertificateFile => {
                            self.options.certificate_file = self.map.next_value()?
                        }
                        OptionKey::CaFile => self.options.ca_file = self.map.next_value()?,
                        OptionKey::Flags => *self.flags = Some(self.map.next_value()?),
                        OptionKey::Region => self.options.region = self.map.next_value()?,
                        OptionKey::Consistency => {
                            self.options.consistency = self.map.next_value::<Level>()?.0
                        }
                        OptionKey::MetricsListen => self.options.metrics_listen = self.map.next_value()?,
                        OptionKey::MaxStaleness => self.options.max_staleness_ms = self.map.next_value()?,
                    }
                    seed = unused;
                }
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// A key of the file. `Config` holds what the seed of `ClientConfig` made of it. `Option` is a key of `ClientOptions`,
/// and hands that seed back unused, because a seed can be used only once and the next key needs it.
enum Key<K, V> {
    Config(V),
    Option(OptionKey, K),
}

const OPTION_KEYS: &[(&str, OptionKey)] = &[
    ("dirty_expire_ms", OptionKey::DirtyExpire),
    ("region", OptionKey::Region),
    ("consistency", OptionKey::Consistency),
    ("max_staleness_ms", OptionKey::MaxStaleness),
    ("metrics_listen", OptionKey::MetricsListen),
    ("acl", OptionKey::Acl),
    ("birth_time", OptionKey::BirthTime),
    ("backup", OptionKey::Backup),
    ("reexport", OptionKey::Reexport),
    ("relatime", OptionKey::Relatime),
    ("intr", OptionKey::Intr),
    ("mirrors", OptionKey::Mirrors),
    ("certificate_file", OptionKey::CertificateFile),
    ("ca_file", OptionKey::CaFile),
    ("options", OptionKey::Flags),
];

#[derive(Clone, Copy)]
enum OptionKey {
    Flags,
    CertificateFile,
    CaFile,
    BirthTime,
    Backup,
    Reexport,
    Relatime,
    Intr,
    Mirrors,
    Acl,
    DirtyExpire,
    Region,
    Consistency,
    MaxStaleness,
    MetricsListen,
}

/// A consistency level, read by its name.
struct Level(Consistency);

impl<'de> Deserialize<'de> for Level {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(D::Error::custom)
    }
}

struct KeySeed<K>(K);

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<K> {
    type Value = Key<K, K::Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let written = String::deserialize(deserializer)?;
        match OPTION_KEYS.iter().find(|(name, _)| *name == written) {
            Some((_, key)) => Ok(Key::Option(*key, self.0)),
            None => self.0.deserialize(StrDeserializer::new(&written)).map(Key::Config),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_options_match_defaults() {
        let example = include_str!("../../../testdata/mooseng-mount.toml");
        assert_eq!(ClientOptions::parse(example).unwrap(), ClientOptions::default());
    }

    #[test]
    fn one_file_sets_config_and_options() {
        let options = ClientOptions::parse("threads = 3\ndirty_expire_ms = 700\nretry_ms = 9").unwrap();
        assert_eq!((options.config.threads, options.dirty_expire_ms, options.config.retry_ms), (3, 700, 9));
        let options =
            ClientOptions::parse("region = \"eu\"\nconsistency = \"bounded\"\nmax_staleness_ms = 250")
                .unwrap();
        assert_eq!(
            (&*options.region, options.consistency, options.max_staleness_ms),
            ("eu", Consistency::Bounded, 250)
        );
    }

    #[test]
    fn common_spellings_are_shown_canonically() {
        let text = "masters = 'A, b:1'\ndirty_expire = '2s'\nread_ahead_bytes = '1M'\nfsync = 'Memory'\n\
                    consistency = 'SESSION'\nlocal_reads = 'off'";
        let options = ClientOptions::parse(text).unwrap();
        let shown = config::show(&options);
        for line in [
            "masters = [\"a:9421\", \"b:1\"]",
            "dirty_expire_ms = 2000  # 2s",
            "read_ahead_bytes = 1048576  # 1MiB",
            "fsync = \"memory\"",
            "consistency = \"session\"",
            "local_reads = false",
        ] {
            assert!(shown.lines().any(|shown| shown == line), "{line}: {shown}");
        }
        assert_eq!(ClientOptions::parse(&shown).unwrap(), options);
    }

    #[test]
    fn reexport_overrides_the_delays() {
        let config = ClientOptions::parse("name_delay_ms = 50\nreexport = true").unwrap().config;
        assert_eq!((config.name_delay_ms, config.close_delay_ms), (0, 0));
    }

    #[test]
    fn error_names_line_or_range() {
        for (text, expected) in [
            ("dirty_expire_ms = 0", "100 to 3600000"),
            ("max_staleness_ms = 99", "max_staleness_ms"),
            ("region = \"e u\"", "region"),
            ("consistency = \"weak\"", "strong, session, bounded or eventual"),
            ("consistency = \"bounded\"\nattr_timeout_ms = 1", "remove attr_timeout_ms"),
            ("consistency = \"eventual\"\nexclusive = true", "must see its own changes"),
            ("threads = 3\ndirty_expire_ms = \"soon\"", "line 2"),
            ("dirty_expire_ms = 700\n\nthreds = 3", "line 3: unknown field `threds`"),
        ] {
            let error = ClientOptions::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
