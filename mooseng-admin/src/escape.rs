//! Lossless escaping of names, which are arbitrary bytes.
//!
//! There is one escape sequence: `\xHH`, with lowercase digits, for a byte that is a control character, a backslash or
//! not ASCII. A backslash is escaped only where it would start such a sequence, so nearly all names stay as they are.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// Converts a name to a string for JSON. Control characters stay, because JSON has its own escapes for them.
pub fn raw_name(name: &[u8]) -> String {
    let mut shown = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        for (at, letter) in chunk.valid().char_indices() {
            match escaped_byte(&chunk.valid().as_bytes()[at..]) {
                // The name itself contains what looks like an escape sequence, so its backslash is escaped.
                Some(_) => push_escaped(&mut shown, b"\\"),
                None => shown.push(letter),
            }
        }
        push_escaped(&mut shown, chunk.invalid());
    }
    shown
}

/// Escapes the characters that a terminal would act on. Applying it twice changes nothing.
pub fn printable(text: &str) -> String {
    printable_except(text, &[])
}

/// Like [`printable`], but leaves the characters in `kept`.
pub fn printable_except(text: &str, kept: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        if is_unsafe(letter) && !kept.contains(&letter) {
            push_escaped(&mut shown, letter.encode_utf8(&mut [0; 4]).as_bytes());
        } else {
            shown.push(letter);
        }
    }
    shown
}

/// Formats a name for a terminal.
pub fn name(name: &str) -> String {
    printable(&raw_name(name.as_bytes()))
}

/// Formats a path for a terminal.
pub fn path(path: &Path) -> String {
    printable(&json_path(path))
}

/// Converts a path to a string for JSON.
pub fn json_path(path: &Path) -> String {
    raw_name(path.as_os_str().as_bytes())
}

/// Returns the bytes of a name as a table or JSON showed it.
pub fn unescape(mut typed: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(typed.len());
    while let Some(&first) = typed.first() {
        let (byte, length) = escaped_byte(typed).map_or((first, 1), |byte| (byte, 4));
        name.push(byte);
        typed = &typed[length..];
    }
    name
}

/// Whether a character controls a terminal, breaks a line or reorders the text around it.
pub fn is_unsafe(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Decodes the escape sequence that `text` starts with, if any.
fn escaped_byte(text: &[u8]) -> Option<u8> {
    let [b'\\', b'x', high, low, ..] = text else { return None };
    let digit = |digit: &u8| b"0123456789abcdef".iter().position(|known| known == digit);
    let byte = u8::try_from(digit(high)? << 4 | digit(low)?).ok()?;
    (byte == b'\\' || byte.is_ascii_control() || !byte.is_ascii()).then_some(byte)
}

fn push_escaped(shown: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string cannot fail.
        write!(shown, "\\x{byte:02x}").unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ambiguous_or_unsafe_bytes_are_escaped() {
        for plain in ["a b", "größe/日本", r"C:\new\x", r"dev-disk\x2dby", r"\xFF"] {
            assert_eq!(name(plain), plain);
        }
        assert_eq!(name("a\nb\u{1b}[1m\u{202e}"), r"a\x0ab\x1b[1m\xe2\x80\xae");
        assert_eq!(raw_name(b"a\n\xff"), "a\n\\xff");
        assert_eq!(raw_name(br"\xff"), r"\x5cxff");
    }

    #[test]
    fn every_short_name_round_trips() {
        let alphabet = [b'\\', b'x', b'5', b'c', b'\n', 0xc2, 0x85, 0xff];
        for number in 0..8_usize.pow(6) {
            let bytes: Vec<u8> = (0..6).map(|place| alphabet[number >> (3 * place) & 7]).collect();
            let json = raw_name(&bytes);
            let table = printable(&json);
            assert_eq!(unescape(json.as_bytes()), bytes);
            assert_eq!(unescape(table.as_bytes()), bytes);
            assert!(!table.contains(is_unsafe), "{table}");
        }
    }
}
