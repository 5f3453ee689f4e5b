//! Checks that imports run one way between the master's modules (`docs/design/masters.md`) and between the files of the
//! chunk store. Tests are exempt, since they drive the whole.

use super::Finding;
use super::source::{Tree, is_test_file};

/// An ordered set of sibling modules.
struct Layers {
    /// Where their files are.
    directory: &'static str,
    /// The path prefixes by which they refer to each other.
    beside: &'static [&'static str],
    /// The advice for an unlisted module.
    advice: &'static str,
    /// The modules from the lowest layer up, each with its allowed imports.
    borders: &'static [(&'static str, &'static [&'static str])],
}

const LAYERS: [Layers; 2] = [
    Layers {
        directory: "mooseng-master/src/",
        beside: &["crate::"],
        advice: "add it to xtask/src/tidy/borders.rs and to docs/design/masters.md",
        borders: MASTER,
    },
    Layers {
        directory: "mooseng-chunkserver/src/store/",
        beside: &["super::", "crate::store::"],
        advice: "add it to xtask/src/tidy/borders.rs",
        borders: CHUNK_STORE,
    },
];

const MASTER: &[(&str, &[&str])] = &[
    ("raft", &[]),
    ("cache_config", &[]),
    ("cache_enhanced", &["cache_config"]),
    ("store", &[]),
    ("snapshot", &["raft", "store"]),
    ("group", &["raft"]),
    ("conn", &[]),
    ("multiregion", &[]),
    ("registry", &["conn", "multiregion"]),
    ("sessions", &["conn"]),
    ("repair", &["multiregion", "registry"]),
    ("callers", &["conn", "group", "registry", "sessions"]),
    ("worker", &["callers", "group", "multiregion", "registry", "repair", "sessions"]),
    ("wire", &["group", "raft", "snapshot"]),
    (
        "desk",
        &[
            "callers",
            "conn",
            "group",
            "multiregion",
            "raft",
            "registry",
            "repair",
            "sessions",
            "wire",
            "worker",
        ],
    ),
    ("core", &["conn", "desk", "group", "raft"]),
    ("config", &["cache_config", "core", "group"]),
    ("open", &["cache_enhanced", "config", "group", "raft", "store"]),
    ("recover", &["config", "daemon", "group", "open", "raft"]),
    (
        "server",
        &["cache_enhanced", "config", "core", "desk", "group", "open", "raft", "snapshot", "store", "wire"],
    ),
    ("daemon", &["config", "server", "store"]),
];

/// `balance`, `relocate`, `salvage` and `take_away` are about several disks at once, so they are operations of the store itself.
const CHUNK_STORE: &[(&str, &[&str])] = &[
    ("error", &[]),
    ("name", &[]),
    ("sidecar", &[]),
    ("open_copies", &[]),
    ("past_cache", &[]),
    ("quarantine", &["name", "sidecar"]),
    ("births", &[]),
    ("changes", &[]),
    ("anchor", &[]),
    ("damaged", &["name", "quarantine", "sidecar"]),
    ("disk", &["anchor", "births", "changes", "damaged", "error", "name", "quarantine", "sidecar"]),
    ("newborn", &["disk", "sidecar"]),
    ("mount_note", &["disk"]),
    ("catalogue", &["changes", "disk"]),
    ("found", &["anchor", "catalogue", "disk", "name", "sidecar"]),
    ("chunk", &["disk", "error", "found", "open_copies", "past_cache"]),
    ("running_notes", &["chunk", "sidecar"]),
    ("open", &["anchor", "chunk", "error", "past_cache", "running_notes", "sidecar"]),
    ("read", &["chunk", "error", "past_cache"]),
    ("condemn", &["chunk", "error", "found", "quarantine", "sidecar"]),
    ("receive", &["chunk", "error", "sidecar"]),
    ("balance", &["Store", "chunk"]),
    ("arrivals", &["chunk", "disk", "error", "receive"]),
    ("relocate", &["Store", "chunk", "error", "receive"]),
    ("salvage", &["Store", "chunk", "damaged", "disk", "error", "read", "sidecar"]),
    ("settle", &["chunk", "error", "sidecar"]),
    ("take_away", &["Store", "add_found", "anchor", "chunk", "disk", "error"]),
    ("verify", &["chunk", "error", "open_copies"]),
    ("write", &["chunk", "error"]),
];

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    LAYERS.iter().flat_map(|layers| layers.check(tree)).collect()
}

