//! The text of `--version`.

use std::sync::OnceLock;

use mooseng_types::format_version::SUPPORTED;

static TEXT: OnceLock<String> = OnceLock::new();

/// Records the program's commit, before it parses its arguments. A library that knew it would be rebuilt for each one.
pub fn set_commit(commit: &str) {
    TEXT.get_or_init(|| describe(commit));
}

/// Returns the release, the commit and the highest supported format version.
pub fn text() -> &'static str {
    TEXT.get_or_init(|| describe("unknown"))
}

fn describe(commit: &str) -> String {
    format!("{} (commit {commit}, format version {})", env!("CARGO_PKG_VERSION"), SUPPORTED.highest().raw())
}
