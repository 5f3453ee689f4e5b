//! Runtime settings: their names, allowed values and defaults.
//!
//! A value is stored as its display text, so a later release can add settings and values without a format change. This
//! release treats unknown ones as unset.

use std::time::Duration;

use crate::backup::BackupPolicy;
use crate::{size, switch, time};

/// Maximum length of a setting's name in bytes.
pub const SETTING_NAME_MAX: usize = 64;
/// Maximum length of a setting's value in bytes.
pub const SETTING_VALUE_MAX: usize = 255;
/// Maximum number of non-default settings.
pub const SETTINGS_MAX: usize = 256;

/// The lowest repair rate, in bytes per second. At a lower rate a chunkserver would not finish its fetches before the
/// leader reassigns them.
pub const REPAIR_RATE_MIN: u64 = 8 << 20;

/// The smallest useful metadata cache, in bytes.
pub const CACHE_BYTES_MIN: u64 = 1 << 20;

/// The effective settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tuning {
    /// Whether copies move from fuller chunkservers to emptier ones.
    pub balance: bool,
    /// Balancing stops when usage differs by at most this many percentage points.
    pub balance_percent: u64,
    /// Bytes of metadata that each master caches; 0 uses its own configuration.
    pub cache_bytes: u64,
    /// Repair treats a chunkserver's copies as lost after it has been silent this long.
    pub repair_delay: Duration,
    /// Bytes per second that a chunkserver fetches for repair and balancing; 0 is unlimited.
    pub repair_rate: u64,
    /// Whether chunkservers throttle fetches while clients use their disks.
    pub repair_gives_way: bool,
    /// How long a surplus copy can be restored.
    pub quarantine: Duration,
    /// Content unchanged for this long is erasure-coded, if its storage class has a code.
    pub parts_delay: Duration,
    /// How long a client may reclaim its session after it timed out.
    pub session_reclaim: Duration,
    /// How long a new certificate is valid.
    pub certificate_lifetime: Duration,
    /// The most connections that one client or administrator may have to one daemon.
    pub principal_connections_max: u32,
}

/// A setting that this release knows, as a field of `T`.
#[derive(Debug)]
pub struct Setting<T = Tuning> {
    /// The name that is stored, sent on the wire and shown in JSON. It never changes.
    pub name: &'static str,
    /// A description for operators.
    pub meaning: &'static str,
    field: Field<T>,
}

/// A setting's field and allowed values.
#[derive(Debug)]
enum Field<T> {
    /// On or off.
    Switch(fn(&mut T) -> &mut bool),
    /// 1 to 100.
    Percent(fn(&mut T) -> &mut u64),
    /// Bytes per second, at least [`REPAIR_RATE_MIN`]; 0 is unlimited.
    Rate(fn(&mut T) -> &mut u64),
    /// Bytes of memory, at least [`CACHE_BYTES_MIN`]; 0 uses each master's configuration.
    Memory(fn(&mut T) -> &mut u64),
    /// A number, with a minimum and a maximum.
    Count(fn(&mut T) -> &mut u32, u32, u32),
    /// Whole seconds, with a minimum and a maximum.
    Time(fn(&mut T) -> &mut Duration, u32, u32),
}

/// The settings of [`Tuning`], sorted by stored name.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "balance",
        meaning: "whether copies move from fuller chunkservers and disks to emptier ones",
        field: Field::Switch(|tuning| &mut tuning.balance),
    },
    Setting {
        name: "balance_percent",
        meaning: "balancing stops when the usage of chunkservers, and of each one's disks, differs by at most this many percentage points",
        field: Field::Percent(|tuning| &mut tuning.balance_percent),
    },
    Setting {
        name: "cache_bytes",
        meaning: "the size of each master's metadata cache",
        field: Field::Memory(|tuning| &mut tuning.cache_bytes),
    },
    Setting {
        name: "certificate_lifetime",
        meaning: "how long a new certificate is valid; nodes renew theirs after a third of it",
        field: Field::Time(|tuning| &mut tuning.certificate_lifetime, 5, 3650 * 86_400),
    },
    Setting {
        name: "parts_delay",
        meaning: "how long a file must be unchanged before it is erasure-coded, if its storage class has a code",
        field: Field::Time(|tuning| &mut tuning.parts_delay, 1, 365 * 86_400),
    },
    Setting {
        name: "principal_connections_max",
        meaning: "the most connections that one client or administrator may have to one master or chunkserver",
        field: Field::Count(|tuning| &mut tuning.principal_connections_max, 16, 1_000_000),
    },
    Setting {
        name: "quarantine",
        meaning: "how long a surplus copy stays in quarantine and can be restored",
        field: Field::Time(|tuning| &mut tuning.quarantine, 0, 365 * 86_400),
    },
    Setting {
        name: "repair_delay",
        meaning: "how long a chunkserver may be offline before its copies are re-replicated",
        field: Field::Time(|tuning| &mut tuning.repair_delay, 5, 7 * 86_400),
    },
    Setting {
        name: "repair_gives_way",
        meaning: "whether a chunkserver throttles repair while clients use its disks",
        field: Field::Switch(|tuning| &mut tuning.repair_gives_way),
    },
    Setting {
        name: "repair_rate",
        meaning: "the maximum rate at which a chunkserver fetches data for repair and balancing",
        field: Field::Rate(|tuning| &mut tuning.repair_rate),
    },
    Setting {
        name: "session_reclaim",
        meaning: "how long a client whose session timed out may reclaim its leases and open files",
        field: Field::Time(|tuning| &mut tuning.session_reclaim, 0, 7 * 86_400),
    },
];

