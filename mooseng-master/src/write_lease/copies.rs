//! Drives the private copies of patches. The state records each pending one, so a new leader continues it.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::ExtentId;
use mooseng_types::{ChunkId, ServerId};

/// Copies in progress at once. Further writers stay parked.
pub(crate) const COPIES_MAX: usize = 64;
/// The interval at which a step is repeated if it has had no effect.
const REPEAT_EVERY: Duration = Duration::from_secs(2);
/// After this time, the next attempt leaves out the servers that have not finished. Each attempt gets this much more.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);
/// A copy that was not requested in this time gets no further attempt.
const WANTED_FOR: Duration = Duration::from_secs(5);

/// What the state and the reports say about a position.
#[derive(Clone, Debug)]
pub(crate) enum CopyView {
    /// No copy is pending, and none is of use.
    Needless,
    /// No copy is pending.
    Needed,
    /// The source of this pending chunk has changed.
    Outdated(ChunkId),
    /// These servers have yet to report the pending chunk; each with whether it is up.
    Pending(ChunkId, Vec<(ServerId, bool)>),
}

/// The next step of a copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CopyStep {
    /// Allocate a chunk, if possible without these servers.
    Begin(Vec<ServerId>),
    /// Tell the servers to fill it.
    Fill(ChunkId),
    /// Give it to the file, or discard it.
    End(ChunkId, bool),
}

#[derive(Debug, Default)]
struct Job {
    wanted_at: Duration,
    attempts: u32,
    /// The chunk of the present attempt, and its deadline.
    attempt: Option<(ChunkId, Duration)>,
    failed: Vec<ServerId>,
    last: Option<(CopyStep, Duration)>,
}

impl Job {
    fn next(&mut self, view: CopyView, now: Duration) -> Option<CopyStep> {
        Some(match view {
            CopyView::Needed if now < self.wanted_at + WANTED_FOR => CopyStep::Begin(self.failed.clone()),
            CopyView::Needed | CopyView::Needless => return None,
            CopyView::Outdated(chunk) => CopyStep::End(chunk, false),
            CopyView::Pending(chunk, awaited) if awaited.is_empty() => CopyStep::End(chunk, true),
            CopyView::Pending(chunk, awaited) => {
                if self.attempt.is_none_or(|(known, _)| known != chunk) {
                    self.attempts += 1;
                    self.attempt = Some((chunk, now + ATTEMPT_LIMIT * self.attempts));
                }
                let is_late = self.attempt.is_some_and(|(_, deadline)| deadline <= now);
                self.failed =
                    awaited.into_iter().filter(|(_, is_up)| is_late || !is_up).map(|it| it.0).collect();
                if self.failed.is_empty() { CopyStep::Fill(chunk) } else { CopyStep::End(chunk, false) }
            }
        })
    }
}

/// The private copies of a cell.
#[derive(Debug, Default)]
pub(crate) struct Copier(BTreeMap<ExtentId, Job>);

impl Copier {
    /// Records that a copy is wanted, or pending.
    pub(crate) fn want(&mut self, at: ExtentId, now: Duration) {
        if self.0.len() < COPIES_MAX || self.has(at) {
            self.0.entry(at).or_default().wanted_at = now;
        }
    }

    pub(crate) fn has(&self, at: ExtentId) -> bool {
        self.0.contains_key(&at)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the steps that are due.
    pub(crate) fn turn(
        &mut self,
        now: Duration,
        view: impl Fn(ExtentId) -> CopyView,
    ) -> Vec<(ExtentId, CopyStep)> {
        let mut due = Vec::new();
        self.0.retain(|at, job| {
            let view = view(*at);
            // The writer gets its turn before the new patch is merged.
            let is_done = matches!((&job.last, &view), (Some((CopyStep::End(_, true), _)), CopyView::Needed));
            let Some(step) = job.next(view, now).filter(|_| !is_done) else { return false };
            if job.last.as_ref().is_none_or(|(last, sent)| *last != step || now >= *sent + REPEAT_EVERY) {
                job.last = Some((step.clone(), now));
                due.push((*at, step));
            }
            true
        });
        due
    }
}
