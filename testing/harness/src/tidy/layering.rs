//! Checks the allowed dependencies between crates (ARCHITECTURE.md) in the manifests. Dev-dependencies may differ, but no
//! crate may import the simulator.

use super::Finding;
use super::source::{Tree, directory};

const BELOW_CLI: &[&str] = &[
    "types",
    "commit",
    "erasure",
    "meta",
    "env",
    "protocol",
    "master",
    "chunkserver",
    "client",
    "s3",
    "admin",
    "tree",
    "csi",
];
const BELOW_SIM: &[&str] =
    &["types", "history", "erasure", "meta", "env", "protocol", "master", "chunkserver", "client", "cli"];

/// Each crate with what it may import; a crate of ours that is not here is a finding.
const LAYERS: &[(&str, &[&str])] = &[
    ("mooseng-types", &[]),
    ("mooseng-commit", &[]),
    ("testing/history", &["types"]),
    ("mooseng-erasure", &[]),
    ("mooseng-meta", &["types"]),
    ("mooseng-env", &["types"]),
    ("mooseng-protocol", &["types"]),
    ("mooseng-master", &["types", "commit", "erasure", "meta", "env", "protocol"]),
    ("mooseng-chunkserver", &["types", "commit", "erasure", "env", "protocol"]),
    ("mooseng-client", &["types", "commit", "erasure", "env", "protocol"]),
    ("mooseng-s3", &["types", "env", "protocol", "client"]),
    ("mooseng-admin", &["types", "env", "protocol"]),
    ("mooseng-tree", &["types", "env", "protocol", "client", "admin"]),
    ("mooseng-csi", &["types", "env", "protocol", "client", "admin", "tree"]),
    ("mooseng-cli", BELOW_CLI),
    ("testing/sim", BELOW_SIM),
    ("testing/scale", &["types", "env", "protocol"]),
    ("testing/script", &["env", "client"]),
    ("testing/harness", &["types", "history"]),
    ("testing/features", &[]),
    ("testing/hard-disk", &[]),
    ("xtask", &[]),
];

/// Test harnesses outside the layers: they may import anything, and no crate imports them.
const OUTSIDE: [&str; 1] = ["fuzz"];

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.ending("Cargo.toml") {
        let krate = directory(path);
        if krate.is_empty() || OUTSIDE.contains(&krate.rsplit('/').next().unwrap_or(krate)) {
            continue;
        }
        let Some((_, allowed)) = LAYERS.iter().find(|(known, _)| *known == krate) else {
            findings.push(Finding::whole(path, "unlisted crate in ARCHITECTURE.md: add it there and here"));
            continue;
        };
        for (line, name, for_tests) in imports(text) {
            let known = allowed.contains(&name);
            if name == "sim" || !known && !for_tests {
                findings.push(Finding::at(path, line, format!("{krate} must not import mooseng-{name}")));
            }
        }
    }
    findings
}

/// `(line, name without prefix, whether a dev-dependency)` of every dependency on a crate of ours.
fn imports(manifest: &str) -> Vec<(usize, &str, bool)> {
    let mut found = Vec::new();
    let mut section = "";
    for (index, line) in manifest.lines().enumerate() {
        let line = line.trim();
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
        }
        let (for_tests, table) = (section.contains("dev-dependencies"), section.ends_with("dependencies"));
        // `[dependencies.mooseng-x]` names the crate in the section itself.
        let in_section = line.starts_with('[') && section.contains("dependencies.");
        let key = if in_section { section.rsplit('.').next() } else { table.then_some(line) };
        if let Some(name) = key.and_then(|key| key.strip_prefix("mooseng-")) {
            let end = name.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(name.len());
            found.push((index + 1, name.get(..end).unwrap_or(name), for_tests));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_rejected(krate: &str, manifest: &str) -> bool {
        !check(&Tree::of(&[(&format!("{krate}/Cargo.toml"), manifest)])).is_empty()
    }

    #[test]
    fn upward_import_is_rejected_in_every_form() {
        assert!(is_rejected("mooseng-client", "[dependencies]\nmooseng-master.workspace = true\n"));
        assert!(is_rejected("mooseng-meta", "[dependencies]\nmooseng-env = { path = \"../mooseng-env\" }\n"));
        assert!(is_rejected("mooseng-types", "[dependencies.mooseng-env]\nworkspace = true\n"));
        assert!(is_rejected("mooseng-env", "[build-dependencies]\nmooseng-protocol.workspace = true\n"));
        assert!(is_rejected(
            "mooseng-meta",
            "[target.'cfg(unix)'.dependencies]\nmooseng-env.workspace = true\n"
        ));
    }

    #[test]
    fn simulator_import_is_rejected_even_for_tests() {
        assert!(is_rejected("mooseng-cli", "[dev-dependencies]\nmooseng-sim.workspace = true\n"));
    }

    #[test]
    fn allowed_dependencies_pass() {
        assert!(!is_rejected(
            "mooseng-master",
            "[dependencies]\nmooseng-meta.workspace = true\nmooseng-env.workspace = true\n"
        ));
        assert!(!is_rejected("mooseng-client", "[dev-dependencies]\nmooseng-master.workspace = true\n"));
    }

    #[test]
    fn unknown_crate_is_rejected() {
        assert!(is_rejected("mooseng-extra", "[dependencies]\n"));
        assert!(!is_rejected("mooseng-protocol/fuzz", "[dependencies]\nmooseng-protocol.workspace = true\n"));
    }
}
