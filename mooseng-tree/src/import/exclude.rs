//! `--exclude`: the patterns of the objects that a pass leaves alone, on both sides.

use std::path::{Component, Path};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::escape;

#[derive(Debug, PartialEq)]
enum Token {
    Literal(char),
    /// `[a-z]`, or with `is_negated` `[!a-z]`. `?` is the negation of nothing.
    Set {
        ranges: Vec<(char, char)>,
        is_negated: bool,
    },
    /// `*`: any part of one name.
    Name,
    /// `**`: any text.
    Path,
    /// `**/`: any number of directories.
    Directories,
}

#[derive(Debug)]
struct Pattern {
    text: String,
    tokens: Vec<Token>,
    needs_directory: bool,
    has_matched: AtomicBool,
}

/// Parses what follows a `[`. Returns the set, and the text after its `]`.
fn set(text: &[char]) -> Result<(Token, &[char])> {
    let is_negated = matches!(text.first(), Some('!' | '^'));
    let mut rest = &text[usize::from(is_negated)..];
    let mut ranges = Vec::new();
    loop {
        let range;
        (range, rest) = match rest {
            [']', rest @ ..] if !ranges.is_empty() => return Ok((Token::Set { ranges, is_negated }, rest)),
            ['[', ':', ..] => anyhow::bail!("write a range such as [0-9] instead of a named class"),
            [first, '-', last, rest @ ..] if *last != ']' => ((*first, *last), rest),
            ['\\', only, rest @ ..] | [only, rest @ ..] => ((*only, *only), rest),
            [] => anyhow::bail!("close the `[` with `]`, or write `\\[`"),
        };
        ranges.push(range);
    }
}

impl Pattern {
    fn parse(text: &str) -> Result<Self> {
        ensure!(!text.starts_with('!'), "a pattern cannot be negated; write `\\!` for that character");
        let whole = text.strip_suffix("/***").unwrap_or(text).trim_end_matches('/');
        let anchored = whole.strip_prefix("./").or_else(|| whole.strip_prefix('/'));
        let names: Vec<&str> =
            anchored.unwrap_or(whole).split('/').filter(|name| !["", "."].contains(name)).collect();
        ensure!(!names.is_empty() && !names.contains(&".."), "name something inside the source");
        let characters: Vec<char> = names.join("/").chars().collect();
        let mut tokens = Vec::from_iter(anchored.is_none().then_some(Token::Directories));
        let mut rest = &characters[..];
        loop {
            let begins_name = matches!(tokens.last(), None | Some(Token::Literal('/') | Token::Directories));
            let token;
            (token, rest) = match rest {
                [] => break,
                ['*', '*', '/', rest @ ..] if begins_name => (Token::Directories, rest),
                ['*', '*', rest @ ..] => (Token::Path, rest),
                ['*', rest @ ..] => (Token::Name, rest),
                ['?', rest @ ..] => (Token::Set { ranges: Vec::new(), is_negated: true }, rest),
                ['[', rest @ ..] => set(rest)?,
                ['\\', literal, rest @ ..] | [literal, rest @ ..] => (Token::Literal(*literal), rest),
            };
            tokens.push(token);
        }
        Ok(Self { text: text.into(), tokens, needs_directory: whole != text, has_matched: false.into() })
    }

    /// Takes a time of the two lengths' product, because it tracks all prefixes of the path that the tokens so far match.
    fn matches(&self, path: &[char]) -> bool {
        let mut ends = vec![false; path.len() + 1];
        ends[0] = true;
        for token in &self.tokens {
            // Whether the earlier tokens end just before this character, and anywhere before it.
            let mut previous = ends[0];
            let mut any = ends[0];
            ends[0] &= matches!(token, Token::Name | Token::Path | Token::Directories);
            for (at, &character) in path.iter().enumerate() {
                let here = ends[at + 1];
                ends[at + 1] = match token {
                    Token::Literal(literal) => previous && character == *literal,
                    Token::Set { ranges, is_negated } => {
                        let is_listed =
                            ranges.iter().any(|(first, last)| (*first..=*last).contains(&character));
                        previous && character != '/' && is_listed != *is_negated
                    }
                    Token::Name => here || (ends[at] && character != '/'),
                    Token::Path => here || any,
                    Token::Directories => here || (any && character == '/'),
                };
                previous = here;
                any = any || here;
            }
            if !ends.contains(&true) {
                return false;
            }
        }
        ends[path.len()]
    }
}

