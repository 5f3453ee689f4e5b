//! Decimal numbers with a unit, as in sizes and durations. The arithmetic is exact.

/// Further digits of a fraction are below a byte or a nanosecond in every unit.
const FRACTION_DIGITS_MAX: usize = 18;

/// A non-negative decimal number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decimal {
    whole: u64,
    /// The fraction is `numerator / denominator`.
    numerator: u64,
    denominator: u64,
}

impl Decimal {
    /// Splits a number and the letters that follow it from the start of `text`. Returns the number, those letters as
    /// its unit, and the remaining text.
    pub(crate) fn with_unit(text: &str) -> Option<(Self, &str, &str)> {
        let (number, rest) = split_while(text.trim_start(), |c| c.is_ascii_digit() || c == '.' || c == '_');
        let (unit, rest) = split_while(rest.trim_start(), char::is_alphabetic);
        Some((Self::parse(number)?, unit, rest.trim_start()))
    }

    fn parse(text: &str) -> Option<Self> {
        if text.starts_with('_') || text.ends_with('_') || !text.contains(|c: char| c.is_ascii_digit()) {
            return None;
        }
        let text = text.replace('_', "");
        let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
        if fraction.contains('.') {
            return None;
        }
        let fraction = fraction.get(..FRACTION_DIGITS_MAX).unwrap_or(fraction);
        let digits = |text: &str| if text.is_empty() { Some(0) } else { text.parse().ok() };
        let denominator = 10_u64.pow(u32::try_from(fraction.len()).ok()?);
        Some(Self { whole: digits(whole)?, numerator: digits(fraction)?, denominator })
    }

    /// Multiplies by `unit`, rounding down.
    pub(crate) fn times(self, unit: u64) -> u128 {
        let unit = u128::from(unit);
        u128::from(self.whole) * unit + u128::from(self.numerator) * unit / u128::from(self.denominator)
    }
}

fn split_while(text: &str, fits: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !fits(c)).unwrap_or(text.len()))
}
