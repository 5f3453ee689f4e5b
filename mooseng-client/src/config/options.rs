//! The complete settings of a client.
//!
//! Programs may build a [`ClientConfig`] with a struct literal, so it cannot get new fields. New settings go into
//! [`ClientOptions`]. Both share one flat configuration file.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;

use mooseng_env::config::{self, ConfigError};
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{ClientConfig, MountFlag};

const DIRTY_EXPIRE_MS: RangeInclusive<u64> = 100..=3_600_000;

/// A [`ClientConfig`] and the settings that it does not have.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The basic settings.
    pub config: ClientConfig,
    /// Written data is committed and synced within this many milliseconds, as long as the servers answer.
    pub dirty_expire_ms: u64,
}

impl From<ClientConfig> for ClientOptions {
    fn from(config: ClientConfig) -> Self {
        Self { config, dirty_expire_ms: 5000 }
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
        let mut options: Self = config::parse(text)?;
        options.config.read_only |= options.config.options.contains(&MountFlag::Ro);
        options.check()?;
        Ok(options)
    }

    /// Reads and checks a configuration file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        config::load(path, Self::parse)
    }

    /// Checks the range of every value.
    pub fn check(&self) -> Result<(), ConfigError> {
        if !DIRTY_EXPIRE_MS.contains(&self.dirty_expire_ms) {
            let range = format!("{} to {}", DIRTY_EXPIRE_MS.start(), DIRTY_EXPIRE_MS.end());
            return Err(ConfigError::value("dirty_expire_ms", range));
        }
        self.config.check()
    }
}

// `#[serde(flatten)]` would accept unknown keys and lose the line numbers of errors.
impl<'de> Deserialize<'de> for ClientOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(OptionsVisitor)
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
        let rest = ConfigKeys { map, options: &mut options };
        options.config = ClientConfig::deserialize(MapAccessDeserializer::new(rest))?;
        Ok(options)
    }
}

/// Yields the keys of [`ClientConfig`], and stores the others in `options`.
struct ConfigKeys<'a, A> {
    map: A,
    options: &'a mut ClientOptions,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for ConfigKeys<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, mut seed: K) -> Result<Option<K::Value>, A::Error> {
        loop {
            match self.map.next_key_seed(KeySeed(seed))? {
                None => return Ok(None),
                Some(Key::Config(key)) => return Ok(Some(key)),
                Some(Key::DirtyExpire(unused)) => {
                    self.options.dirty_expire_ms = self.map.next_value()?;
                    seed = unused;
                }
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// A key of the file. A key of [`ClientOptions`] returns the seed that it did not use.
enum Key<K, V> {
    Config(V),
    DirtyExpire(K),
}

struct KeySeed<K>(K);

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<K> {
    type Value = Key<K, K::Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "dirty_expire_ms" => Ok(Key::DirtyExpire(self.0)),
            other => self.0.deserialize(StrDeserializer::new(other)).map(Key::Config),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_options_match_defaults() {
        let example = include_str!("../../../examples/mooseng-mount.toml");
        assert_eq!(ClientOptions::parse(example).unwrap(), ClientOptions::default());
    }

    #[test]
    fn one_file_sets_config_and_options() {
        let options = ClientOptions::parse("threads = 3\ndirty_expire_ms = 700\nretry_ms = 9").unwrap();
        assert_eq!((options.config.threads, options.dirty_expire_ms, options.config.retry_ms), (3, 700, 9));
    }

    #[test]
    fn error_names_line_or_range() {
        for (text, expected) in [
            ("dirty_expire_ms = 0", "100 to 3600000"),
            ("threads = 3\ndirty_expire_ms = \"5s\"", "line 2"),
            ("dirty_expire_ms = 700\n\nthreds = 3", "line 3: unknown field `threds`"),
        ] {
            let error = ClientOptions::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
