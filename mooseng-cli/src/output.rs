//! All CLI output. Results go to standard output, as a table or as JSON from the same value. Errors go to standard
//! error, as one line with the remedy.
#![expect(clippy::print_stderr, reason = "this module does all printing")]

use std::io::Write as _;
use std::time::{Duration, SystemTime};

use mooseng_types::TimeNs;
use serde::Serialize;

/// Prints a line of text.
pub(crate) fn line(text: &str) {
    // The reader may have closed the pipe.
    drop(writeln!(std::io::stdout(), "{text}"));
}

/// Prints an error.
pub(crate) fn error(error: &anyhow::Error) {
    eprintln!("mooseng: {error:#}");
}

/// Prints a notice to standard error.
pub(crate) fn note(text: &str) {
    eprintln!("mooseng: {text}");
}

/// Prints a value as JSON.
pub(crate) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    line(&serde_json::to_string_pretty(value)?);
    Ok(())
}

/// Prints a value as one line of JSON.
pub(crate) fn json_line(value: &impl Serialize) -> anyhow::Result<()> {
    line(&serde_json::to_string(value)?);
    Ok(())
}

/// Prints a table with a header, each column as wide as its widest cell.
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.chain([head.get(column).map_or(0, |h| h.len())]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let render = |cells: &mut dyn Iterator<Item = &str>| {
        let padded: Vec<String> = cells.zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        line(padded.join("  ").trim_end());
    };
    render(&mut head.iter().copied());
    for row in rows {
        render(&mut row.iter().map(String::as_str));
    }
}

/// Prints a table, without the column `optional` if all its cells are empty.
pub(crate) fn table_with_optional(head: &[&str], optional: &str, mut rows: Vec<Vec<String>>) {
    let mut head = head.to_vec();
    let is_empty = |column: &usize| rows.iter().all(|row| row.get(*column).is_some_and(String::is_empty));
    if let Some(column) = head.iter().position(|name| *name == optional).filter(is_empty) {
        head.remove(column);
        rows.iter_mut().for_each(|row| drop(row.remove(column)));
    }
    table(&head, &rows);
}

/// Escapes control characters in an untrusted name.
pub(crate) fn name(name: &str) -> String {
    let mut shown = String::with_capacity(name.len());
    for letter in name.chars() {
        if letter.is_control() { shown.extend(letter.escape_default()) } else { shown.push(letter) }
    }
    shown
}

/// Formats a size: 1.5 GiB.
pub(crate) fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let unit = (u64::BITS - 1 - count.max(1).leading_zeros()) as usize / 10;
    let unit = unit.min(UNITS.len() - 1);
    let tenths = (u128::from(count) * 10) >> (10 * unit);
    if unit == 0 { format!("{count} B") } else { format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]) }
}

/// Formats a time: Sun, 01 Mar 2026 12:30:05 GMT.
pub(crate) fn time(time: TimeNs) -> String {
    let (seconds, _) = time.timespec();
    let since = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_use_largest_unit() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(3 << 40), "3.0 TiB");
        assert_eq!(bytes(u64::MAX), "16383.9 PiB");
    }
}