/// The settings of [`BackupPolicy`], sorted by name.
pub const BACKUP_SETTINGS: &[Setting<BackupPolicy>] = &[
    Setting {
        name: "backup",
        meaning: "whether the leader backs up the metadata to chunkservers on a schedule",
        field: Field::Switch(|policy| &mut policy.is_scheduled),
    },
    Setting {
        name: "backup_copies",
        meaning: "how many chunkservers store each metadata backup",
        field: Field::Count(|policy| &mut policy.copies, 1, 9),
    },
    Setting {
        name: "backup_interval",
        meaning: "the time between two metadata backups",
        field: Field::Time(|policy| &mut policy.interval, 1, 30 * 86_400),
    },
    Setting {
        name: "backup_keep",
        meaning: "how many metadata backups are kept: half are the newest, and the others one per day",
        field: Field::Count(|policy| &mut policy.keep, 1, 100),
    },
    Setting {
        name: "backup_snapshots",
        meaning: "how many of the newest metadata backups keep a snapshot, so that their files stay restorable",
        field: Field::Count(|policy| &mut policy.snapshots, 0, 100),
    },
    Setting {
        name: "backup_space",
        meaning: "the share of a chunkserver's disks that metadata backups may take",
        field: Field::Percent(|policy| &mut policy.space_percent),
    },
];

/// Whether clients without the gateway key may read the S3 secrets, as gateways of earlier releases must.
pub const S3_OPEN_SECRETS: Setting<bool> = Setting {
    name: "s3_open_secrets",
    meaning: "whether every client that is not confined to an export may read the S3 secrets, instead of only gateways",
    field: Field::Switch(|is_on| is_on),
};
/// The default of `S3_OPEN_SECRETS`.
pub const S3_OPEN_SECRETS_DEFAULT: bool = true;

/// The stored name and the display name of each setting that has two names.
const DISPLAY_NAMES: [(&str, &str); 2] =
    [("parts_delay", "encode_delay"), ("repair_gives_way", "repair_throttle")];

/// Why a setting was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SettingError {
    /// The name is unknown.
    #[error("no setting is called {name:?}: there are {}", names())]
    Name {
        /// The name.
        name: String,
    },
    /// The value is not allowed.
    #[error("{name} cannot be {value:?}: give {allowed}")]
    Value {
        /// Its name.
        name: &'static str,
        /// The value.
        value: String,
        /// The allowed values.
        allowed: String,
    },
}

fn names() -> String {
    let mut names: Vec<_> = SETTINGS.iter().map(Setting::display_name).collect();
    names.extend(BACKUP_SETTINGS.iter().map(Setting::display_name));
    names.push(S3_OPEN_SECRETS.name);
    names.sort_unstable();
    names.join(", ")
}

impl Tuning {
    /// The defaults.
    pub const DEFAULT: Self = Self {
        balance: true,
        balance_percent: 5,
        cache_bytes: 0,
        repair_delay: Duration::from_secs(30),
        repair_rate: 0,
        repair_gives_way: true,
        quarantine: Duration::from_secs(24 * 3600),
        parts_delay: Duration::from_secs(60),
        session_reclaim: Duration::from_secs(24 * 3600),
        certificate_lifetime: Duration::from_secs(90 * 86_400),
        principal_connections_max: 1024,
    };

    /// Returns these settings with the named overrides applied.
    #[must_use]
    pub fn with<'a>(self, set: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        Setting::apply(SETTINGS, self, set)
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Setting {
    /// Returns the setting with this stored name or display name. Store and send [`Setting::name()`], not the argument.
    ///
    /// # Errors
    ///
    /// [`SettingError::Name`], listing the known settings, if there is none.
    pub fn named(name: &str) -> Result<&'static Self, SettingError> {
        Self::among(SETTINGS, name)
    }
}

