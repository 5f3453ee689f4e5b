//! Shortens error messages that quote their input, which may be binary or one huge line.

/// The longest word that stays whole. It exceeds the longest file name.
const WORD_BYTES_MAX: usize = 300;
/// The longest message that stays whole. It has room for the list of a configuration's keys.
const MESSAGE_BYTES_MAX: usize = 1000;

/// Returns a message as one short line without control characters. Its start and its end stay, because they name the
/// place and the remedy.
#[must_use]
pub fn message(text: &str) -> String {
    let is_gap = |letter: char| letter == ' ' || letter.is_control();
    let words: Vec<_> = text.split(is_gap).map(|word| elide(word, WORD_BYTES_MAX, 40)).collect();
    elide(&words.join(" "), MESSAGE_BYTES_MAX, 160)
}

/// Shortens the overlong lines of a message that has several, and leaves the others as they are.
#[must_use]
pub fn lines(text: &str) -> String {
    let shorten = |line: &str| if line.len() > WORD_BYTES_MAX { message(line) } else { line.to_owned() };
    text.split('\n').map(shorten).collect::<Vec<_>>().join("\n")
}

/// Returns as much of a file's first line as a message should quote.
#[must_use]
pub fn first_line(text: &str) -> String {
    message(&elide(text.trim().lines().next().unwrap_or_default(), 100, 40))
}

/// Reduces a text of more than `max_bytes` to `kept_bytes` at each end.
fn elide(text: &str, max_bytes: usize, kept_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let start = text.floor_char_boundary(kept_bytes);
    let end = text.ceil_char_boundary(text.len() - kept_bytes);
    format!("{}[...]{}", &text[..start], &text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_quotes_lose_their_middle() {
        for unit in ["x", "日", "a b", "a\n", "\u{1b}[m"] {
            let short = message(&format!("line 3: `{}` is wrong: correct it", unit.repeat(10_000)));
            assert!(short.starts_with("line 3: `") && short.ends_with("` is wrong: correct it"), "{short}");
            assert!(short.len() < 400 && !short.contains(char::is_control), "{short}");
            assert!(first_line(&unit.repeat(10_000)).len() <= 100);
        }
        assert_eq!(lines("a:\n  b\tc\n"), "a:\n  b\tc\n");
    }
}
