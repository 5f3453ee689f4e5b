//! PEM text (RFC 7468). Unlike the reader of `rustls`, this one returns blocks of any label.

use bytes::Bytes;
use zeroize::Zeroizing;

use super::error::{PkiError, invalid};

pub(super) const CERTIFICATE: &str = "CERTIFICATE";
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
const LINE_BYTES: usize = 48;

/// A decoded block.
pub(super) struct Block<'a> {
    pub(super) label: &'a str,
    pub(super) content: Zeroizing<Vec<u8>>,
}

/// Encodes DER certificates as PEM.
#[must_use]
pub fn certificates_pem(certificates: &[Bytes]) -> String {
    let mut out = String::new();
    for certificate in certificates {
        append(&mut out, CERTIFICATE, certificate);
    }
    out
}

pub(super) fn append(out: &mut String, label: &str, content: &[u8]) {
    out.extend(["-----BEGIN ", label, "-----\n"]);
    for line in content.chunks(LINE_BYTES) {
        for group in line.chunks(3) {
            // Base64: three bytes form a word of 24 bits, which gives four digits. A short group is padded with `=`.
            let word = (0..3).fold(0, |word, at| word << 8 | usize::from(*group.get(at).unwrap_or(&0)));
            for at in 0..4 {
                let digit = ALPHABET[word >> (18 - 6 * at) & 63];
                out.push(if at <= group.len() { char::from(digit) } else { '=' });
            }
        }
        out.push('\n');
    }
    out.extend(["-----END ", label, "-----\n"]);
}

/// Decodes all blocks. Ignores a byte order mark, carriage returns, indentation and text between blocks.
pub(super) fn blocks(text: &str) -> Result<Vec<Block<'_>>, PkiError> {
    let mut lines = text.lines().map(|line| line.trim_start_matches('\u{feff}').trim());
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        let Some(label) = boundary(line, "-----BEGIN ") else { continue };
        let damaged = |how| invalid(format!("the PEM block {label:?} is {how}"));
        let mut body = Vec::new();
        loop {
            match lines.next() {
                Some(line) if boundary(line, "-----END ") == Some(label) => break,
                Some(line) if line.starts_with("Proc-Type:") => return Err(encrypted()),
                Some(line) if !line.starts_with("-----") => body.push(line),
                _ => return Err(damaged("truncated: its END line is missing")),
            }
        }
        if label == "ENCRYPTED PRIVATE KEY" {
            return Err(encrypted());
        }
        found.push(Block { label, content: decode(&body).ok_or_else(|| damaged("not valid base64"))? });
    }
    Ok(found)
}

/// The certificates among `blocks`, in their order.
pub(super) fn certificates(blocks: &[Block<'_>]) -> Vec<Bytes> {
    let certificates = blocks.iter().filter(|block| block.label == CERTIFICATE);
    certificates.map(|block| Bytes::copy_from_slice(&block.content)).collect()
}

fn encrypted() -> PkiError {
    invalid("the private key is encrypted; decrypt it with `openssl pkey -in KEY -out PLAIN`")
}

fn boundary<'a>(line: &'a str, prefix: &str) -> Option<&'a str> {
    line.strip_prefix(prefix)?.strip_suffix("-----")
}

/// Decodes base64; `None` if it is invalid.
fn decode(lines: &[&str]) -> Option<Zeroizing<Vec<u8>>> {
    // Allocated once, so that growing leaves no copy of a key behind.
    let mut out = Zeroizing::new(Vec::with_capacity(lines.iter().map(|line| line.len()).sum()));
    let mut word = 0_usize;
    let mut bits = 0;
    let mut digits = 0_usize;
    let mut padded = false;
    for digit in lines.iter().flat_map(|line| line.bytes()) {
        digits += 1;
        if digit == b'=' {
            padded = true;
            continue;
        }
        // A digit after the padding is invalid.
        if padded {
            return None;
        }
        let value = ALPHABET.iter().position(|known| *known == digit)?;
        // The low `bits` bits of `word` have not been output yet.
        word = (word << 6 | value) & 0xffff;
        bits += 6;
        if bits >= 8 {
            bits -= 8;
            out.push((word >> bits) as u8);
        }
    }
    digits.is_multiple_of(4).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_rfc_4648() {
        let mut text = String::new();
        append(&mut text, "X", b"fooba");
        assert_eq!(text, "-----BEGIN X-----\nZm9vYmE=\n-----END X-----\n");
    }

    proptest::proptest! {
        #[test]
        fn blocks_round_trip(content: Vec<u8>) {
            let mut text = String::from("\u{feff}");
            append(&mut text, "X", &content);
            let text = text.replace('\n', "\r\n");
            assert_eq!(*blocks(&text).unwrap()[0].content, content);
        }
    }
}
