//! Reads text files that people wrote, with any editor on any system.
//!
//! A file is UTF-8 or UTF-16, with or without a byte-order mark, and its lines end in LF, CRLF or CR.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use mooseng_types::size;
use zeroize::Zeroizing;

/// Enough for a key file, so that reading one leaves no copy behind in a buffer that has grown.
const FIRST_READ: usize = 4096;

/// Returns the text of a file, with LF as line end. At most `limit_bytes` and one byte are read.
pub fn read(path: &Path, limit_bytes: u64) -> io::Result<String> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(FIRST_READ));
    File::open(path)?.take(limit_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit_bytes {
        let problem = format!("the file is larger than the limit of {}", size::show(limit_bytes));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    decode(&bytes).map_err(|problem| io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Encodes an edited text like the file `old`: with its character set, byte-order mark and CRLF line ends.
#[must_use]
pub fn encode_like(old: &[u8], text: &str) -> Vec<u8> {
    let (encoding, mark_length) = detect(old);
    let (mark, old) = old.split_at(mark_length);
    let (old_text, _) = encoding.decode_without_bom_handling(old);
    let end = if old_text.contains("\r\n") { "\r\n" } else { "\n" };
    if encoding != UTF_8 {
        let unit = if encoding == UTF_16LE { u16::to_le_bytes } else { u16::to_be_bytes };
        return mark.iter().copied().chain(text.replace('\n', end).encode_utf16().flat_map(unit)).collect();
    }
    // Decoding has turned the invalid bytes of comments in another character set into U+FFFD. Each such comment that is
    // unchanged in `text` gets its original bytes back.
    let comments = old.split(|byte| b"#\r\n".contains(byte));
    let mut foreign: Vec<_> = comments.filter(|comment| str::from_utf8(comment).is_err()).collect();
    let mut restore =
        |piece: &str| match foreign.iter().position(|comment| String::from_utf8_lossy(comment) == piece) {
            Some(at) => foreign.remove(at).to_vec(),
            None => piece.as_bytes().to_vec(),
        };
    let lines =
        text.split('\n').map(|line| line.split('#').map(&mut restore).collect::<Vec<_>>().join(&b'#'));
    [mark, &lines.collect::<Vec<_>>().join(end.as_bytes())].concat()
}

/// Returns the encoding, and the length of the byte-order mark.
fn detect(bytes: &[u8]) -> (&'static Encoding, usize) {
    // Without a mark, an ASCII character beside a zero byte indicates UTF-16.
    Encoding::for_bom(bytes).unwrap_or(match bytes {
        [1..=127, 0, ..] => (UTF_16LE, 0),
        [0, 1..=127, ..] => (UTF_16BE, 0),
        _ => (UTF_8, 0),
    })
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let (encoding, mark) = detect(bytes);
    let (text, is_malformed) = encoding.decode_without_bom_handling(&bytes[mark..]);
    let text = Zeroizing::new(text.into_owned());
    let mut lines = String::with_capacity(text.len());
    // Ctrl-Z ends a file on DOS.
    let pieces = text.trim_end_matches('\u{1a}').split("\r\n").flat_map(|piece| piece.split(['\r', '\n']));
    for (number, line) in (1..).zip(pieces) {
        if line.contains('\0') {
            return Err(format!("line {number} has a zero byte, so this is not a text file"));
        }
        // Invalid bytes are tolerated only in a comment. Elsewhere their character set would have to be guessed.
        if is_malformed && line.find('\u{fffd}').is_some_and(|at| !opens_comment(&line[..at])) {
            return Err(format!("line {number} is not valid {}; save the file as UTF-8", encoding.name()));
        }
        if number > 1 {
            lines.push('\n');
        }
        // Concatenated files have further byte-order marks.
        lines.push_str(line.trim_start_matches('\u{feff}'));
    }
    Ok(lines)
}

/// Whether the start of a line has a `#` outside of quotes.
fn opens_comment(start: &str) -> bool {
    let mut quote = None;
    for c in start.chars() {
        match quote {
            None if c == '#' => return true,
            None if c == '"' || c == '\'' => quote = Some(c),
            Some(open) if c == open => quote = None,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        let plain = "a = \"\u{e9}\"\n\nb = 2\n";
        for end in ["\n", "\r\n", "\r"] {
            for mark in ["", "\u{feff}"] {
                let text = format!("{mark}{}", plain.replace('\n', end));
                let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [little, big, text.into_bytes()] {
                    assert_eq!(decode(&bytes).as_deref(), Ok(plain), "{bytes:?}");
                    assert!(end == "\r" || encode_like(&bytes, plain) == bytes, "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn other_character_sets_are_taken_only_in_comments() {
        assert_eq!(decode(b"a = 1 # gr\xf6\xdfer").unwrap(), "a = 1 # gr\u{fffd}\u{fffd}er");
        assert_eq!(
            decode(b"\na = \"#\xe9\"").unwrap_err(),
            "line 2 is not valid UTF-8; save the file as UTF-8"
        );
        assert!(decode(b"\x7fELF\x02\0").unwrap_err().contains("not a text file"));
    }

    #[test]
    fn reading_stops_at_the_limit() {
        let error = read(Path::new("/dev/zero"), 1024).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than the limit of 1KiB");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "1234").unwrap();
        assert_eq!(read(file.path(), 4).unwrap(), "1234");
    }

    #[test]
    fn edit_keeps_comments_in_other_character_sets() {
        let old = b"# \xe4\r\na = 1 # \xf6\r\n";
        let edited = decode(old).unwrap().replace('1', "2") + "b = 3\n";
        assert_eq!(encode_like(old, &edited), b"# \xe4\r\na = 2 # \xf6\r\nb = 3\r\n");
    }
}
