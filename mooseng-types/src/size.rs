//! Parses and formats human-readable sizes.

#[doc(hidden)]
pub use crate::compat::NoSize;

const UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];

/// An invalid size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a size is a number and B, KiB, MiB, GiB or TiB, as in 64MiB")]
pub struct ParseSizeError;

/// Parses a number followed by `B`, `KiB`, `MiB`, `GiB` or `TiB`.
///
/// # Errors
///
/// [`ParseSizeError`] if the text is malformed or the size overflows.
pub fn parse(text: &str) -> Result<u64, ParseSizeError> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.strip_prefix(digits).unwrap_or_default();
    let (_, shift) = UNITS.iter().find(|(name, _)| *name == unit).ok_or(ParseSizeError)?;
    let number: u64 = digits.parse().map_err(|_| ParseSizeError)?;
    number.checked_mul(1 << shift).ok_or(ParseSizeError)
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
        assert_eq!(parse("1024MiB"), Ok(1 << 30));
        for wrong in ["", "64", "MiB", "64MB", "-1B", "1.5GiB", "99999999TiB", "6\u{e9}"] {
            assert_eq!(parse(wrong), Err(ParseSizeError), "{wrong}");
        }
    }
}
