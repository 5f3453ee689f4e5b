//! Checks that imports run one way between the master's modules (`docs/design/masters.md`) and between the files of the
//! chunk store. Tests and the deprecated names in `compat` are exempt.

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
        advice: "add it to testing/harness/src/tidy/borders.rs",
        borders: MASTER,
    },
    Layers {
        directory: "mooseng-chunkserver/src/store/",
        beside: &["super::", "crate::store::"],
        advice: "add it to testing/harness/src/tidy/borders.rs",
        borders: CHUNK_STORE,
    },
];

const MASTER: &[(&str, &[&str])] = &[
    ("raft", &[]),
    ("cache_config", &[]),
    ("cache_enhanced", &["cache_config"]),
    ("store", &[]),
    ("snapshot", &["raft", "store"]),
    ("backup_plan", &[]),
    ("backup", &["backup_plan", "snapshot"]),
    ("multiregion", &["raft"]),
    ("group", &["multiregion", "raft"]),
    ("wire", &["group", "multiregion", "raft", "snapshot"]),
    ("conn", &[]),
    ("chunk_table", &[]),
    ("deferred_drops", &[]),
    ("failure_table", &[]),
    ("invariants", &[]),
    (
        "registry",
        &["chunk_table", "conn", "deferred_drops", "failure_table", "group", "invariants", "multiregion"],
    ),
    ("lease", &["conn", "group", "invariants"]),
    ("repair", &["chunk_table", "failure_table", "invariants", "multiregion", "registry"]),
    ("lock", &[]),
    ("recent", &[]),
    ("write_lease", &["conn", "group", "invariants", "repair"]),
    ("worker", &["failure_table", "group", "multiregion", "registry", "repair"]),
    (
        "service",
        &[
            "conn",
            "group",
            "invariants",
            "lease",
            "lock",
            "multiregion",
            "raft",
            "recent",
            "registry",
            "repair",
            "wire",
            "worker",
            "write_lease",
        ],
    ),
    ("core", &["conn", "group", "lease", "raft", "service"]),
    ("config", &["cache_config", "core", "group"]),
    ("data_dir", &["cache_enhanced", "config", "group", "raft", "store"]),
    (
        "server",
        &[
            "backup",
            "backup_plan",
            "registry",
            "cache_enhanced",
            "config",
            "core",
            "data_dir",
            "group",
            "multiregion",
            "raft",
            "service",
            "snapshot",
            "store",
            "wire",
        ],
    ),
    ("daemon", &["config", "server", "store"]),
    ("recover", &["backup", "store", "config", "daemon", "data_dir", "group", "raft"]),
];

/// `balance`, `hotplug`, `relocate` and `salvage` span several disks, so they are operations of the store itself.
const CHUNK_STORE: &[(&str, &[&str])] = &[
    ("error", &[]),
    ("name", &[]),
    ("sidecar", &[]),
    ("open_copies", &[]),
    ("sorted", &[]),
    ("voided", &[]),
    ("pack", &["sidecar", "sorted"]),
    ("quarantine", &["name", "pack", "sidecar"]),
    ("disk", &["error", "name", "pack", "quarantine", "sidecar"]),
    ("recovery", &["disk", "name", "sidecar", "sorted"]),
    (
        "chunk",
        &[
            "CopyInfo",
            "disk",
            "error",
            "name",
            "open_copies",
            "pack",
            "quarantine",
            "recovery",
            "sidecar",
            "sorted",
        ],
    ),
    ("index", &["CopyInfo", "chunk", "disk", "open_copies", "sorted"]),
    ("packed", &["Store", "chunk", "disk", "error", "pack"]),
    ("deliveries", &["chunk", "disk", "error"]),
    ("balance", &["Store", "chunk"]),
    ("relocate", &["Store", "chunk", "error"]),
    ("arrivals", &["Store", "chunk", "error", "relocate"]),
    ("restore", &["Store", "chunk", "disk", "error", "pack", "quarantine", "sidecar"]),
    ("salvage", &["Store", "chunk", "disk", "error", "name", "sidecar"]),
    ("hotplug", &["Store", "chunk", "disk", "error", "index", "index_damaged", "index_disk", "sorted"]),
];

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    LAYERS.iter().flat_map(|layers| layers.check(tree)).collect()
}

impl Layers {
    /// Returns the prefixes that name a sibling in the file at `below`: `super::` repeats once per folder.
    fn prefixes(&self, below: &str) -> impl Iterator<Item = String> {
        let depth = below.split('/').count();
        self.beside.iter().map(move |prefix| prefix.repeat(if *prefix == "super::" { depth } else { 1 }))
    }

    fn check(&self, tree: &Tree) -> Vec<Finding> {
        let mut findings = Vec::new();
        let sources =
            tree.all().filter_map(|(path, text)| Some((path, path.strip_prefix(self.directory)?, text)));
        for (path, below, text) in sources.filter(|(path, ..)| path.ends_with(".rs")) {
            let module = below.split(['/', '.']).next().unwrap_or_default();
            if is_test_file(path) || ["lib", "main", "compat"].contains(&module) {
                continue;
            }
            let Some((_, allowed)) = self.borders.iter().find(|(known, _)| *known == module) else {
                findings.push(Finding::whole(path, format!("unlisted module: {}", self.advice)));
                continue;
            };
            for (index, line) in text.lines().take_while(|line| *line != "mod tests {").enumerate() {
                let code = line.split_once("//").map_or(line, |(code, _)| code);
                let names = self.prefixes(below).flat_map(|prefix| imports(code, &prefix));
                for name in names.filter(|name| ![module, "compat"].contains(name) && !allowed.contains(name))
                {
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
            "use crate::service::Service;",
            "use crate::{raft, server};",
            "pub(crate) use crate::core::Now;",
            "fn f(d: &crate::service::Service) {}",
        ] {
            assert_eq!(found("mooseng-master/src/group/x.rs", line), 1, "{line}");
        }
        assert_eq!(
            found("mooseng-master/src/service.rs", "use crate::group::Group;\nuse crate::raft::Change;"),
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
        let nested = "mooseng-chunkserver/src/store/disk/unsynced.rs";
        assert_eq!(
            (found(nested, "use super::ChunkDisk;"), found(nested, "use super::super::chunk;")),
            (0, 1)
        );
    }

    #[test]
    fn tests_and_comments_are_exempt() {
        let text = "// crate::service\n#[cfg(test)]\nmod tests {\n    use crate::core::testing::Leader;\n}\n";
        assert_eq!(found("mooseng-master/src/group/x.rs", text), 0);
        assert_eq!(found("mooseng-master/src/worker/tests.rs", "use crate::core::testing::Leader;"), 0);
        assert_eq!(found("mooseng-client/src/x.rs", "use crate::service;"), 0);
    }

    #[test]
    fn unlisted_module_is_rejected() {
        assert_eq!(found("mooseng-master/src/elsewhere.rs", ""), 1);
        assert_eq!(found("mooseng-chunkserver/src/store/elsewhere.rs", ""), 1);
    }
}
