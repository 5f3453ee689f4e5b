//! Timestamps and human-readable durations.

use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::NoTime;
use crate::decimal::Decimal;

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
        Self(self.0.saturating_add_unsigned(ms.saturating_mul(1_000_000)))
    }
}

/// An invalid duration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a time is a number and ms, s, m, h, d or w, as in 90s, 1.5d or 1h30m")]
pub struct ParseDurationError;

/// The names of each unit, and its nanoseconds.
const UNITS: [(&[&str], u64); 7] = [
    (&["us", "\u{b5}s", "\u{3bc}s", "usec"], 1_000),
    (&["ms", "msec", "millisecond", "milliseconds"], 1_000_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000_000_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000_000_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000_000_000),
    (&["d", "day", "days"], 86_400_000_000_000),
    (&["w", "week", "weeks"], 604_800_000_000_000),
];

/// Parses `0`, or numbers that each have a unit, largest first: `90s`, `1.5d`, `1h 30min`. The units are `us`, `ms`,
/// `s`, `m`, `h`, `d` and `w`, or their full names, in any letter case. Only `M` is refused: it may mean months.
///
/// # Errors
///
/// [`ParseDurationError`] if the text is malformed.
pub fn parse(text: &str) -> Result<Duration, ParseDurationError> {
    if text.trim() == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text;
    let mut total_ns = 0_u128;
    // The size of the previous unit. Each unit must be smaller than the one before it.
    let mut last_ns = u64::MAX;
    loop {
        let (number, unit, after) = Decimal::with_unit(rest).ok_or(ParseDurationError)?;
        let is_unit = |name: &&str| name.eq_ignore_ascii_case(unit) && unit != "M";
        let found = UNITS.iter().find(|(names, ns)| names.iter().any(is_unit) && *ns < last_ns);
        let &(_, unit_ns) = found.ok_or(ParseDurationError)?;
        total_ns += number.times(unit_ns);
        last_ns = unit_ns;
        if after.is_empty() {
            break;
        }
        rest = after;
    }
    // Callers convert the result to milliseconds, so it is capped at what a `u64` of those can hold.
    let longest = Duration::from_millis(u64::MAX);
    let seconds = u64::try_from(total_ns / 1_000_000_000).unwrap_or(u64::MAX);
    Ok(Duration::new(seconds, (total_ns % 1_000_000_000) as u32).min(longest))
}

/// Formats a duration in the largest unit that divides it, as [`parse`] accepts. Nanoseconds are dropped.
#[must_use]
pub fn show(duration: Duration) -> String {
    let ns = duration.as_micros() * 1000;
    let divides = |(_, unit): &&(&[&str], u64)| ns > 0 && ns.is_multiple_of(u128::from(*unit));
    match UNITS.iter().rev().find(divides) {
        Some(([name, ..], unit)) => format!("{}{name}", ns / u128::from(*unit)),
        _ => "0s".to_owned(),
    }
}

/// Formats seconds in the largest unit that divides them, as [`parse`] accepts.
#[must_use]
pub fn seconds(seconds: u32) -> String {
    show(Duration::from_secs(seconds.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_centuries_never_moves_a_time_backwards() {
        assert_eq!(TimeNs::from_raw(5).plus_ms(u64::MAX), TimeNs::from_raw(i64::MAX));
    }

    #[test]
    fn duration_round_trips() {
        for (text, expected_seconds) in
            [("0s", 0), ("90s", 90), ("2m", 120), ("3h", 10_800), ("1d", 86_400), ("2w", 1_209_600)]
        {
            assert_eq!(parse(text), Ok(Duration::from_secs(expected_seconds.into())));
            assert_eq!(seconds(expected_seconds), text);
        }
        assert_eq!(parse("15ms"), Ok(Duration::from_millis(15)));
        assert_eq!(show(Duration::from_micros(1500)), "1500us");
    }

    #[test]
    fn common_spellings_are_accepted() {
        for text in ["1h30m", "1.5h", "1.5H", " 1 hour 30 MIN ", "90m", "5400s", "5_400_000ms"] {
            assert_eq!(parse(text), Ok(Duration::from_secs(5400)), "{text}");
        }
        assert_eq!(["1.5d", "1d12h", "0"].map(parse), [129_600, 129_600, 0].map(Duration::from_secs).map(Ok));
        assert_eq!(parse("18446744073709551615w"), Ok(Duration::from_millis(u64::MAX)));
        for wrong in ["", "90", "s", "90y", "-1s", "1,5h", "1h30", "1 000s", "1m1h", "1h1h", "6M", "9\u{e9}"]
        {
            assert_eq!(parse(wrong), Err(ParseDurationError), "{wrong}");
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
