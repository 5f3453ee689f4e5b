//! Parses counts, periods and rates as people type them: `5M`, `1_000`, `daily`, `2 days`, `100MB/s`.
//!
//! Each parser accepts all that the parsers of `mooseng-types` accept, with the same meaning.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_types::{size, time};

/// The factors that may follow a count.
const FACTORS: [(&[&str], u64); 9] = [
    (&[""], 1),
    (&["k", "thousand"], 1_000),
    (&["m", "million"], 1_000_000),
    (&["g", "billion"], 1_000_000_000),
    (&["t", "trillion"], 1_000_000_000_000),
    (&["ki"], 1 << 10),
    (&["mi"], 1 << 20),
    (&["gi"], 1 << 30),
    (&["ti"], 1 << 40),
];

/// The words that are a period without a number.
const PERIODS: [(&[&str], &str); 6] = [
    (&["minutely", "minute"], "1m"),
    (&["hourly", "hour"], "1h"),
    (&["daily", "day"], "1d"),
    (&["weekly", "week"], "1w"),
    (&["monthly", "month"], "30d"),
    (&["yearly", "annually", "year"], "365d"),
];

/// The units above a week, largest first, and their days.
const LONG_UNITS: [(&[&str], u32); 2] =
    [(&["y", "yr", "yrs", "year", "years"], 365), (&["mo", "month", "months"], 30)];

/// `time::parse` returns this for all longer periods.
const PERIOD_OVERFLOW: Duration = Duration::from_millis(u64::MAX);

/// Splits a number from the start of the text, and returns it and the rest.
fn split_number(text: &str) -> (&str, &str) {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.' && c != '_').unwrap_or(text.len());
    (&text[..end], text[end..].trim_start())
}

fn find<T: Copy>(table: &[(&[&str], T)], word: &str) -> Option<T> {
    table
        .iter()
        .find(|(names, _)| names.iter().any(|name| name.eq_ignore_ascii_case(word)))
        .map(|(_, value)| *value)
}

/// Parses a whole number with an optional factor.
pub(crate) fn count<T: TryFrom<u128>>(text: &str) -> Result<T> {
    const FORM: &str = "a count is a whole number, which k, M, G or T may follow, as in 500, 10k or 1.5M";
    ensure!(!text.contains(','), "a comma is ambiguous: write 1500, 1_500 or 1.5k");
    let (number, word) = split_number(text.trim().strip_prefix('+').unwrap_or(text));
    let factor = u128::from(find(&FACTORS, word).context(FORM)?);
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    let digits = [whole, fraction].concat();
    ensure!(!digits.is_empty() && !fraction.contains('.'), FORM);
    ensure!(factor > 1 || !number.contains('.'), "a point needs a factor: write 1500, 1_500 or 1.5k");
    // The arithmetic stays in integers: `1.5k` is 15 * 1000 / 10.
    let scaled = digits.parse::<u128>().ok().and_then(|digits| digits.checked_mul(factor));
    let divisor = u32::try_from(fraction.len()).ok().and_then(|places| 10_u128.checked_pow(places));
    let (scaled, divisor) = scaled.zip(divisor).context("the number is too large")?;
    ensure!(scaled.is_multiple_of(divisor), FORM);
    T::try_from(scaled / divisor).ok().context("the number is too large")
}

fn within<T: PartialOrd + Display>(value: T, range: &RangeInclusive<T>) -> Result<T> {
    ensure!(range.contains(&value), "{value} is not in {}..={}", range.start(), range.end());
    Ok(value)
}

/// Returns a parser of the counts in a range.
pub(crate) fn count_in<T>(range: RangeInclusive<T>) -> impl Fn(&str) -> Result<T> + Clone
where
    T: TryFrom<u128> + PartialOrd + Display + Clone,
{
    move |text| within(count(text)?, &range)
}

/// Parses a period. A month has 30 days, and a year 365.
pub(crate) fn period(text: &str) -> Result<Duration> {
    let text = find(&PERIODS, text.trim()).unwrap_or(text);
    let mut total = Duration::ZERO;
    let mut rest = text;
    // `time::parse` knows no years or months, so those are taken from the front first.
    for (names, days) in LONG_UNITS {
        let (number, after) = split_number(rest);
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        if names.iter().any(|name| name.eq_ignore_ascii_case(unit)) {
            let part = time::parse(&format!("{number}d")).map_err(|_| period_error(text))?;
            total = total.saturating_add(part.saturating_mul(days));
            rest = after.trim();
        }
    }
    // An empty text is parsed too, so that it fails.
    if !rest.is_empty() || text.is_empty() {
        total = total.saturating_add(time::parse(rest).map_err(|_| period_error(rest))?);
    }
    ensure!(total < PERIOD_OVERFLOW, "the period is too long");
    Ok(total)
}

