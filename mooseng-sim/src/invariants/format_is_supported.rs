//! *Every node can read all formats that the cluster may write* (see docs/design/masters.md). The format level rises
//! once all nodes support it; after that, no node without it serves or is served.

use mooseng_types::{Level, Levels};

/// The highest level that any master has applied.
#[derive(Debug)]
pub(crate) struct FormatIsSupported(Level);

impl Default for FormatIsSupported {
    fn default() -> Self {
        Self(Level::FIRST)
    }
}

impl FormatIsSupported {
    /// Records a master's format level. Returns `true` if it is a new maximum.
    pub(crate) fn observe(&mut self, level: Level) -> bool {
        let rises = level > self.0;
        self.0 = self.0.max(level);
        rises
    }

    /// The cluster's level.
    pub(crate) fn level(&self) -> Level {
        self.0
    }

    /// Checks a `master` that supports `levels` and may serve reads.
    pub(crate) fn serves(&self, master: u64, levels: Levels) -> Option<String> {
        let level = self.0;
        (!levels.has(level)).then(|| {
            format!("format_is_supported: master {master} serves reads and supports {levels}, while the cluster has level {level}")
        })
    }
}

/// Checks that a node supports a newly raised format level.
pub(crate) fn supports_version(node: &str, levels: Levels, level: Level) -> Option<String> {
    (!levels.has(level)).then(|| {
        format!("format_is_supported: the cluster rises to level {level}, and {node} supports {levels}")
    })
}

/// Checks that a node served by a master supports the master's format level.
pub(crate) fn is_served(node: &str, levels: Levels, level: Level) -> Option<String> {
    (!levels.has(level)).then(|| {
        format!("format_is_supported: {node} supports {levels} and is served by a master of level {level}")
    })
}
