//! Removes keys and tokens from text. No daemon logs one, but a person may have pasted one into a file.

use mooseng_protocol::join::TOKEN_PREFIX;

const REDACTED: &str = "[redacted]";
/// The length of a key. Cluster ids and server ids are half as long.
const KEY_DIGITS: usize = 64;
/// The names whose values are secret, in `name = value`.
const SECRET_NAMES: [&str; 3] = ["token", "secret", "password"];

/// Replaces each key, join token, bearer token and secret value.
pub(super) fn redact(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut clean = String::with_capacity(text.len());
    let mut at = 0;
    let mut copied = 0;
    while at < bytes.len() {
        let digits = count(&bytes[at..], |byte| byte.is_ascii_hexdigit());
        let found = if digits >= KEY_DIGITS { Some((0, digits)) } else { secret_value(&bytes[at..]) };
        match found.filter(|(_, length)| *length > 0) {
            Some((skipped, length)) => {
                clean.push_str(&text[copied..at + skipped]);
                clean.push_str(REDACTED);
                at += skipped + length;
                copied = at;
            }
            None => at += 1,
        }
    }
    clean + &text[copied..]
}

/// If the text begins with a join token, `bearer ` or `NAME =`, returns the offset and the length of the secret.
fn secret_value(text: &[u8]) -> Option<(usize, usize)> {
    let end_of =
        |word: &str| text.get(..word.len())?.eq_ignore_ascii_case(word.as_bytes()).then_some(word.len());
    let assignment = || {
        let name_end = SECRET_NAMES.into_iter().find_map(end_of)?;
        let equals_at = name_end + count(&text[name_end..], |byte| byte == b' ');
        (text.get(equals_at) == Some(&b'='))
            .then(|| equals_at + 1 + count(&text[equals_at + 1..], |byte| b" \"'".contains(&byte)))
    };
    // The prefix of a join token is part of the secret, so that secret starts at 0.
    let start = end_of(TOKEN_PREFIX).map(|_| 0).or_else(|| end_of("bearer ")).or_else(assignment)?;
    Some((start, count(&text[start..], |byte| !byte.is_ascii_whitespace() && !b"\"'\\".contains(&byte))))
}

/// Returns how many bytes at the start of the text match.
fn count(text: &[u8], matches: impl Fn(u8) -> bool) -> usize {
    text.iter().take_while(|byte| matches(**byte)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_go_and_everything_else_stays() {
        let key = "5A".repeat(32);
        let id = "5a".repeat(16);
        for (text, wanted) in [
            (format!("é {key}é {id}"), format!("é [redacted]é {id}")),
            (format!("# was{key}"), "# was[redacted]".into()),
            ("\"join MNG1-12-ab@hé:1\", x".into(), "\"join [redacted]\", x".into()),
            ("http://h/?token=abc d".into(), "http://h/?token=[redacted] d".into()),
            (
                "web_token = \"abc\"\ntoken_file = \"/a\"".into(),
                "web_token = \"[redacted]\"\ntoken_file = \"/a\"".into(),
            ),
            ("authorization: Bearer a.b".into(), "authorization: Bearer [redacted]".into()),
            ("the token has expired; token=".into(), "the token has expired; token=".into()),
        ] {
            assert_eq!(redact(&text), wanted);
        }
    }
}