fn period_error(text: &str) -> anyhow::Error {
    match split_number(text) {
        (number, "M") if !number.is_empty() => {
            anyhow::anyhow!("M is ambiguous: write {number}min for minutes, or {number}mo for months")
        }
        (number, "") if time::parse(&format!("{number}s")).is_ok() => {
            anyhow::anyhow!("the time has no unit: write {number}s, {number}m, {number}h or {number}d")
        }
        (number, _) if number.len() >= u64::MAX.to_string().len() => {
            anyhow::anyhow!("the period is too long")
        }
        _ => anyhow::anyhow!(
            "a time is a number and ms, s, m, h, d, w, mo or y, as in 90s, 1h30m or '2 days', or hourly, daily, weekly or monthly"
        ),
    }
}

/// Parses a period that is stored in whole seconds.
pub(crate) fn seconds(text: &str) -> Result<u32> {
    period(text)?.as_secs().try_into().ok().context("the longest period is 136 years")
}

/// Parses bytes per second, with or without `/s`.
pub(crate) fn rate(text: &str) -> Result<u64> {
    let lower = text.trim().to_ascii_lowercase();
    Ok(size::parse(lower.trim_end_matches("/s"))?)
}

/// Returns the parser of an option whose name has its unit, like `--seconds`. A bare number is in that unit, and `convert`
/// turns any other value into it.
pub(crate) fn bare_or(
    convert: fn(&str) -> Result<u64>,
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64> + Clone {
    move |text| {
        let is_bare = !text.contains(char::is_alphabetic);
        within(if is_bare { count(text)? } else { convert(text)? }, &range)
    }
}

/// Parses a size, and rounds it down to MiB.
pub(crate) fn mebibytes(text: &str) -> Result<u64> {
    match size::parse(text)? >> 20 {
        0 => bail!("give at least 1MiB"),
        whole => Ok(whole),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn counts_take_separators_and_factors() {
        let cases = [
            ("0", 0),
            ("+7", 7),
            (" 007 ", 7),
            ("1_000", 1000),
            ("10k", 10_000),
            ("10 K", 10_000),
            ("5M", 5_000_000),
            ("5m", 5_000_000),
            ("1.5 Million", 1_500_000),
            ("2Ki", 2048),
            ("18446744073709551615", u64::MAX),
        ];
        for (text, expected) in cases {
            assert_eq!(count::<u64>(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn bad_count_names_its_cause() {
        let cases = [
            ("1,000", "comma"),
            ("1.000", "needs a factor"),
            ("1.2345k", "whole number"),
            ("1.2.3k", "whole number"),
            ("-1", "whole number"),
            ("5MB", "whole number"),
            ("k", "whole number"),
            ("", "whole number"),
            ("5G", "too large"),
            ("999999999999999999999999999999999999999T", "too large"),
        ];
        for (text, cause) in cases {
            let error = count::<u32>(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
        assert_eq!(
            ["1k", "1001", "0"].map(|text| count_in(1..=1000_u32)(text).ok()),
            [Some(1000), None, None]
        );
    }

    #[test]
    fn periods_take_words() {
        let cases = [
            ("hourly", 3600),
            (" Daily ", DAY),
            ("WEEKLY", 7 * DAY),
            ("monthly", 30 * DAY),
            ("2 days", 2 * DAY),
            ("1.5 Months", 45 * DAY),
            ("1y 6mo 1d", 546 * DAY),
            ("5m", 300),
            ("1H30min", 5400),
            ("0", 0),
        ];
        for (text, expected) in cases {
            assert_eq!(period(text).unwrap(), Duration::from_secs(expected), "{text}");
        }
    }

    #[test]
    fn bad_period_names_its_cause() {
        let cases = [
            ("5M", "5mo for months"),
            ("60", "no unit"),
            ("99999999999999w", "too long"),
            ("99999999999y", "too long"),
            ("999999999999999999999s", "too long"),
            ("1mo 1y", "a time is"),
            ("y", "a time is"),
            ("biweekly", "a time is"),
            ("-1h", "a time is"),
            (" ", "a time is"),
            ("", "a time is"),
        ];
        for (text, cause) in cases {
            let error = period(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
        assert!(seconds("137y").unwrap_err().to_string().contains("136 years"));
    }

    #[test]
    fn option_with_a_unit_in_its_name_takes_others() {
        let size = bare_or(mebibytes, 1..=1 << 20);
        assert_eq!(
            ["64", "1M", "1GiB", "1k"].map(|text| size(text).ok()),
            [Some(64), Some(1), Some(1024), None]
        );
        assert_eq!(["1MiB", "1 MB/S"].map(|text| rate(text).unwrap()), [1 << 20, 1_000_000]);
    }
}
