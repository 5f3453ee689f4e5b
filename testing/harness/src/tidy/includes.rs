//! Checks that a workspace crate includes no file outside its directory, which `cargo package` would leave out.

use super::Finding;
use super::source::{Tree, directory};

/// Exempt, because it contains the patterns.
const SELF: &str = "testing/harness/src/tidy/includes.rs";

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.rust().filter(|(path, _)| !path.starts_with("testing/fuzz/") && *path != SELF) {
        for (index, line) in text.lines().enumerate() {
            if leaves_crate(path, line) {
                let text = "a path outside the crate: add a symbolic link to the crate, which `cargo package` follows";
                findings.push(Finding::at(path, index + 1, text));
            }
        }
    }
    findings
}

fn leaves_crate(path: &str, line: &str) -> bool {
    let depth = directory(path.trim_start_matches("testing/")).matches('/').count();
    let escapes = |included: &str| included.split('/').take_while(|part| *part == "..").count() > depth;
    let includes = ["include_str!(\"", "include_bytes!(\"", "include!(\""];
    includes.iter().filter_map(|start| line.split_once(start)).any(|(_, included)| escapes(included))
        || (line.contains("CARGO_MANIFEST_DIR") && line.contains("../"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_above_the_crate_are_found() {
        for (path, line, count) in [
            ("mooseng-a/src/x.rs", "include_str!(\"../example.toml\")", 0),
            ("mooseng-a/src/x/y.rs", "include_bytes!(\"../../example.toml\")", 0),
            ("mooseng-a/src/x.rs", "include_str!(\"../../examples/a.toml\")", 1),
            ("mooseng-a/src/x.rs", "concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/../docs\")", 1),
            ("testing/sim/src/x.rs", "include_str!(\"../../fixtures/a\")", 1),
            ("testing/fuzz/examples/x.rs", "include_str!(\"../../examples/a.toml\")", 0),
        ] {
            assert_eq!(check(&Tree::of(&[(path, line)])).len(), count, "{path}: {line}");
        }
    }
}
