//! A minimal Rust lexer for rules that follow paths. It drops comments and literals.

/// An identifier, `::`, or one punctuation character.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) text: &'a str,
    /// Counted from 1.
    pub(super) line: usize,
}

impl Token<'_> {
    pub(super) fn is_identifier(&self) -> bool {
        self.text.starts_with(is_word)
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Whether the first tokens have these texts.
pub(super) fn starts_with(tokens: &[Token<'_>], texts: &[&str]) -> bool {
    tokens.iter().take(texts.len()).map(|token| token.text).eq(texts.iter().copied())
}

/// Returns what follows the first token or, if that token opens a bracket, what follows the closing one.
pub(super) fn after_group<'t, 'a>(tokens: &'t [Token<'a>]) -> &'t [Token<'a>] {
    let mut depth = 0_usize;
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            return &tokens[index + 1..];
        }
    }
    &[]
}

/// Returns the tokens of a source file, without the items marked `#[cfg(test)]`.
pub(super) fn production_tokens(source: &str) -> Vec<Token<'_>> {
    const CFG_TEST: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
    let all = tokens(source);
    let (mut kept, mut rest) = (Vec::new(), all.as_slice());
    while let [first, ..] = rest {
        let is_test = starts_with(rest, &CFG_TEST);
        kept.extend((!is_test).then_some(*first));
        rest = &rest[if is_test { item_length(rest) } else { 1 }..];
    }
    kept
}

/// Returns the number of tokens in the item, field or statement that `tokens` starts with.
fn item_length(tokens: &[Token<'_>]) -> usize {
    const KEYWORDS: [&str; 9] = ["fn", "impl", "struct", "enum", "trait", "type", "const", "static", "let"];
    // A comma ends a field or a variant, but not an item, which may have generic parameters.
    let (mut depth, mut is_item) = (0_usize, false);
    for (index, token) in tokens.iter().enumerate() {
        match (token.text, depth) {
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", 0) => return index,
            ("}", 1) | (";", 0) => return index + 1,
            (")" | "]" | "}", _) => depth -= 1,
            (",", 0) if !is_item => return index + 1,
            (word, _) => is_item |= KEYWORDS.contains(&word),
        }
    }
    tokens.len()
}

fn tokens(source: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut rest, mut line) = (Vec::new(), source, 1);
    while let Some(first) = rest.chars().next() {
        let ignored = ignored_length(rest);
        let length = ignored.unwrap_or_else(|| match first {
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ if rest.starts_with("::") => 2,
            _ => first.len_utf8(),
        });
        let (text, after) = rest.split_at(length);
        if ignored.is_none() && !first.is_whitespace() {
            tokens.push(Token { text, line });
        }
        line += text.matches('\n').count();
        rest = after;
    }
    tokens
}

/// Returns the length of the comment or literal that `text` starts with, if any.
fn ignored_length(text: &str) -> Option<usize> {
    let through =
        |start: usize, end: &str| text[start..].find(end).map_or(text.len(), |at| start + at + end.len());
    if text.starts_with("//") {
        return Some(through(2, "\n"));
    }
    if text.starts_with("/*") {
        return Some(through(2, "*/"));
    }
    if let Some(raw) = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix)) {
        let quoted = raw.trim_start_matches('#');
        let end = || format!("\"{}", "#".repeat(raw.len() - quoted.len()));
        return quoted.starts_with('"').then(|| through(text.len() - quoted.len() + 1, &end()));
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next()?;
    // Any other apostrophe starts a lifetime.
    let is_char = || text.starts_with("'\\") || text.chars().nth(2) == Some('\'');
    if quote != '"' && !(quote == '\'' && is_char()) {
        return None;
    }
    while let Some((at, c)) = chars.next() {
        if c == quote {
            return Some(at + 1);
        }
        if c == '\\' {
            chars.next();
        }
    }
    Some(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lexed(source: &str) -> String {
        production_tokens(source).iter().map(|token| token.text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn comments_and_literals_are_dropped() {
        let source = r###"a::b // c
            /* d */ "e\"}" r#"f"g"# '"' '\'' '{' &'h root"###;
        assert_eq!(lexed(source), "a :: b & ' h root");
        assert_eq!(production_tokens(source).last().unwrap().line, 2);
    }

    #[test]
    fn test_items_and_fields_are_dropped() {
        assert_eq!(lexed("#[cfg(test)] mod x; a #[cfg(test)] fn f<A, B>() { {} } b"), "a b");
        assert_eq!(lexed("S { #[cfg(test)] x: X, y, #[cfg(test)] z: Z }"), "S { y , }");
    }
}
