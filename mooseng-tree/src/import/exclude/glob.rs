//! Matches a pattern of rsync with `globset`.
//!
//! The two dialects differ, so the pattern is translated. In rsync, braces are ordinary characters, `**` also works inside
//! a name, and a class takes backslashes and never matches `/`. `?` and a class match one character, where those of `globset`
//! match one byte. They therefore become a list of alternatives, which an [`Alphabet`] keeps short.

use std::ops::RangeInclusive;

use anyhow::{Result, bail};
use globset::{GlobBuilder, GlobSet};

/// Any text, in the dialect of `globset`.
const ANY_TEXT: &str = "{*,*/**/*}";
/// Any number of directories, each with its slash.
const ANY_DIRECTORIES: &str = "{,*/,*/**/}";

/// Where in a path a match may begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Anchor {
    Top,
    AnyDirectory,
}

/// A compiled pattern.
#[derive(Debug)]
pub(super) struct Glob {
    matcher: GlobSet,
    alphabet: Alphabet,
}

impl Glob {
    pub(super) fn new(pattern: &str, anchor: Anchor) -> Result<Self> {
        let characters: Vec<char> = pattern.chars().collect();
        let alphabet = Alphabet::of(&characters);
        let translated = translate(&characters, anchor, &alphabet)?;
        let glob = GlobBuilder::new(&translated).literal_separator(true).empty_alternates(true).build()?;
        Ok(Self { matcher: GlobSet::new([glob])?, alphabet })
    }

    /// Whether the pattern matches `path` up to its end.
    pub(super) fn matches(&self, path: &str) -> bool {
        let symbols: String = path.chars().map(|character| self.alphabet.symbol(character)).collect();
        self.matcher.is_match(symbols)
    }
}

/// Returns a pattern in the dialect of `globset`.
fn translate(pattern: &[char], anchor: Anchor, alphabet: &Alphabet) -> Result<String> {
    let mut glob = String::new();
    if anchor == Anchor::AnyDirectory {
        glob.push_str(ANY_DIRECTORIES);
    }
    let mut rest = pattern;
    loop {
        let begins_name = glob.is_empty() || glob.ends_with('/') || glob.ends_with(ANY_DIRECTORIES);
        let (piece, after) = match rest {
            [] => return Ok(glob),
            ['*', '*', '/', after @ ..] if begins_name => (ANY_DIRECTORIES.to_owned(), after),
            ['*', '*', after @ ..] => (ANY_TEXT.to_owned(), after),
            ['*', after @ ..] => ("*".to_owned(), after),
            ['?', after @ ..] => (alphabet.one_of(|_| true), after),
            ['[', after @ ..] => {
                let (class, after) = Class::parse(after)?;
                (alphabet.one_of(|symbol| class.contains(symbol)), after)
            }
            ['\\', literal, after @ ..] | [literal, after @ ..] => (format!("\\{literal}"), after),
        };
        glob.push_str(&piece);
        rest = after;
    }
}

/// `[a-z]`, or with `is_negated` `[!a-z]`.
struct Class {
    ranges: Vec<RangeInclusive<char>>,
    is_negated: bool,
}

impl Class {
    /// Parses what follows a `[`. Returns the class, and the text after its `]`.
    fn parse(text: &[char]) -> Result<(Self, &[char])> {
        let is_negated = matches!(text.first(), Some('!' | '^'));
        let mut rest = &text[usize::from(is_negated)..];
        let mut ranges = Vec::new();
        loop {
            let (range, after) = match rest {
                // A `]` at the start of a class is an ordinary member.
                [']', after @ ..] if !ranges.is_empty() => return Ok((Self { ranges, is_negated }, after)),
                ['[', ':', ..] => bail!("write a range such as [0-9] instead of a named class"),
                [first, '-', last, after @ ..] if *last != ']' => (*first..=*last, after),
                ['\\', only, after @ ..] | [only, after @ ..] => (*only..=*only, after),
                [] => bail!("close the `[` with `]`, or write `\\[`"),
            };
            ranges.push(range);
            rest = after;
        }
    }

    fn contains(&self, character: char) -> bool {
        self.ranges.iter().any(|range| range.contains(&character)) != self.is_negated
    }
}

/// Divides all characters into ranges within which a pattern makes no difference. The first character of a range is its
/// *symbol*, and stands for all of them. `/` and each character of the pattern are ranges of their own.
#[derive(Debug)]
struct Alphabet {
    /// In ascending order.
    symbols: Vec<char>,
}

impl Alphabet {
    fn of(pattern: &[char]) -> Self {
        // The first range begins at the lowest character of a path. Each character of the pattern begins a range, and
        // its successor begins the next.
        let mut symbols = vec!['\u{1}'];
        for &character in pattern.iter().chain(&['/']) {
            symbols.extend((character..=char::MAX).take(2));
        }
        symbols.sort_unstable();
        symbols.dedup();
        Self { symbols }
    }

    fn symbol(&self, character: char) -> char {
        let after = self.symbols.partition_point(|symbol| *symbol <= character);
        self.symbols[after.saturating_sub(1)]
    }

    /// Returns a glob for one character of a name whose symbol `is_allowed`.
    fn one_of(&self, is_allowed: impl Fn(char) -> bool) -> String {
        // The list begins with a NUL, which no path has. Without it, an empty list would match the empty text.
        let mut glob = String::from("{\0");
        for &symbol in &self.symbols {
            if symbol != '/' && is_allowed(symbol) {
                glob.extend([',', '\\', symbol]);
            }
        }
        glob + "}"
    }
}
