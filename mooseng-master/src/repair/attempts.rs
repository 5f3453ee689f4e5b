//! Remembers the transfers that have failed or timed out, so that the next attempt differs from them.
//!
//! A failure does not show whether the source or the target is at fault. Another source costs nothing, and is tried at
//! once. Another target may leave the copy in a worse failure domain permanently, so one is tried only at intervals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::{ChunkId, ServerId};

use super::job::RunningJob;
use crate::chunk_table::ChunkSet;
use crate::failure_table::FailureTable;

/// The maximum number of times that the timeout of a chunk's transfers doubles.
const DOUBLINGS_MAX: u32 = 4;
/// The time from a chunk's first failure until another target is tried. It allows for two retries with other sources.
const OTHER_TARGET_AFTER: Duration = Duration::from_secs(13);
/// The interval between further attempts with another target.
const OTHER_TARGET_EVERY: Duration = Duration::from_secs(60);
/// The failed transfers in a row after which a chunk counts as stuck. By then, other sources and targets have been tried.
const STUCK_AFTER: u32 = 6;
/// A transfer that takes this long to fail has kept other transfers waiting for its target.
const SLOW_FAILURE: Duration = Duration::from_secs(3);
/// For this long after such a failure, the target counts as *late*: no replica waits for it while it is busy.
const LATE_FOR: Duration = Duration::from_secs(60);

/// The unsuccessful attempts at one chunk.
#[derive(Debug, Default)]
struct ChunkAttempts {
    failures_in_a_row: u32,
    timeouts: u32,
    has_failed_build: bool,
    failures: FailureTable,
    /// When an attempt next avoids the targets that have failed.
    other_target_at: Option<Duration>,
}

impl ChunkAttempts {
    fn needs_other_target(&self, now: Duration) -> bool {
        self.other_target_at.is_some_and(|at| at <= now)
    }
}

/// The unsuccessful attempts at the chunks that still need repair.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    chunks: BTreeMap<ChunkId, ChunkAttempts>,
    /// The transfers of any chunk that have taken [`SLOW_FAILURE`] to fail.
    slow_failures: FailureTable,
    /// The chunks that may have become stuck or unstuck since the last [`Self::update`].
    changed: BTreeSet<ChunkId>,
}

impl Attempts {
    /// Records the start of a transfer. If it was due to try another target, schedules the next such attempt.
    pub(super) fn started(&mut self, chunk: ChunkId, targets: &[ServerId], now: Duration) {
        if let Some(known) = self.chunks.get_mut(&chunk).filter(|known| known.needs_other_target(now)) {
            known.other_target_at = Some(now + OTHER_TARGET_EVERY);
            // The attempt uses a target that has failed before, so no other was left. Give each of them another turn.
            if targets.iter().any(|server| known.failures.last_as_target(*server).is_some()) {
                known.failures.forget_targets();
            }
        }
    }

    pub(super) fn succeeded(&mut self, chunk: ChunkId) {
        if let Some(known) = self.chunks.get_mut(&chunk) {
            known.failures_in_a_row = 0;
            known.other_target_at = None;
            self.changed.insert(chunk);
        }
    }

    pub(super) fn failed(
        &mut self,
        chunk: ChunkId,
        job: &RunningJob,
        source: Option<ServerId>,
        now: Duration,
    ) {
        let known = self.chunks.entry(chunk).or_default();
        known.failures_in_a_row += 1;
        known.other_target_at.get_or_insert(now + OTHER_TARGET_AFTER);

        let is_slow = now >= job.since + SLOW_FAILURE;
        for &target in &job.targets {
            known.failures.record(source, target, now);
            if is_slow {
                self.slow_failures.record(None, target, now);
            }
        }
        self.changed.insert(chunk);
    }

    pub(super) fn timed_out(&mut self, chunk: ChunkId, job: &RunningJob, now: Duration) {
        self.chunks.entry(chunk).or_default().timeouts += 1;
        self.failed(chunk, job, None, now);
    }

    pub(super) fn build_failed(&mut self, chunk: ChunkId) {
        self.chunks.entry(chunk).or_default().has_failed_build = true;
    }

    /// Forgets a chunk that needs no more repair.
    pub(super) fn forget(&mut self, chunk: ChunkId) {
        if self.chunks.remove(&chunk).is_some() {
            self.changed.insert(chunk);
        }
    }

    /// Forgets that a server was late.
    pub(super) fn forget_server(&mut self, server: ServerId) {
        self.slow_failures.forget_server(server);
    }

    /// Updates the set of the chunks whose transfers keep failing.
    pub(super) fn update(&mut self, failing: &mut ChunkSet) {
        for chunk in std::mem::take(&mut self.changed) {
            if self.chunks.get(&chunk).is_some_and(|known| known.failures_in_a_row >= STUCK_AFTER) {
                failing.insert(chunk);
            } else {
                failing.remove(chunk);
            }
        }
    }

    /// Returns the multiple of the usual time that a chunk's next transfer gets, so that it can finish on a slow link.
    pub(super) fn timeout_factor(&self, chunk: ChunkId) -> u32 {
        2u32.pow(self.chunks.get(&chunk).map_or(0, |known| known.timeouts.min(DOUBLINGS_MAX)))
    }

    /// Whether each server builds its own shard of a chunk, so that one cannot delay the others.
    pub(super) fn builds_apart(&self, chunk: ChunkId) -> bool {
        self.chunks.get(&chunk).is_some_and(|known| known.has_failed_build)
    }

    pub(super) fn is_late(&self, server: ServerId, now: Duration) -> bool {
        self.slow_failures.last_as_target(server).is_some_and(|at| now < at + LATE_FOR)
    }

    /// Keeps the `needed` best sources of a chunk, and all that are as good: those that have failed this target least
    /// often, and then those that have failed the fewest targets.
    pub(super) fn retain_sources<T>(
        &self,
        chunk: ChunkId,
        target: ServerId,
        sources: &mut Vec<T>,
        needed: usize,
        server_of: impl Fn(&T) -> ServerId,
    ) {
        let Some(known) = self.chunks.get(&chunk) else { return };
        // A faulty target must not discredit its sources for other targets, so the count with this one comes first.
        let failures = |source: &T| {
            let source = server_of(source);
            (known.failures.count(source, target), known.failures.count_targets_of(source))
        };
        let mut counts: Vec<(u32, usize)> = sources.iter().map(failures).collect();
        counts.sort_unstable();
        if let Some(most) = counts.get(needed.saturating_sub(1)) {
            sources.retain(|source| failures(source) <= *most);
        }
    }

    /// Returns the targets that an attempt at a chunk should avoid now.
    pub(super) fn failing(&self, chunk: ChunkId, now: Duration) -> Vec<ServerId> {
        match self.chunks.get(&chunk) {
            Some(known) if known.needs_other_target(now) => known.failures.targets().collect(),
            _ => Vec::new(),
        }
    }
}
