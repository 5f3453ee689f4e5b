//! Timestamps and human-readable durations.

use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::NoTime;

/// Nanoseconds since 1970-01-01 UTC; negative before it. Spans the years 1677 to 2262.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TimeNs(i64);

const SECOND: i64 = 1_000_000_000;

impl TimeNs {
    /// The time this many nanoseconds after the epoch.
    #[must_use]
    pub const fn from_raw(raw: i64) -> Self {
        Self(raw)
    }

    /// Nanoseconds after the epoch.
    #[must_use]
    pub const fn raw(self) -> i64 {
        self.0
    }

    /// The time of a `timespec`; out-of-range seconds are clamped to the ends of the span.
    #[must_use]
    pub const fn from_timespec(seconds: i64, nanoseconds: u32) -> Self {
        Self(seconds.saturating_mul(SECOND).saturating_add(nanoseconds as i64))
    }

    /// Seconds, rounded down, and the nanoseconds above them, as in a `timespec`.
    #[must_use]
    pub const fn timespec(self) -> (i64, u32) {
        (self.0.div_euclid(SECOND), self.0.rem_euclid(SECOND) as u32)
    }

    /// Returns the whole seconds since `earlier`, or 0 if that is in the future.
    #[must_use]
    pub const fn seconds_since(self, earlier: Self) -> u64 {
        let passed = self.0.saturating_sub(earlier.0);
        if passed > 0 { (passed / SECOND) as u64 } else { 0 }
    }

    /// This time and `ms` milliseconds more.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000_000) as i64))
    }
}

/// An invalid duration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a time is a number and ms, s, m, h, d or w, as in 90s")]
pub struct ParseDurationError;

/// Parses a number followed by `ms`, `s`, `m`, `h`, `d` or `w`.
///
/// # Errors
///
/// [`ParseDurationError`] if the text is malformed.
pub fn parse(text: &str) -> Result<Duration, ParseDurationError> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.parse().map_err(|_| ParseDurationError)?;
    let unit_ms: u64 = match &text[digits.len()..] {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 24 * 3_600_000,
        "w" => 7 * 24 * 3_600_000,
        _ => return Err(ParseDurationError),
    };
    Ok(Duration::from_millis(number.saturating_mul(unit_ms)))
}

/// Formats seconds in the largest unit that divides them, as [`parse`] accepts.
#[must_use]
pub fn seconds(seconds: u32) -> String {
    const UNITS: [(u32, &str); 4] = [(7 * 86_400, "w"), (86_400, "d"), (3600, "h"), (60, "m")];
    let divides = |(unit, _): &&(u32, &str)| seconds > 0 && seconds.is_multiple_of(*unit);
    match UNITS.iter().find(divides) {
        Some((unit, name)) => format!("{}{name}", seconds / unit),
        None => format!("{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_round_trips() {
        for (text, expected_seconds) in
            [("0s", 0), ("90s", 90), ("2m", 120), ("3h", 10_800), ("1d", 86_400), ("2w", 1_209_600)]
        {
            assert_eq!(parse(text), Ok(Duration::from_secs(expected_seconds.into())));
            assert_eq!(seconds(expected_seconds), text);
        }
        assert_eq!(parse("15ms"), Ok(Duration::from_millis(15)));
        for wrong in ["", "90", "s", "90y", "-1s", "1.5h", "9\u{e9}"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn seconds_since_future_time_is_zero() {
        let at = |seconds| TimeNs::from_timespec(seconds, 1);
        assert_eq!((at(7).seconds_since(at(-3)), at(7).seconds_since(at(8))), (10, 0));
        assert_eq!(at(1).seconds_since(TimeNs::from_timespec(0, 2)), 0, "partial seconds are dropped");
    }

    #[test]
    fn pre_epoch_time_keeps_nanoseconds() {
        assert_eq!(TimeNs::from_raw(-1).timespec(), (-1, 999_999_999));
        assert_eq!(TimeNs::from_timespec(-1, 999_999_999), TimeNs::from_raw(-1));
        assert_eq!(TimeNs::from_timespec(i64::MAX, 0), TimeNs::from_raw(i64::MAX));
    }
}
