//! The versions that servers are expected to report for their copies. A chunk's row and the servers' reports arrive
//! separately, so a copy may look old only because its report is on the way (`report_lag`).

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{ChunkId, ChunkVersion, ServerId};

/// A version that a server must report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expectation {
    pub(super) server: ServerId,
    pub(super) version: ChunkVersion,
    pub(super) due: Duration,
}

/// The expectations of the chunks whose rows were still changing at their last assessment.
#[derive(Debug, Default)]
pub(crate) struct Expectations(BTreeMap<ChunkId, Vec<Expectation>>);

impl Expectations {
    /// Returns the expectations of a chunk, if it has any.
    pub(super) fn of(&self, chunk: ChunkId) -> Option<&[Expectation]> {
        self.0.get(&chunk).map(Vec::as_slice)
    }

    /// Replaces the expectations of a chunk.
    pub(crate) fn set(&mut self, chunk: ChunkId, expected: Vec<Expectation>) {
        if expected.is_empty() {
            self.0.remove(&chunk);
        } else {
            self.0.insert(chunk, expected);
        }
    }
}
