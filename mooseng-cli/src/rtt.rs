//! Parses round-trip times as people type them: `100ms`, `0.1s`, `100 MS`.

use mooseng_types::{RTT_MAX, time};

/// Returns the time in milliseconds, rounded up.
pub(crate) fn parse_ms(text: &str) -> Result<u32, String> {
    let rtt = time::parse(text).map_err(|_| match text.trim().parse::<u32>() {
        Ok(number) => format!("the time has no unit: write {number}ms for milliseconds"),
        Err(_) => "a round-trip time is a number of at least 0 and a unit, as in 100ms or 0.1s".to_owned(),
    })?;
    if rtt > RTT_MAX {
        return Err(format!(
            "{} is too long: regions may be at most {} apart",
            time::show(rtt),
            time::show(RTT_MAX)
        ));
    }
    Ok(rtt.subsec_nanos().div_ceil(1_000_000))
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
            ("100m", "100m is too long"),
            ("100mm", "a unit"),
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
