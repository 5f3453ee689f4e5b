//! `--exclude`: the patterns of the objects that a pass leaves alone, on both sides.

mod glob;

use std::path::{Component, Path};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use mooseng_admin::escape;

use self::glob::{Anchor, Glob};

#[derive(Debug)]
struct Pattern {
    text: String,
    glob: Glob,
    needs_directory: bool,
    has_matched: AtomicBool,
}

impl Pattern {
    fn parse(text: &str) -> Result<Self> {
        ensure!(!text.starts_with('!'), "a pattern cannot be negated; write `\\!` for that character");
        // A final `/` or `/***` restricts the pattern to directories.
        let whole = text.strip_suffix("/***").unwrap_or(text).trim_end_matches('/');
        let (anchor, relative) = match whole.strip_prefix("./").or_else(|| whole.strip_prefix('/')) {
            Some(relative) => (Anchor::Top, relative),
            None => (Anchor::AnyDirectory, whole),
        };
        let names: Vec<&str> = relative.split('/').filter(|name| !["", "."].contains(name)).collect();
        ensure!(!names.is_empty() && !names.contains(&".."), "name something inside the source");
        let glob = Glob::new(&names.join("/"), anchor)?;
        Ok(Self { text: text.into(), glob, needs_directory: whole != text, has_matched: false.into() })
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

    /// Whether a pattern matches a path, which is relative to the source and the destination. Unlike `covers`, it does
    /// not examine the directories above the path.
    pub(super) fn has(&self, path: &Path, is_directory: bool) -> bool {
        if self.is_empty() {
            return false;
        }
        let names = path.components().filter(|part| *part != Component::CurDir);
        let names: Vec<_> = names.map(|name| name.as_os_str().to_string_lossy()).collect();
        let path = names.join("/");
        if path.is_empty() {
            return false;
        }

        // Every pattern is tried, so that `unused` names none that would have matched.
        let mut is_excluded = false;
        for pattern in &self.0 {
            if (is_directory || !pattern.needs_directory) && pattern.glob.matches(&path) {
                pattern.has_matched.store(true, Ordering::Relaxed);
                is_excluded = true;
            }
        }
        is_excluded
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
            ("{a,b}", "{a,b}", "a b"),
            ("a?", "aé a日 a.", "a aéé"),
            ("a[!à-ü]b", "a日b axb", "aéb a/b"),
            ("a[/x]b", "axb", "a/b ab"),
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
