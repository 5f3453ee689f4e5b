//! *Every node can read all formats that the cluster may write* (see docs/design/masters.md). The format version rises
//! once all nodes support it; after that, no node without it serves or is served.

use mooseng_types::{FormatVersion, FormatVersions};

/// The highest format version that any master has applied.
#[derive(Debug)]
pub(crate) struct FormatIsSupported(FormatVersion);

impl Default for FormatIsSupported {
    fn default() -> Self {
        Self(FormatVersion::FIRST)
    }
}

impl FormatIsSupported {
    /// Records a master's format version. Returns `true` if it is a new maximum.
    pub(crate) fn observe(&mut self, level: FormatVersion) -> bool {
        let rises = level > self.0;
        self.0 = self.0.max(level);
        rises
    }

    /// The cluster's format version.
    pub(crate) fn level(&self) -> FormatVersion {
        self.0
    }

    /// Checks a `master` that supports `levels` and may serve reads.
    pub(crate) fn serves(&self, master: u64, levels: FormatVersions) -> Option<String> {
        let level = self.0;
        (!levels.has(level)).then(|| {
            format!("format_is_supported: master {master} serves reads and supports {levels}, while the cluster has format version {level}")
        })
    }
}

/// Checks that a node supports a newly raised format version.
pub(crate) fn supports_version(node: &str, levels: FormatVersions, level: FormatVersion) -> Option<String> {
    (!levels.has(level)).then(|| {
        format!(
            "format_is_supported: the cluster rises to format version {level}, and {node} supports {levels}"
        )
    })
}

/// Checks that a node served by a master supports the master's format version.
pub(crate) fn is_served(node: &str, levels: FormatVersions, level: FormatVersion) -> Option<String> {
    (!levels.has(level)).then(|| {
        format!("format_is_supported: {node} supports {levels} and is served by a master of format version {level}")
    })
}
