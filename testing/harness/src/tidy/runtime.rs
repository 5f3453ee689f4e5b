//! Checks that the pure crates and modules use no async runtime, clock, disk or network.

use super::Finding;
use super::source::{Tree, has_word};

const PURE: [&str; 7] = [
    "mooseng-types/",
    "mooseng-meta/",
    "mooseng-chunkserver/src/scheduler",
    "mooseng-client/src/pure/",
    "mooseng-client/src/common/file_request.rs",
    "mooseng-client/src/fuse/caches/state",
    "mooseng-master/src/lease",
];
const FORBIDDEN: [&str; 5] = ["tokio", "std::fs", "std::net", "Instant::now", "SystemTime::now"];

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let checked = |path: &str| {
        PURE.iter().any(|prefix| path.starts_with(prefix))
            && (path.ends_with(".rs") || path.ends_with("Cargo.toml"))
    };
    for (path, text) in tree.all().filter(|(path, _)| checked(path)) {
        for (index, line) in text.lines().enumerate() {
            let code = line.split_once("//").map_or(line, |(code, _)| code);
            if let Some(word) = FORBIDDEN.iter().find(|word| has_word(code, word)) {
                findings.push(Finding::at(path, index + 1, format!("`{word}` in code without I/O")));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_in_pure_crate_is_rejected() {
        for line in ["use tokio::sync::Mutex;", "let now = std::time::Instant::now();", "std::fs::read(path)"]
        {
            assert_eq!(check(&Tree::of(&[("mooseng-meta/src/x.rs", line)])).len(), 1, "{line}");
        }
        assert_eq!(check(&Tree::of(&[("mooseng-types/Cargo.toml", "tokio.workspace = true")])).len(), 1);
    }

    #[test]
    fn other_crates_and_comments_pass() {
        assert!(
            check(&Tree::of(&[
                ("mooseng-master/src/x.rs", "use tokio::time;"),
                ("mooseng-meta/src/x.rs", "// no tokio here")
            ]))
            .is_empty()
        );
    }
}
