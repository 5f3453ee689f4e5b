//! Checks that generated messages (`pb::`) stay in the runtime layers; cores and stores use only the project's own
//! types.

use super::Finding;
use super::source::{Tree, has_word, is_test_file};

/// Where the schema may be named: the protocol crate, and the files that speak to the wire.
const RUNTIMES: [&str; 18] = [
    "mooseng-protocol/",
    "mooseng-master/src/server",
    // Requests are decoded and answered here; nothing below the service layer is exempt.
    "mooseng-master/src/service",
    "mooseng-master/src/core",
    "mooseng-master/src/wire",
    // Calls other nodes, and encodes archives. Its decisions are in `backup_plan`.
    "mooseng-master/src/backup/",
    "mooseng-chunkserver/",
    "mooseng-client/src/runtime",
    "mooseng-client/src/library/operations/client/keepalive",
    // A load that speaks to the masters as any client may.
    "mooseng-client/examples/wire.rs",
    "mooseng-client/examples/lookups.rs",
    "mooseng-client/examples/probe.rs",
    "mooseng-s3/src/keys.rs",
    "mooseng-cli/src/",
    "mooseng-admin/src/",
    "mooseng-tree/src/",
    "mooseng-csi/src/store",
    "mooseng-csi/src/node/usage.rs",
];

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.rust().filter(|(path, _)| path.starts_with("mooseng-") && !is_test_file(path)) {
        if RUNTIMES.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        for (index, line) in text.lines().enumerate() {
            let code = line.split_once("//").map_or(line, |(code, _)| code);
            if ["pb", "schema"]
                .iter()
                .any(|module| has_word(code, module) && code.contains(&format!("{module}::")))
            {
                findings.push(Finding::at(
                    path,
                    index + 1,
                    "a generated message outside the runtime layer: convert to the project's own types",
                ));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_in_core_is_rejected() {
        let files = [
            ("mooseng-meta/src/apply.rs", "use mooseng_protocol::pb::Attr;"),
            ("mooseng-client/src/pure/cache.rs", "let x = pb::Attr::default();"),
            ("mooseng-master/src/group/apply.rs", "use pb::RaftMessage;"),
        ];
        assert_eq!(check(&Tree::of(&files)).len(), 3);
    }

    #[test]
    fn runtime_layers_and_comments_pass() {
        let files = [
            ("mooseng-master/src/service/metadata.rs", "use pb::Attr;"),
            ("mooseng-client/src/runtime/master/call.rs", "pb::Attr"),
            ("mooseng-meta/src/apply.rs", "httpb::x // pb::y"),
        ];
        assert!(check(&Tree::of(&files)).is_empty());
    }
}