#[derive(Debug)]
pub(super) struct Excluded(Vec<Pattern>);

impl Excluded {
    pub(super) fn parse(patterns: &[String]) -> Result<Self> {
        let parse = |text: &String| {
            Pattern::parse(text).with_context(|| format!("--exclude '{}'", escape::printable(text)))
        };
        patterns.iter().map(parse).collect::<Result<_>>().map(Self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a pattern matches a path below the source and the destination. Its directories are not examined.
    pub(super) fn has(&self, path: &Path, is_directory: bool) -> bool {
        if self.is_empty() {
            return false;
        }
        let names = path.components().filter(|part| *part != Component::CurDir);
        let names: Vec<_> = names.map(|name| name.as_os_str().to_string_lossy()).collect();
        let path: Vec<char> = names.join("/").chars().collect();
        let matching = self.0.iter().filter(|pattern| {
            !path.is_empty() && (is_directory || !pattern.needs_directory) && pattern.matches(&path)
        });
        matching.fold(false, |_, pattern| {
            pattern.has_matched.store(true, Ordering::Relaxed);
            true
        })
    }

    /// Whether a directory is excluded, or is inside one that is.
    pub(super) fn covers(&self, directory: &Path) -> bool {
        directory.ancestors().any(|path| self.has(path, true))
    }

    /// Returns the patterns that have matched nothing so far.
    pub(super) fn unused(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(|pattern| !pattern.has_matched.load(Ordering::Relaxed))
            .map(|pattern| pattern.text.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pattern: &str) -> Result<Excluded> {
        Excluded::parse(&[pattern.into()])
    }

    #[test]
    fn patterns_match_as_in_rsync() {
        // A final slash marks a directory.
        for (pattern, matching, others) in [
            ("*.o", "a.o .o d/e/a.o d.o/", "a.oo a.o/b A.O"),
            ("tmp", "tmp a/tmp/", "atmp tmp2 tmp/a"),
            ("/tmp", "tmp", "a/tmp"),
            ("./tmp//x", "tmp/x", "a/tmp/x"),
            ("cache/", "cache/ a/cache/", "cache"),
            ("/old/***", "old/", "older/"),
            ("a/*.c", "a/x.c b/a/x.c", "a/b/x.c ba/x.c"),
            ("/a/**/z", "a/z a/b/c/z", "a/bz az"),
            ("/a/**", "a/b a/b/c", "a/"),
            ("/a**z", "az a/b/z", "a/b"),
            ("?[0-9x][!a]", "é1b axb", "a1a a/1b 1b"),
            (r"\*[]-]", "*] *-", "a]"),
            ("*", "a .b", "./"),
        ] {
            let excluded = parse(pattern).unwrap();
            let has = |path: &str| excluded.has(&Path::new(".").join(path), path.ends_with('/'));
            assert!(!others.split(' ').any(has) && excluded.unused().eq([pattern]), "{pattern}");
            assert!(matching.split(' ').all(has) && excluded.unused().count() == 0, "{pattern}");
        }
    }

    #[test]
    fn many_stars_need_no_backtracking() {
        assert!(!parse(&format!("{}b", "*a".repeat(100))).unwrap().has("a".repeat(255).as_ref(), false));
    }

    #[test]
    fn pattern_that_cannot_work_is_refused() {
        for pattern in ["", "/", ".", "../a", "[a", "!keep", "[[:digit:]]"] {
            assert!(parse(pattern).is_err(), "{pattern}");
        }
    }
}
