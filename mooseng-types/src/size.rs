//! Parses and formats human-readable sizes.

#[doc(hidden)]
pub use crate::compat::NoSize;
use crate::decimal::Decimal;

const UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];

/// An invalid size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a size is a whole number of bytes, or a number and KiB, MiB, GiB, TiB, kB, MB, GB or TB, as in 1.5GiB"
)]
pub struct ParseSizeError;

/// Parses a number of bytes, or a number and a unit in any letter case. As in `dd(1)`, `M` and `MiB` are powers of 1024
/// and `MB` is a power of 1000; so are the units with `K`, `G`, `T` and `P`. A fraction of a byte is dropped.
///
/// # Errors
///
/// [`ParseSizeError`] if the text is malformed or the size overflows.
pub fn parse(text: &str) -> Result<u64, ParseSizeError> {
    let Some((number, unit, "")) = Decimal::with_unit(text) else { return Err(ParseSizeError) };
    let unit = match unit.to_ascii_lowercase().as_bytes() {
        // A number of bytes has no fraction, and `1.000` may be meant as a thousand, so a dot is refused.
        b"" | b"b" | b"byte" | b"bytes" if text.contains('.') => return Err(ParseSizeError),
        b"" | b"b" | b"byte" | b"bytes" => 1,
        [prefix, rest @ ..] => {
            let (power, _) =
                (1..).zip(b"kmgtp").find(|(_, letter)| *letter == prefix).ok_or(ParseSizeError)?;
            match rest {
                b"" | b"i" | b"ib" => 1024_u64.pow(power),
                b"b" => 1000_u64.pow(power),
                _ => return Err(ParseSizeError),
            }
        }
    };
    u64::try_from(number.times(unit)).map_err(|_| ParseSizeError)
}

/// Formats a size in the largest unit that divides it, as [`parse`] accepts.
#[must_use]
pub fn show(bytes: u64) -> String {
    let divides = |(_, shift): &&(&str, u32)| bytes > 0 && bytes.trailing_zeros() >= *shift;
    let (name, shift) = UNITS.iter().find(divides).unwrap_or(&("B", 0));
    format!("{}{name}", bytes >> shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_round_trips() {
        for (text, bytes) in
            [("0B", 0), ("1000B", 1000), ("64KiB", 1 << 16), ("3GiB", 3 << 30), ("2048TiB", 1 << 51)]
        {
            assert_eq!(parse(text), Ok(bytes));
            assert_eq!(show(bytes), text);
        }
    }

    #[test]
    fn common_spellings_are_accepted() {
        for text in ["67108864", "67_108_864 bytes", "64M", "64m", "64Mi", "64mib", " 64 MiB ", "0.0625GiB"] {
            assert_eq!(parse(text), Ok(64 << 20), "{text}");
        }
        assert_eq!(["64MB", "1.5GiB", ".5kB", "1.1K"].map(parse), [64_000_000, 3 << 29, 500, 1126].map(Ok));
        let wrong =
            ["", "MiB", "-1B", "1.000", "1,5GiB", "1.2.3M", "64Mbit", "1M1K", "99999999TiB", "6\u{e9}"];
        for text in wrong {
            assert_eq!(parse(text), Err(ParseSizeError), "{text}");
        }
    }
}
