//! Drives the clones that writers of pinned extents wait for, and decides when a snapshot costs too much.
//!
//! The state records each pending clone, so a new leader continues it.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::ExtentId;
use mooseng_types::{ChunkId, ServerId};

/// Clones in progress at once. Further writers stay parked.
pub(crate) const CLONES_MAX: usize = 64;
/// How long a writer waits for a clone before the round is abandoned.
pub(crate) const CLONE_WAIT: Duration = Duration::from_secs(4);
/// The wait doubles with each consecutive abandoned round, at most this often.
const DOUBLINGS_MAX: u32 = 2;
/// Servers on which a clone is attempted.
const ATTEMPTS_MAX: usize = 3;
/// The interval at which a step is repeated if it has had no effect.
const REPEAT_EVERY: Duration = Duration::from_secs(2);

/// Returns the bytes that one snapshot may preserve, not counting redundancy, given the cell's raw capacity.
pub(crate) fn budget(total_bytes: u64, free_bytes: u64) -> u64 {
    (total_bytes / 20).min(free_bytes / 4)
}

/// What the state and the reports say about an extent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CloneView {
    /// Whether a snapshot pins its chunk.
    pub(crate) is_pinned: bool,
    /// The pending clone and its server.
    pub(crate) pending: Option<(ChunkId, ServerId)>,
    /// Whether that server is up.
    pub(crate) is_up: bool,
    /// Whether it has reported the clone.
    pub(crate) is_reported: bool,
}

/// The next step of a clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CloneStep {
    /// Allocate a chunk on any server but these.
    Begin(Vec<ServerId>),
    /// Tell the server to make the copy.
    Copy(ChunkId, ServerId),
    /// Move the pins to the copy on this server, or discard it.
    End(ChunkId, Option<ServerId>),
    /// Abandon the snapshots that pin the extent, for this reason.
    Abandon(&'static str),
}

#[derive(Debug)]
struct Job {
    since: Duration,
    failed: Vec<ServerId>,
    last: Option<(CloneStep, Duration)>,
}

impl Job {
    fn next(&mut self, view: CloneView, is_late: bool) -> Option<CloneStep> {
        if let Some((_, server)) = view.pending.filter(|it| !view.is_up && !self.failed.contains(&it.1)) {
            self.failed.push(server);
        }
        Some(match view.pending {
            None if !view.is_pinned => return None,
            Some((chunk, _)) if !view.is_pinned => CloneStep::End(chunk, None),
            Some((chunk, server)) if view.is_reported => CloneStep::End(chunk, Some(server)),
            _ if self.failed.len() >= ATTEMPTS_MAX => CloneStep::Abandon("chunkservers failed to copy it"),
            _ if is_late => CloneStep::Abandon("the copy took too long"),
            Some((chunk, server)) if !self.failed.contains(&server) => CloneStep::Copy(chunk, server),
            _ => CloneStep::Begin(self.failed.clone()),
        })
    }
}

/// The clones of a cell.
#[derive(Debug, Default)]
pub(crate) struct Cloner(BTreeMap<ExtentId, Job>);

impl Cloner {
    /// Records that a writer waits for an extent, or that the state has a pending clone of it.
    pub(crate) fn want(&mut self, extent: ExtentId, now: Duration) {
        if self.0.len() < CLONES_MAX {
            self.0.entry(extent).or_insert(Job { since: now, failed: Vec::new(), last: None });
        }
    }

    /// Whether no clone is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that a server failed to create a chunk.
    pub(crate) fn failed(&mut self, chunk: ChunkId) {
        for job in self.0.values_mut() {
            if let Some((CloneStep::Copy(_, server), _)) =
                job.last.take_if(|last| matches!(last.0, CloneStep::Copy(sent, _) if sent == chunk))
            {
                job.failed.push(server);
            }
        }
    }

    /// Returns the steps that are due. `abandoned` is the number of consecutive abandoned rounds.
    pub(crate) fn turn(
        &mut self,
        now: Duration,
        abandoned: u32,
        view: impl Fn(ExtentId) -> CloneView,
    ) -> Vec<(ExtentId, CloneStep)> {
        let (limit, mut due) = (CLONE_WAIT * 2u32.pow(abandoned.min(DOUBLINGS_MAX)), Vec::new());
        self.0.retain(|extent, job| {
            let Some(step) = job.next(view(*extent), now >= job.since + limit) else { return false };
            if job.last.as_ref().is_none_or(|(last, at)| *last != step || now >= *at + REPEAT_EVERY) {
                job.last = Some((step.clone(), now));
                due.push((*extent, step));
            }
            true
        });
        due
    }
}
