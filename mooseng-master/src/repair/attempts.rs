//! Remembers the transfers that have failed or timed out, so that the next attempt differs from them.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{ChunkId, ServerId};

/// The maximum number of times that the timeout of a chunk's transfers doubles.
const DOUBLINGS_MAX: u32 = 4;
/// The failed transfers of one chunk to one server, after which others are preferred. Fewer may be the fault of the
/// sources.
const FAILURES_MAX: u32 = 3;
/// The failed transfers in a row after which a chunk counts as stuck. By then, other sources and targets have been tried.
const STUCK_AFTER: u32 = 2 * FAILURES_MAX;

/// The unsuccessful attempts at one chunk.
#[derive(Debug, Default)]
struct OfChunk {
    failures_in_a_row: u32,
    timeouts: u32,
    has_failed_build: bool,
    /// The failed transfers to each server.
    targets: BTreeMap<ServerId, u32>,
    /// The failed transfers from each server.
    sources: BTreeMap<ServerId, u32>,
}

/// The unsuccessful attempts at the chunks that still need repair.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    chunks: BTreeMap<ChunkId, OfChunk>,
    /// The servers whose last transfer has timed out.
    late: BTreeSet<ServerId>,
    stuck: BTreeSet<ChunkId>,
}

impl Attempts {
    pub(super) fn succeeded(&mut self, chunk: ChunkId, targets: &[ServerId]) {
        if let Some(known) = self.chunks.get_mut(&chunk) {
            known.failures_in_a_row = 0;
        }
        self.stuck.remove(&chunk);
        for server in targets {
            self.late.remove(server);
        }
    }

    pub(super) fn failed(&mut self, chunk: ChunkId, targets: &[ServerId], source: Option<ServerId>) {
        let known = self.chunks.entry(chunk).or_default();
        known.failures_in_a_row += 1;
        self.stuck.extend((known.failures_in_a_row >= STUCK_AFTER).then_some(chunk));
        for server in targets {
            *known.targets.entry(*server).or_default() += 1;
        }
        if let Some(source) = source {
            *known.sources.entry(source).or_default() += 1;
        }
    }

    pub(super) fn timed_out(&mut self, chunk: ChunkId, targets: &[ServerId]) {
        self.chunks.entry(chunk).or_default().timeouts += 1;
        self.late.extend(targets);
        self.failed(chunk, targets, None);
    }

    pub(super) fn build_failed(&mut self, chunk: ChunkId) {
        self.chunks.entry(chunk).or_default().has_failed_build = true;
    }

    /// Forgets a chunk that needs no more repair.
    pub(super) fn forget(&mut self, chunk: ChunkId) {
        self.chunks.remove(&chunk);
        self.stuck.remove(&chunk);
    }

    /// Returns the number of chunks whose transfers keep failing, and the first of them.
    pub(super) fn stuck(&self) -> Option<(usize, ChunkId)> {
        self.stuck.first().map(|first| (self.stuck.len(), *first))
    }

    /// Returns the multiple of the usual time that a chunk's next transfer gets, so that it can finish on a slow link.
    pub(super) fn timeout_factor(&self, chunk: ChunkId) -> u32 {
        2u32.pow(self.chunks.get(&chunk).map_or(0, |known| known.timeouts.min(DOUBLINGS_MAX)))
    }

    /// Whether each server builds its own shard of a chunk, so that one cannot delay the others.
    pub(super) fn builds_apart(&self, chunk: ChunkId) -> bool {
        self.chunks.get(&chunk).is_some_and(|known| known.has_failed_build)
    }

    pub(super) fn is_late(&self, server: ServerId) -> bool {
        self.late.contains(&server)
    }

    /// Keeps the `needed` sources of a chunk that have failed least often, and all that are as good.
    pub(super) fn retain_sources<T>(
        &self,
        chunk: ChunkId,
        sources: &mut Vec<T>,
        needed: usize,
        server_of: impl Fn(&T) -> ServerId,
    ) {
        let Some(known) = self.chunks.get(&chunk) else { return };
        let failures = |source: &T| known.sources.get(&server_of(source)).copied().unwrap_or(0);
        let mut counts: Vec<u32> = sources.iter().map(failures).collect();
        counts.sort_unstable();
        if let Some(most) = counts.get(needed.saturating_sub(1)) {
            sources.retain(|source| failures(source) <= *most);
        }
    }

    /// Returns the servers that have repeatedly failed to fetch a chunk.
    pub(super) fn failing(&self, chunk: ChunkId) -> Vec<ServerId> {
        let failures = self.chunks.get(&chunk).into_iter().flat_map(|known| &known.targets);
        failures.filter(|(_, count)| **count >= FAILURES_MAX).map(|(server, _)| *server).collect()
    }
}
