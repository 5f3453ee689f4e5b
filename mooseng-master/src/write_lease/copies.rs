//! Drives the copies of chunks that snapshots make necessary. The state records each pending one, so a new leader
//! continues it.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::ExtentId;
use mooseng_types::{ChunkId, ServerId};

/// Copies of one purpose in progress at once. Further writers stay parked.
pub(crate) const COPIES_MAX: usize = 64;
/// The interval at which a step is repeated if it has had no effect.
const REPEAT_EVERY: Duration = Duration::from_secs(2);
/// How long a writer waits for a clone before the round is abandoned.
pub(crate) const CLONE_WAIT: Duration = Duration::from_secs(4);
/// The wait doubles with each consecutive abandoned round, at most this often.
const DOUBLINGS_MAX: u32 = 2;
/// Servers on which a clone is attempted.
const CLONE_ATTEMPTS_MAX: usize = 3;
/// After this time, the next attempt at a private copy leaves out the servers that have not finished. Each attempt gets
/// this much more.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);
/// A private copy that was not requested in this time gets no further attempt.
const WANTED_FOR: Duration = Duration::from_secs(5);

/// Who gets a copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Purpose {
    /// The mirrors' snapshots that pin the chunk. They are abandoned if the copy fails.
    Clone,
    /// The file, in place of its patch. The copy is retried as long as it is wanted.
    Private,
    /// The snapshots of trees, in place of a chunk that a lapsed session has leased. It is retried like a private copy.
    StandIn,
}

/// A server that has yet to report a pending chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Awaited {
    pub(crate) server: ServerId,
    pub(crate) is_up: bool,
}

/// What the state and the reports say about an extent.
#[derive(Clone, Debug)]
pub(crate) enum CopyView {
    /// No copy is pending, and none is needed.
    Needless,
    /// A copy is needed, and none is pending yet.
    Needed,
    /// This pending chunk is of no use any more.
    Outdated(ChunkId),
    /// This chunk is pending. It is complete once no server is awaited.
    Pending(ChunkId, Vec<Awaited>),
}

/// The next step of a copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CopyStep {
    /// Allocate a chunk, avoiding these servers.
    Begin(Vec<ServerId>),
    /// Have the servers fill it.
    Fill(ChunkId),
    /// Give it to the snapshots or the file.
    Install(ChunkId),
    /// Delete it.
    Discard(ChunkId),
    /// Abandon the snapshots that pin the extent, for this reason.
    Abandon(&'static str),
}

#[derive(Debug, Default)]
struct Job {
    first_wanted: Duration,
    last_wanted: Duration,
    /// The servers that the next attempt avoids.
    failed: Vec<ServerId>,
    /// The last step, and when it was taken. With `None`, the next step is due at once.
    last: Option<(CopyStep, Duration)>,
    /// For a clone, the server that was last asked to fill it.
    filler: Option<ServerId>,
    /// For a private copy, the chunk of the present attempt and its deadline.
    attempt: Option<(ChunkId, Duration)>,
    /// For a private copy, the attempts that have begun.
    attempts: u32,
}

impl Job {
    /// Returns `None` when the job is over.
    fn next(
        &mut self,
        purpose: Purpose,
        view: CopyView,
        now: Duration,
        clone_wait: Duration,
    ) -> Option<CopyStep> {
        let is_late = now >= self.first_wanted + clone_wait;
        match (view, purpose) {
            (CopyView::Needless, _) => None,
            (CopyView::Outdated(chunk), _) => Some(CopyStep::Discard(chunk)),
            (CopyView::Pending(chunk, awaited), _) if awaited.is_empty() => Some(CopyStep::Install(chunk)),
            (CopyView::Needed, Purpose::Clone) => Some(self.advance_clone(None, is_late)),
            (CopyView::Pending(chunk, awaited), Purpose::Clone) => {
                Some(self.advance_clone(Some((chunk, awaited[0])), is_late))
            }
            (CopyView::Needed, Purpose::Private | Purpose::StandIn) => self.begin_private(now),
            (CopyView::Pending(chunk, awaited), Purpose::Private | Purpose::StandIn) => {
                Some(self.advance_private(chunk, &awaited, now))
            }
        }
    }

