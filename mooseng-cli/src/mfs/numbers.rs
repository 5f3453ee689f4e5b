//! Numbers as the tools of MooseFS print and read them.

const PREFIXES: [(&str, &str); 7] =
    [("", ""), ("k", "Ki"), ("M", "Mi"), ("G", "Gi"), ("T", "Ti"), ("P", "Pi"), ("E", "Ei")];
/// The digits in a column of counters, and in one of totals.
pub(super) const NARROW: usize = 10;
pub(super) const WIDE: usize = 20;

#[derive(Clone, Copy, Debug)]
pub(super) enum Numbers {
    /// Divided by this power of 1,024.
    Plain(usize),
    Human {
        is_binary: bool,
        with_plain: bool,
    },
}

/// Formats a number with the smallest prefix that leaves at most three digits. A scaled value below 10 gets a decimal.
fn human(number: u64, is_binary: bool) -> String {
    let base: u128 = if is_binary { 1024 } else { 1000 };
    let scaled = (0..).zip(PREFIXES).find_map(|(power, (decimal, binary))| {
        let unit = base.pow(power);
        let prefix = if is_binary { binary } else { decimal };
        // The value in this unit, rounded to a whole number and to tenths.
        let [whole, tenths] = [1, 10].map(|factor| (u128::from(number) * factor + unit / 2) / unit);
        match tenths {
            ..100 if power > 0 => Some(format!("{}.{}{prefix}", tenths / 10, tenths % 10)),
            _ => (whole < 1000).then(|| format!("{whole}{prefix}")),
        }
    });
    format!("{:>1$}", scaled.unwrap_or_default(), 4 + usize::from(is_binary))
}

impl Numbers {
    /// The last option applies, or else `MFSHRFORMAT`.
    pub(super) fn choose(options: impl Iterator<Item = char>, variable: &str) -> Self {
        let human = |is_binary, with_plain| Self::Human { is_binary, with_plain };
        let default = match variable {
            "1" | "h" => human(true, false),
            "2" | "H" => human(false, false),
            "3" | "h+" => human(true, true),
            "4" | "H+" => human(false, true),
            _ => Self::Plain(0),
        };
        options.fold(default, |earlier, letter| match letter {
            'h' | 'H' => human(letter == 'h', false),
            // The position of the letter is the power of 1,024.
            _ => "nkmg".find(letter).map_or(earlier, Self::Plain),
        })
    }

    /// Formats a number for a column of this many digits, or with 0 for none. `unit` is "B" or empty.
    pub(super) fn show(self, number: u64, unit: &str, digits: usize) -> String {
        match self {
            // Each power of 1,024 takes three digits off the column.
            Self::Plain(power) => format!("{:>1$}", number >> (10 * power), digits.saturating_sub(3 * power)),
            Self::Human { is_binary, with_plain } => {
                let indent = if unit.is_empty() && digits > 0 { " " } else { "" };
                let plain = if with_plain { format!(" ({number:>digits$})") } else { String::new() };
                format!("{indent}{}{unit}{plain}", human(number, is_binary))
            }
        }
    }

    pub(super) fn count(self, number: u64) -> String {
        self.show(number, "", NARROW)
    }
}

/// Parses a number such as `1.5Gi`. Unlike in the native commands, `G` is a power of 1,000.
pub(super) fn parse(text: &str) -> Option<u64> {
    let (number, prefix) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let prefix = prefix.strip_suffix('B').unwrap_or(prefix);
    let (power, _) =
        (0..).zip(PREFIXES).find(|(_, (decimal, binary))| *decimal == prefix || *binary == prefix)?;
    let unit = if prefix.ends_with('i') { 1024_u128 } else { 1000 }.pow(power);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    // The digits without the point are `scale` times the number. Adding half of `scale` rounds the quotient.
    (format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(unit)?.checked_add(scale / 2)? / scale)
        .try_into()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_matches_the_output_of_moosefs() {
        let shown = [999, 1000, 1076, 10_188, 10_189, 1_023_487, 1_023_488].map(|number| human(number, true));
        assert_eq!(shown, ["  999", "1.0Ki", "1.1Ki", "9.9Ki", " 10Ki", "999Ki", "1.0Mi"]);
    }

    #[test]
    fn limits_take_both_kinds_of_prefix() {
        assert_eq!(["1.5Gi", "2GB", "7"].map(parse), [3 << 29, 2_000_000_000, 7].map(Some));
        assert_eq!(["", "5K", "-1", "17Ei", "1.2.3"].map(parse), [None; 5]);
    }
}
