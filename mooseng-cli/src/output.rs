//! All CLI output. Results go to standard output, as a table or as JSON from the same value. Errors go to standard
//! error, as one line with the remedy.

mod progress;
mod table;

use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use mooseng_admin::escape;
use mooseng_types::TimeNs;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

pub(crate) use self::progress::{Progress, duration};
pub(crate) use self::table::Table;
pub(crate) use mooseng_admin::escape::{json_path, name, path, printable, raw_name, unescape};

/// The `schema` of JSON output. New keys keep the number; any other change raises it.
const SCHEMA: u32 = 1;

static HAS_DOCUMENT: AtomicBool = AtomicBool::new(false);

/// Prints text. Control characters other than newline and tab are escaped.
pub(crate) fn line(text: &str) {
    let text = escape::printable_except(text, &['\n', '\t']);
    // The reader may have closed the pipe.
    progress::suspend(|| drop(writeln!(std::io::stdout(), "{text}")));
}

/// Whether standard output is a pipe without a reader, as after `| head`.
pub(crate) fn is_closed() -> bool {
    let stdout = std::io::stdout();
    // With no events requested, `poll` reports only an error or a hang-up.
    let mut watched = [PollFd::from_borrowed_fd(stdout.as_fd(), PollFlags::empty())];
    poll(&mut watched, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Prints an error.
pub(crate) fn error(error: &anyhow::Error) {
    note(&mooseng_env::excerpt::lines(&format!("{error:#}")));
}

/// Prints a notice to standard error.
pub(crate) fn note(text: &str) {
    let text = escape::printable_except(text, &['\n']);
    progress::suspend(|| drop(writeln!(std::io::stderr(), "mooseng: {text}")));
}

/// Prints an object as the command's only JSON document.
pub(crate) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    line(&json_text(value)?);
    HAS_DOCUMENT.store(true, Ordering::Relaxed);
    Ok(())
}

/// Whether [`json`] has printed a document, which nothing may follow.
pub(crate) fn has_document() -> bool {
    HAS_DOCUMENT.load(Ordering::Relaxed)
}

/// Formats an object as indented JSON, with a `schema`.
pub(crate) fn json_text(value: &impl Serialize) -> anyhow::Result<String> {
    finish_json(serde_json::to_string_pretty(value)?, &format!("\n  \"schema\": {SCHEMA}"))
}

/// Prints an object as one line of a JSON stream.
pub(crate) fn json_line(value: &impl Serialize) -> anyhow::Result<()> {
    line(&finish_json(serde_json::to_string(value)?, &format!("\"schema\":{SCHEMA}"))?);
    Ok(())
}

/// Inserts `schema` into an object that has none, and escapes the characters that JSON allows but a terminal acts on.
fn finish_json(text: String, schema: &str) -> anyhow::Result<String> {
    #[derive(Deserialize)]
    struct Keys {
        schema: Option<IgnoredAny>,
    }
    let members = text.strip_prefix('{').context("JSON output must be an object")?;
    let mut finished = String::from("{");
    if serde_json::from_str::<Keys>(&text)?.schema.is_none() {
        finished.extend([schema, if members == "}" { "" } else { "," }]);
    }
    for letter in members.chars() {
        if letter != '\n' && escape::is_unsafe(letter) {
            finished.push_str(&format!("\\u{:04x}", u32::from(letter)));
        } else {
            finished.push(letter);
        }
    }
    Ok(finished)
}

/// Prints a table with a header, each column as wide as its widest cell.
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) {
    for text in &Table::new(head).lines(rows) {
        line(text);
    }
}

/// Prints a table, without the column `optional` if all its cells are empty.
pub(crate) fn table_with_optional(head: &[&str], optional: &str, mut rows: Vec<Vec<String>>) {
    let mut head = head.to_vec();
    let is_empty = |column: &usize| rows.iter().all(|row| row.get(*column).is_some_and(String::is_empty));
    if let Some(column) = head.iter().position(|name| *name == optional).filter(is_empty) {
        head.remove(column);
        for row in &mut rows {
            row.remove(column);
        }
    }
    table(&head, &rows);
}

/// Formats a size: 1.5 GiB.
pub(crate) fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    // The index of the unit is the position of the highest bit, divided by the 10 bits of a factor of 1024.
    let unit = (u64::BITS - 1 - count.max(1).leading_zeros()) as usize / 10;
    let unit = unit.min(UNITS.len() - 1);
    let tenths = (u128::from(count) * 10) >> (10 * unit);
    if unit == 0 { format!("{count} B") } else { format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]) }
}

/// Formats a value, or a dash if it is unknown.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    match value {
        Some(value) => value.to_string(),
        None => "-".to_owned(),
    }
}

/// Formats a size, or a dash if it is unknown.
pub(crate) fn bytes_or_dash(count: Option<u64>) -> String {
    or_dash(count.map(bytes))
}

/// Formats a time: Sun, 01 Mar 2026 12:30:05 GMT.
pub(crate) fn time(time: TimeNs) -> String {
    let (seconds, _) = time.timespec();
    let since = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + since)
}

/// Formats a path as one word of a shell command that a message suggests.
pub(crate) fn shell_word(file: &std::path::Path) -> String {
    let shown = path(file);
    if shown.chars().all(|letter| letter.is_alphanumeric() || "/._-+,:@".contains(letter)) {
        shown
    } else {
        format!("'{}'", shown.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_has_one_schema_and_no_control_characters() {
        let parsed = |value| serde_json::from_str::<serde_json::Value>(&json_text(&value).unwrap()).unwrap();
        let name = "a\n\u{7f}\u{9b}\u{202e}";
        assert_eq!(parsed(json!({})), json!({"schema": 1}));
        assert_eq!(parsed(json!({"schema": 2})), json!({"schema": 2}));
        assert_eq!(parsed(json!({"a": {"schema": name}})), json!({"schema": 1, "a": {"schema": name}}));
        assert!(json_text(&json!({"a": name})).unwrap().contains(r"a\n\u007f\u009b\u202e"));
        assert!(json_text(&json!([1])).is_err());
    }

    #[test]
    fn bytes_use_largest_unit() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(3 << 40), "3.0 TiB");
        assert_eq!(bytes(u64::MAX), "16383.9 PiB");
    }
}
