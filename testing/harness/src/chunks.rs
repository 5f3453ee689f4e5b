//! Queries the leader for the chunk health of a cluster.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::shell;

const QUERY_LIMIT: Duration = Duration::from_secs(30);

/// The output of `mooseng chunk matrix --json`.
#[derive(Debug, Deserialize)]
pub(crate) struct Chunks {
    matrix: Vec<Count>,
    conditions: Vec<Condition>,
    unknown: u64,
    todo: u64,
    complete: bool,
    marked: u64,
}

#[derive(Debug, Deserialize)]
struct Count {
    wanted: u32,
    live: u32,
    chunks: u64,
}

#[derive(Debug, Deserialize)]
struct Condition {
    condition: String,
    chunks: u64,
}

impl Chunks {
    pub(crate) fn query(cluster: &Cluster) -> Result<Self> {
        let done = shell::finish(&mut cluster.mooseng(&["chunk", "matrix", "--json"]), QUERY_LIMIT)?;
        serde_json::from_str(&done.stdout).with_context(|| shell::tail(&done.stderr).to_owned())
    }

    pub(crate) fn total(&self) -> u64 {
        self.matrix.iter().map(|count| count.chunks).sum()
    }

    /// Returns the number of chunks whose goal is this many copies or shards.
    pub(crate) fn wanted(&self, count: u32) -> u64 {
        self.matrix.iter().filter(|it| it.wanted == count).map(|it| it.chunks).sum()
    }

    /// Whether the leader has checked all chunks, and no recently changed row still awaits server reports.
    pub(crate) fn is_settled(&self) -> bool {
        self.complete && self.marked == 0
    }

    pub(crate) fn is_at_goal(&self) -> bool {
        self.is_settled() && self.matrix.iter().all(|count| count.live >= count.wanted)
    }

    /// Returns the chunks that lack a copy, as `mooseng health` counts them, or `None` until the leader has checked
    /// all.
    pub(crate) fn undergoal(&self) -> Option<u64> {
        let undergoal = ["missing", "endangered", "undergoal"].map(|condition| self.count(condition));
        self.complete.then(|| undergoal.iter().sum())
    }

    /// Whether no copy is missing or surplus.
    pub(crate) fn is_healed(&self) -> bool {
        let unhealthy: u64 = self.conditions.iter().map(|it| it.chunks).sum();
        self.is_at_goal() && unhealthy == 0 && self.unknown == 0 && self.todo == 0
    }

    pub(crate) fn count(&self, condition: &str) -> u64 {
        self.conditions.iter().find(|it| it.condition == condition).map_or(0, |it| it.chunks)
    }
}
