//! Parses round-trip times as people type them: `100ms`, `0.1s`, `100 MS`.

/// The longest round trip between regions, in milliseconds.
const RTT_MS_MAX: u32 = 300;

/// Returns the time in milliseconds, rounded up.
pub(crate) fn parse_ms(text: &str) -> Result<u32, String> {
    let text = text.trim().to_lowercase();
    let number = text.trim_end_matches(char::is_alphabetic);
    let (unit, number) = (&text[number.len()..], number.trim_end());
    let is_decimal = number.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
    let Some(value) = number.parse::<f64>().ok().filter(|_| is_decimal) else {
        return Err("a round-trip time is a number of at least 0 and a unit, as in 100ms or 0.1s".into());
    };
    let unit_us = match unit {
        "us" | "µs" => 1.0,
        "ms" | "msec" => 1e3,
        "s" | "sec" => 1e6,
        "" if value == 0.0 => 1.0,
        "" => return Err(format!("the time has no unit: write {number}ms for milliseconds")),
        unit => return Err(format!("the unit {unit:?} is unknown: use ms or s, as in 100ms or 0.1s")),
    };
    let ms = ((value * unit_us).round() / 1e3).ceil();
    if ms > f64::from(RTT_MS_MAX) {
        return Err(format!("{ms} ms is too long: regions may be at most {RTT_MS_MAX}ms apart"));
    }
    Ok(ms as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_accepted() {
        for text in ["100ms", "100MS", " 100 ms ", "0.1s", ".1S", "100000us", "99.2ms"] {
            assert_eq!(parse_ms(text), Ok(100), "{text}");
        }
        assert_eq!(["0", "0.3s", "0.07s"].map(parse_ms), [Ok(0), Ok(300), Ok(70)]);
    }

    #[test]
    fn errors_name_the_cause() {
        let wrong = [
            ("100", "no unit"),
            ("301ms", "too long"),
            ("1s", "too long"),
            ("100m", "unit \"m\""),
            ("-5ms", "at least 0"),
            ("0,1s", "a number"),
            ("", "a number"),
            ("inf", "a number"),
        ];
        for (text, cause) in wrong {
            assert!(parse_ms(text).is_err_and(|error| error.contains(cause)), "{text}");
        }
    }
}