impl<T> Setting<T> {
    /// Returns `values` with those of the named overrides applied that are among `settings`.
    pub fn apply<'a>(settings: &[Self], mut values: T, set: impl Iterator<Item = (&'a str, &'a str)>) -> T {
        for (name, value) in set {
            if let Ok(setting) = Self::among(settings, name) {
                // This release may not understand a value set by a later one, and then ignores it.
                drop(setting.set(&mut values, value));
            }
        }
        values
    }

    /// Like [`Setting::named`], for any list of settings.
    ///
    /// # Errors
    ///
    /// [`SettingError::Name`] if the list has no such setting.
    pub fn among<'a>(settings: &'a [Self], name: &str) -> Result<&'a Self, SettingError> {
        let wanted = name.trim().to_ascii_lowercase().replace('-', "_");
        let found =
            settings.iter().find(|setting| setting.name == wanted || setting.display_name() == wanted);
        found.ok_or_else(|| SettingError::Name { name: name.chars().take(SETTING_NAME_MAX).collect() })
    }

    /// Returns the name that is stored, sent on the wire and shown in JSON.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the name for help, messages and other human-readable output.
    #[must_use]
    pub fn display_name(&self) -> &'static str {
        DISPLAY_NAMES
            .iter()
            .find(|(stored, _)| *stored == self.name)
            .map_or(self.name, |(_, display)| display)
    }

    /// Returns the value in its canonical form.
    #[must_use]
    pub fn get(&self, mut tuning: T) -> String {
        match self.field {
            Field::Switch(field) => if *field(&mut tuning) { "on" } else { "off" }.into(),
            Field::Percent(field) => format!("{}%", field(&mut tuning)),
            Field::Rate(field) => match *field(&mut tuning) {
                0 => "unlimited".into(),
                rate => size::show(rate),
            },
            Field::Memory(field) => match *field(&mut tuning) {
                0 => "configured".into(),
                bytes => size::show(bytes),
            },
            Field::Count(field, ..) => field(&mut tuning).to_string(),
            Field::Time(field, ..) => {
                time::seconds(u32::try_from(field(&mut tuning).as_secs()).unwrap_or(u32::MAX))
            }
        }
    }

    /// Sets the value.
    ///
    /// # Errors
    ///
    /// [`SettingError::Value`], listing the allowed values, if the value is invalid. Nothing changes then.
    pub fn set(&self, tuning: &mut T, value: &str) -> Result<(), SettingError> {
        let refused = || SettingError::Value {
            name: self.display_name(),
            value: value.chars().take(SETTING_VALUE_MAX).collect(),
            allowed: self.allowed(),
        };
        let word = value.trim().to_ascii_lowercase();
        match self.field {
            Field::Switch(field) => *field(tuning) = switch::parse(value).ok_or_else(refused)?,
            Field::Percent(field) => {
                let percent = word.strip_suffix('%').unwrap_or(&word).trim_end().parse::<u64>().ok();
                let percent = percent.filter(|percent| (1..=100).contains(percent));
                *field(tuning) = percent.ok_or_else(refused)?;
            }
            Field::Rate(field) => {
                *field(tuning) = match word.as_str() {
                    "unlimited" | "0" => 0,
                    rate => size::parse(rate.strip_suffix("/s").unwrap_or(rate))
                        .ok()
                        .filter(|rate| *rate >= REPAIR_RATE_MIN)
                        .ok_or_else(refused)?,
                }
            }
            Field::Memory(field) => {
                *field(tuning) = match word.as_str() {
                    "configured" | "0" => 0,
                    bytes => size::parse(bytes)
                        .ok()
                        .filter(|bytes| *bytes >= CACHE_BYTES_MIN)
                        .ok_or_else(refused)?,
                }
            }
            Field::Count(field, min, max) => {
                *field(tuning) =
                    word.parse().ok().filter(|count| (min..=max).contains(count)).ok_or_else(refused)?;
            }
            Field::Time(field, min, max) => {
                let range = Duration::from_secs(min.into())..=Duration::from_secs(max.into());
                let time = time::parse(value).ok();
                let time = time.filter(|time| time.subsec_nanos() == 0 && range.contains(time));
                *field(tuning) = time.ok_or_else(refused)?;
            }
        }
        Ok(())
    }

    /// Returns the unit of the values.
    #[must_use]
    pub fn unit(&self) -> &'static str {
        match self.field {
            Field::Switch(_) => "on, off",
            Field::Percent(_) => "percentage points",
            Field::Rate(_) => "bytes per second",
            Field::Memory(_) => "bytes",
            Field::Count(..) => "number",
            Field::Time(..) => "time",
        }
    }

    /// Describes the allowed values.
    #[must_use]
    pub fn allowed(&self) -> String {
        match self.field {
            Field::Switch(_) => "on or off".into(),
            Field::Percent(_) => "1% to 100%".into(),
            Field::Rate(_) => format!("unlimited, or {} or more, as in 64MiB", size::show(REPAIR_RATE_MIN)),
            Field::Memory(_) => {
                let min = size::show(CACHE_BYTES_MIN);
                format!(
                    "configured (the value in each master's configuration file), or {min} or more, as in 256MiB"
                )
            }
            Field::Count(_, min, max) => format!("a number from {min} to {max}"),
            Field::Time(_, min, max) => {
                format!(
                    "whole seconds from {} to {}, as in 90s, 10m, 2h",
                    time::seconds(min),
                    time::seconds(max)
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_sorted_and_round_trip() {
        assert!(SETTINGS.is_sorted_by_key(|setting| setting.name));
        for setting in SETTINGS {
            let shown = setting.get(Tuning::DEFAULT);
            let mut tuning = Tuning::DEFAULT;
            assert_eq!(setting.set(&mut tuning, &shown), Ok(()), "{}", setting.name);
            assert_eq!(tuning, Tuning::DEFAULT);
            assert!(setting.name.len() <= SETTING_NAME_MAX);
        }
    }

    #[test]
    fn invalid_value_changes_nothing_and_lists_allowed_values() {
        let mut tuning = Tuning::DEFAULT;
        for (name, value, error) in [
            ("balance", "maybe", "balance cannot be \"maybe\": give on or off"),
            ("balance_percent", "0%", "balance_percent cannot be \"0%\": give 1% to 100%"),
            ("balance_percent", "101", "balance_percent cannot be \"101\": give 1% to 100%"),
            (
                "repair_rate",
                "64Mbit",
                "repair_rate cannot be \"64Mbit\": give unlimited, or 8MiB or more, as in 64MiB",
            ),
            (
                "repair_rate",
                "1MiB",
                "repair_rate cannot be \"1MiB\": give unlimited, or 8MiB or more, as in 64MiB",
            ),
            (
                "cache_bytes",
                "64KiB",
                "cache_bytes cannot be \"64KiB\": give configured (the value in each master's configuration file), or 1MiB or more, as in 256MiB",
            ),
            (
                "repair_delay",
                "4s",
                "repair_delay cannot be \"4s\": give whole seconds from 5s to 1w, as in 90s, 10m, 2h",
            ),
            (
                "repair_delay",
                "5500ms",
                "repair_delay cannot be \"5500ms\": give whole seconds from 5s to 1w, as in 90s, 10m, 2h",
            ),
        ] {
            let refused = Setting::named(name).unwrap().set(&mut tuning, value).unwrap_err();
            assert_eq!(refused.to_string(), error);
        }
        assert_eq!(tuning, Tuning::DEFAULT);
        let unknown = Setting::named("balanse").unwrap_err().to_string();
        assert!(unknown.starts_with("no setting is called \"balanse\": there are backup, backup_copies"));
        assert!(unknown.contains("balance, balance_percent"));
    }

    #[test]
    fn common_spellings_have_one_canonical_form() {
        for (name, values, canonical) in [
            ("repair_rate", &["67108864", "64M", "64mib", "64 MiB/s"][..], "64MiB"),
            ("Repair-Rate", &["1.5GiB"], "1536MiB"),
            ("quarantine", &["1.5d", "1d12h"], "36h"),
            ("quarantine", &["0"], "0s"),
            ("balance", &["ON", "true"], "on"),
            ("balance", &["false", "No"], "off"),
            ("balance_percent", &["7", "7 %"], "7%"),
        ] {
            for value in values {
                let setting = Setting::named(name).unwrap();
                let mut tuning = Tuning::DEFAULT;
                setting.set(&mut tuning, value).unwrap();
                assert_eq!(setting.get(tuning), canonical, "{value}");
            }
        }
    }

    #[test]
    fn stored_and_display_names_find_the_same_setting() {
        for (stored, display) in
            [("parts_delay", "encode_delay"), ("repair_gives_way", "repair_throttle"), ("balance", "balance")]
        {
            for name in [stored, display] {
                let setting = Setting::named(name).unwrap();
                assert_eq!((setting.name(), setting.display_name()), (stored, display));
            }
        }
    }

    #[test]
    fn unknown_settings_and_values_are_ignored() {
        let set = [("balance", "off"), ("balance_percent", "by moonlight"), ("gravity", "9.81")];
        let tuning = Tuning::DEFAULT.with(set.into_iter());
        assert_eq!(tuning, Tuning { balance: false, ..Tuning::DEFAULT });
    }
}