impl Layers {
    fn check(&self, tree: &Tree) -> Vec<Finding> {
        let mut findings = Vec::new();
        let sources =
            tree.all().filter_map(|(path, text)| Some((path, path.strip_prefix(self.directory)?, text)));
        for (path, below, text) in sources.filter(|(path, ..)| path.ends_with(".rs")) {
            let module = below.split(['/', '.']).next().unwrap_or_default();
            if is_test_file(path) || ["lib", "main"].contains(&module) {
                continue;
            }
            let Some((_, allowed)) = self.borders.iter().find(|(known, _)| *known == module) else {
                findings.push(Finding::whole(path, format!("unlisted module: {}", self.advice)));
                continue;
            };
            for (index, line) in text.lines().take_while(|line| *line != "mod tests {").enumerate() {
                let code = line.split_once("//").map_or(line, |(code, _)| code);
                let names = self.beside.iter().flat_map(|beside| imports(code, beside));
                for name in names.filter(|name| *name != module && !allowed.contains(name)) {
                    findings.push(Finding::at(
                        path,
                        index + 1,
                        format!("`{module}` must not import `{name}`"),
                    ));
                }
            }
        }
        findings
    }
}

/// Returns the modules that a line names after `beside`.
fn imports<'a>(code: &'a str, beside: &str) -> Vec<&'a str> {
    let mut found = Vec::new();
    for after in code.split(beside).skip(1) {
        let names = match after.strip_prefix('{') {
            Some(list) => list.split('}').next().unwrap_or(list),
            None => after.split(|c: char| !(c.is_alphanumeric() || c == '_')).next().unwrap_or_default(),
        };
        found.extend(names.split(',').filter_map(|name| name.trim().split("::").next()));
    }
    found.retain(|name| !name.is_empty() && *name != "self");
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, text: &str) -> usize {
        check(&Tree::of(&[(path, text)])).len()
    }

    #[test]
    fn upward_import_is_rejected_in_every_form() {
        for line in [
            "use crate::desk::Desk;",
            "use crate::{raft, server};",
            "pub(crate) use crate::core::Now;",
            "fn f(d: &crate::desk::Desk) {}",
        ] {
            assert_eq!(found("mooseng-master/src/group/x.rs", line), 1, "{line}");
        }
        assert_eq!(
            found("mooseng-master/src/desk.rs", "use crate::group::Group;\nuse crate::raft::Change;"),
            0
        );
    }

    #[test]
    fn store_disk_must_not_import_chunk() {
        let disk = "mooseng-chunkserver/src/store/disk.rs";
        for line in ["use super::chunk::Chunk;", "use super::Chunk;", "fn f(c: &crate::store::Chunk) {}"] {
            assert_eq!(found(disk, line), 1, "{line}");
        }
        assert_eq!(found(disk, "use super::error::StoreError;\nuse crate::changes::Changes;"), 0);
        assert_eq!(found("mooseng-chunkserver/src/store/chunk.rs", "use super::disk::ChunkDisk;"), 0);
    }

    #[test]
    fn tests_and_comments_are_exempt() {
        let text = "// crate::desk\n#[cfg(test)]\nmod tests {\n    use crate::core::testing::Leader;\n}\n";
        assert_eq!(found("mooseng-master/src/group/x.rs", text), 0);
        assert_eq!(found("mooseng-master/src/worker/tests.rs", "use crate::core::testing::Leader;"), 0);
        assert_eq!(found("mooseng-client/src/x.rs", "use crate::desk;"), 0);
    }

    #[test]
    fn unlisted_module_is_rejected() {
        assert_eq!(found("mooseng-master/src/elsewhere.rs", ""), 1);
        assert_eq!(found("mooseng-chunkserver/src/store/elsewhere.rs", ""), 1);
    }
}
