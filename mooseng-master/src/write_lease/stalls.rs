//! Finds the write leases that a cut stops waiting for, although their holders are in contact.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{ChunkId, ChunkVersion};

/// Since when each recalled lease has been held, by its chunk and that chunk's committed version. The lease's own
/// version says nothing about progress, because every retry raises it.
#[derive(Debug, Default)]
pub(crate) struct Stalls(BTreeMap<(ChunkId, ChunkVersion), Duration>);

impl Stalls {
    /// Takes the leases that prevent a cut, and returns the stalled ones. A silent holder lapses before that.
    pub(crate) fn turn(
        &mut self,
        now: Duration,
        session_timeout: Duration,
        held: impl Iterator<Item = (ChunkId, ChunkVersion)>,
    ) -> BTreeSet<ChunkId> {
        self.0 = held.map(|lease| (lease, self.0.get(&lease).copied().unwrap_or(now))).collect();
        let stalled = self.0.iter().filter(|(_, since)| now >= **since + 2 * session_timeout);
        stalled.map(|((chunk, _), _)| *chunk).collect()
    }
}