    /// Returns the next step of a clone. `pending` is the chunk that is allocated for it, if any, with its server.
    fn advance_clone(&mut self, pending: Option<(ChunkId, Awaited)>, is_late: bool) -> CopyStep {
        if let Some((_, Awaited { server, is_up: false })) = pending
            && !self.failed.contains(&server)
        {
            self.failed.push(server);
        }
        if self.failed.len() >= CLONE_ATTEMPTS_MAX {
            return CopyStep::Abandon("chunkservers failed to copy it");
        }
        if is_late {
            return CopyStep::Abandon("the copy took too long");
        }
        match pending {
            Some((chunk, awaited)) if !self.failed.contains(&awaited.server) => {
                self.filler = Some(awaited.server);
                CopyStep::Fill(chunk)
            }
            // No chunk is allocated yet, or its server has failed.
            _ => CopyStep::Begin(self.failed.clone()),
        }
    }

    /// Starts an attempt at a private copy, or returns `None` to end the job.
    fn begin_private(&self, now: Duration) -> Option<CopyStep> {
        // A job ends once it has installed its copy. The waiting writer thus gets its grant before another copy begins.
        let is_installed = matches!(self.last, Some((CopyStep::Install(_), _)));
        let is_wanted = now < self.last_wanted + WANTED_FOR;
        (is_wanted && !is_installed).then(|| CopyStep::Begin(self.failed.clone()))
    }

    /// Has the chunk filled, or discards it if an awaited server is down or has missed the deadline.
    fn advance_private(&mut self, chunk: ChunkId, awaited: &[Awaited], now: Duration) -> CopyStep {
        if self.attempt.is_none_or(|(known, _)| known != chunk) {
            self.attempts += 1;
            self.attempt = Some((chunk, now + ATTEMPT_LIMIT * self.attempts));
        }
        let is_late = self.attempt.is_some_and(|(_, deadline)| deadline <= now);
        let failed = awaited.iter().filter(|awaited| is_late || !awaited.is_up);
        self.failed = failed.map(|awaited| awaited.server).collect();
        if self.failed.is_empty() { CopyStep::Fill(chunk) } else { CopyStep::Discard(chunk) }
    }
}

/// The copies in progress in a cell.
#[derive(Debug, Default)]
pub(crate) struct Copier(BTreeMap<Purpose, BTreeMap<ExtentId, Job>>);

impl Copier {
    /// Records that a copy is wanted, or pending. A new one is ignored while `COPIES_MAX` of its purpose are in
    /// progress.
    pub(crate) fn want(&mut self, purpose: Purpose, at: ExtentId, now: Duration) {
        let jobs = self.0.entry(purpose).or_default();
        if jobs.len() < COPIES_MAX || jobs.contains_key(&at) {
            let job = jobs.entry(at).or_insert(Job { first_wanted: now, ..Job::default() });
            job.last_wanted = now;
        }
    }

    pub(crate) fn has(&self, purpose: Purpose, at: ExtentId) -> bool {
        self.0.get(&purpose).is_some_and(|jobs| jobs.contains_key(&at))
    }

    pub(crate) fn count(&self, purpose: Purpose) -> usize {
        self.0.get(&purpose).map_or(0, BTreeMap::len)
    }

    /// Records that a server failed to create a chunk. A private copy ignores that, and asks again until its deadline.
    pub(crate) fn failed(&mut self, chunk: ChunkId) {
        for job in self.0.entry(Purpose::Clone).or_default().values_mut() {
            if job.last.as_ref().is_some_and(|(step, _)| *step == CopyStep::Fill(chunk)) {
                job.last = None;
                job.failed.extend(job.filler);
            }
        }
    }

    /// Whether this chunk is the present attempt at a private copy.
    pub(crate) fn is_merging_into(&self, chunk: ChunkId) -> bool {
        let Some(jobs) = self.0.get(&Purpose::Private) else { return false };
        jobs.values().any(|job| job.attempt.is_some_and(|(filled, _)| filled == chunk))
    }

    /// Returns the steps that are due. `abandoned` is the number of consecutive abandoned rounds.
    pub(crate) fn turn(
        &mut self,
        purpose: Purpose,
        now: Duration,
        abandoned: u32,
        view: impl Fn(ExtentId) -> CopyView,
    ) -> Vec<(ExtentId, CopyStep)> {
        let clone_wait = CLONE_WAIT * 2u32.pow(abandoned.min(DOUBLINGS_MAX));
        let mut due = Vec::new();
        self.0.entry(purpose).or_default().retain(|at, job| {
            let Some(step) = job.next(purpose, view(*at), now, clone_wait) else { return false };
            if job.last.as_ref().is_none_or(|(last, sent)| *last != step || now >= *sent + REPEAT_EVERY) {
                job.last = Some((step.clone(), now));
                due.push((*at, step));
            }
            true
        });
        due
    }
}
