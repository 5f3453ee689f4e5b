//! The unit of a key, which the end of its name gives: `reserve_bytes`, `heartbeat_ms`.

use std::time::Duration;

use mooseng_types::{size, time};

/// What a key's number counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unit {
    Bytes,
    BytesPerSecond,
    /// Multiples of this duration.
    Time(Duration),
}

/// A longer suffix comes before one that it ends in.
const SUFFIXES: [(&str, Unit); 6] = [
    ("_bytes_per_s", Unit::BytesPerSecond),
    ("_bytes", Unit::Bytes),
    ("_us", Unit::Time(Duration::from_micros(1))),
    ("_ms", Unit::Time(Duration::from_millis(1))),
    ("_s", Unit::Time(Duration::from_secs(1))),
    ("_days", Unit::Time(Duration::from_secs(86_400))),
];

impl Unit {
    /// Splits a key into its stem and its unit.
    pub(super) fn of(key: &str) -> Option<(&str, Self)> {
        SUFFIXES.iter().find_map(|(suffix, unit)| Some((key.strip_suffix(suffix)?, *unit)))
    }

    /// Converts a quantity such as `64MiB` or `1.5s` to this unit.
    pub(super) fn convert(self, text: &str) -> Result<u64, String> {
        match self {
            Self::Bytes => size::parse(text).map_err(|error| error.to_string()),
            Self::BytesPerSecond => Self::Bytes.convert(text.trim().strip_suffix("/s").unwrap_or(text)),
            Self::Time(unit) => {
                let ns = time::parse(text).map_err(|error| error.to_string())?.as_nanos();
                if !ns.is_multiple_of(unit.as_nanos()) {
                    return Err(format!("give a multiple of {}", time::show(unit)));
                }
                u64::try_from(ns / unit.as_nanos()).map_err(|_| "it is too long".to_owned())
            }
        }
    }

    /// Formats a number of this unit for people.
    pub(super) fn show(self, number: u64) -> Option<String> {
        match self {
            Self::Bytes => Some(size::show(number)),
            Self::BytesPerSecond => Some(format!("{}/s", size::show(number))),
            Self::Time(unit) => Some(time::show(unit.checked_mul(u32::try_from(number).ok()?)?)),
        }
    }
}
