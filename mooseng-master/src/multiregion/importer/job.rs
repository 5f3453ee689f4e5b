//! The import of one extent.
//!
//! A job has a chunk *staged* (allocated, but not yet part of a file), has one server *clone* the extent into it, has
//! the other servers copy that, and commits it. The *link* holds what the jobs of one source share, such as the
//! bandwidth budget.

use std::time::Duration;

use mooseng_meta::staged_chunks::{ChangedBlocks, WantedExtent};
use mooseng_meta::{OmitCause, StageStep};
use mooseng_types::{ChunkId, ServerId};

use super::{Holding, IN_FLIGHT_BYTES_MAX, ImportProblem, ImportView, Link, Plan, Staged, Transfer};
use crate::multiregion::extent_source::{CloneScope, ExtentSource};

/// A command without a result is sent again after this time. A server ignores it while it is working on it.
const RESEND: Duration = Duration::from_secs(5);
/// The pause after the first failure, and the limit to which it doubles.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Another server is chosen after this many failures.
const FAILURES_PER_SERVER: u32 = 3;
/// After this many failures, local chunks are no longer used and the failures are reported.
const FAILURES_TOLERATED: u32 = 2;
/// A clone that takes this much longer than its limit requires has failed. Its server reports other failures itself.
const CLONE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Repair makes the further copies if they take this long.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// A clone that a server is making.
#[derive(Debug)]
struct Running {
    server: ServerId,
    source: ExtentSource,
    /// The limit in bytes per second if the source is in the other cell; `None` if the source is local.
    rate: Option<u64>,
    since: Duration,
    /// The bytes that crossed the link, if the server has reported them.
    received: Option<u64>,
}

/// The progress of the comparison that decides whether an extent is staged as a patch.
#[derive(Debug)]
enum Comparison {
    Due,
    /// The masters have yet to get the result.
    Reported(ChangedBlocks),
    /// The staged chunk is final, whether or not it has become a patch.
    Done,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) wanted: WantedExtent,
    /// The staged chunk, once seen.
    pub(super) chunk: Option<ChunkId>,
    /// When to ask the source for the location, while one is needed.
    pub(super) locate_at: Option<Duration>,
    pub(super) retry_at: Duration,
    pub(super) problem: Option<ImportProblem>,
    /// Why the file may have to be omitted, and when that was first and last seen.
    obstacle: Option<(OmitCause, Duration, Duration)>,
    location: Option<ExtentSource>,
    running: Option<Running>,
    /// Whether it has asked to share the replaced chunk. It does so once, in case that has no usable copy.
    has_shared: bool,
    comparison: Comparison,
    /// When the first copy was seen.
    copying_since: Option<Duration>,
    resend_at: Duration,
    /// The servers that were last sent a command, until something changes.
    targets: Vec<ServerId>,
    failures: u32,
    /// The servers that have failed, each listed once.
    avoid: Vec<ServerId>,
}

impl Job {
    pub(super) fn new(wanted: WantedExtent) -> Self {
        Self {
            wanted,
            chunk: None,
            locate_at: None,
            retry_at: Duration::ZERO,
            problem: None,
            obstacle: None,
            location: None,
            running: None,
            has_shared: false,
            comparison: Comparison::Due,
            copying_since: None,
            resend_at: Duration::ZERO,
            targets: Vec::new(),
            failures: 0,
            avoid: Vec::new(),
        }
    }

    pub(super) fn length(&self) -> u64 {
        self.wanted.valid_length.into()
    }

    pub(super) fn bytes_in_flight(&self) -> u64 {
        if self.running.as_ref().is_some_and(|running| running.rate.is_some()) { self.length() } else { 0 }
    }

    /// Whether another job is fetching the same bytes.
    pub(super) fn waits_for_another(&self, link: &Link) -> bool {
        link.fetching.get(&self.wanted.tag).is_some_and(|at| *at != self.wanted.position())
    }

    /// Takes the source's answer to a request for the extent's location.
    pub(super) fn located(&mut self, source: Option<ExtentSource>) {
        if self.locate_at.is_none() {
            return;
        }
        self.obstacle.take_if(|(cause, ..)| *cause == OmitCause::Lost);
        self.location =
            source.filter(|source| source.is_readable() && source.length >= self.wanted.valid_length);
        if self.location.is_some() {
            self.locate_at = None;
            self.problem.take_if(|problem| *problem == ImportProblem::SourceLost);
        } else {
            self.problem = Some(ImportProblem::SourceLost);
        }
    }

    /// Takes the source's answer that it expects no copy of the extent to return, if a location is being awaited.
    pub(super) fn lost(&mut self, now: Duration) {
        if self.locate_at.is_some() {
            self.problem = Some(ImportProblem::SourceLost);
            self.note_obstacle(now, OmitCause::Lost);
        }
    }

    fn note_obstacle(&mut self, now: Duration, cause: OmitCause) {
        let since = match self.obstacle {
            Some((known, since, _)) if known == cause => since,
            _ => now,
        };
        self.obstacle = Some((cause, since, now));
    }

    /// Has the file omitted if its obstacle has lasted long enough. Returns whether it did.
    fn omit(&mut self, link: &Link, plan: &mut Plan) -> bool {
        let lasting = self
            .obstacle
            .take_if(|(_, since, last)| link.patience.is_some_and(|patience| *since + patience <= *last));
        plan.steps.extend(lasting.map(|(cause, ..)| StageStep::Omit(self.wanted.position(), cause)));
        lasting.is_some()
    }

    /// Takes the next step. Returns whether the extent is staged or needless.
    pub(super) fn advance(
        &mut self,
        now: Duration,
        view: &mut impl ImportView,
        link: &mut Link,
        plan: &mut Plan,
    ) -> bool {
        if self.is_transferring(now, view) {
            return false;
        }
        self.targets.clear();
        let (chunk, servers) = match view.staged(&self.wanted) {
            Staged::Committed => return true,
            Staged::Needless => {
                self.stop(now, link);
                return true;
            }
            // The guard calls `omit`, which also adds the step that omits the file.
            _ if self.problem == Some(ImportProblem::SourceLost) && self.omit(link, plan) => return false,
            // Another member's round may install the wanted bytes at any time.
            _ if self.may_share() && view.is_unchanged(&self.wanted) => {
                self.has_shared = true;
                plan.steps.push(StageStep::Share(self.wanted));
                return false;
            }
            Staged::Allocated(chunk, servers) => (chunk, servers),
            Staged::None => {
                self.allocate(now, view, link, plan);
                return false;
            }
        };
        self.chunk = Some(chunk);
        if let Comparison::Reported(changes) = &self.comparison {
            plan.steps.push(StageStep::AllocatePatch(self.wanted, servers, changes.clone()));
            self.comparison = Comparison::Done;
            return false;
        }
        let with = |holding| -> Vec<ServerId> {
            servers.iter().copied().filter(|server| view.holding(*server, chunk) == holding).collect()
        };
        let present = with(Holding::Present);
        let mut absent = with(Holding::Absent);
        let unknown = with(Holding::Unknown);
        absent.retain(|server| !self.avoid.contains(server));
        // Once a server has the chunk, the clone is over and the others copy from it. Without such a server, the job
        // waits while any holding is unknown, and otherwise clones.
        if !present.is_empty() {
            self.account(now, link, true);
            self.spread(now, chunk, present, &absent, plan);
        } else if unknown.is_empty() {
            self.copying_since = None;
            let current = self.running.as_ref().map(|running| running.server);
            if current.is_some_and(|server| !absent.contains(&server)) {
                self.stop(now, link);
            }
            match absent.first() {
                Some(server) => self.clone_to(now, *server, chunk, view, link, plan),
                None => self.allocate(now, view, link, plan),
            }
        }
        false
    }

    /// Whether sharing the replaced chunk would spare a transfer that has not begun.
    fn may_share(&self) -> bool {
        !self.has_shared && self.running.is_none() && self.copying_since.is_none()
    }

    /// Whether the last commands are still without a result. This reads no rows, because it holds in most turns.
    fn is_transferring(&self, now: Duration, view: &impl ImportView) -> bool {
        let Some(chunk) = self.chunk else { return false };
        now < self.resend_at
            && !self.targets.is_empty()
            && self.targets.iter().all(|server| view.holding(*server, chunk) == Holding::Absent)
    }

    fn allocate(&mut self, now: Duration, view: &mut impl ImportView, link: &mut Link, plan: &mut Plan) {
        self.stop(now, link);
        self.chunk = None;
        self.copying_since = None;
        self.comparison = Comparison::Due;
        match view.place(&self.wanted, &self.avoid) {
            Ok(servers) => {
                // Having servers ends a problem of placement. One that failed transfers have caused stays.
                self.problem.take_if(|problem| *problem == ImportProblem::NoServer || self.failures == 0);
                plan.steps.push(StageStep::Allocate(self.wanted, servers));
            }
            Err(problem) => {
                // If only failed servers remain, their failure is the problem, and they get another chance.
                if self.avoid.is_empty() {
                    self.problem = Some(problem);
                }
                self.avoid.clear();
                // Space that is only set aside for running transfers may turn out to be free.
                if self.problem == Some(ImportProblem::NoSpace) && link.in_flight_bytes == 0 {
                    self.note_obstacle(now, OmitCause::NoSpace);
                } else if problem == ImportProblem::NoSpace {
                    self.obstacle = None;
                }
                let is_omitted = self.omit(link, plan);
                if !is_omitted {
                    self.retry_at = now + BACKOFF_MAX / 5;
                }
            }
        }
    }

    /// Starts or repeats the command that creates the first copy.
    fn clone_to(
        &mut self,
        now: Duration,
        server: ServerId,
        chunk: ChunkId,
        view: &impl ImportView,
        link: &mut Link,
        plan: &mut Plan,
    ) {
        if self.running.is_none() {
            let Some((source, rate)) = self.choose_source(now, view, link) else { return };
            let source = ExtentSource { length: self.wanted.valid_length, ..source };
            let source = source.rotated(self.failures as usize);
            self.running = Some(Running { server, source, rate, since: now, received: None });
            self.resend_at = now;
        }
        let Some(Running { server, source, rate, since, .. }) = &self.running else { return };
        // The seconds that the transfer takes at its rate limit; 0 without a limit.
        let limited_s = self.length().checked_div(rate.unwrap_or(0)).unwrap_or(0);
        if now.saturating_sub(*since) > CLONE_TIMEOUT + Duration::from_secs(limited_s) {
            let server = *server;
            self.failed(now, server, false, link);
            self.avoid_server(server);
        } else if self.resend_at <= now {
            let (scope, base) = self.scope(view, rate.is_some());
            let server = *server;
            let source = source.clone();
            let rate = *rate;
            let base = base.map(Box::new);
            self.resend_at = now + RESEND;
            self.targets = vec![server];
            plan.transfers.push(Transfer::Clone { server, chunk, source, rate, base, scope });
        }
    }

    /// Returns what the first server stores, and a local chunk from which it can take data instead of fetching that
    /// over the link.
    fn scope(&self, view: &impl ImportView, is_remote: bool) -> (CloneScope, Option<ExtentSource>) {
        let patched = view.patched(&self.wanted);
        let may_compare = is_remote && patched.is_none() && matches!(self.comparison, Comparison::Due);
        if may_compare && let Some(base) = view.patch_base(&self.wanted) {
            return (CloneScope::WholeUnlessSimilar, Some(base));
        }
        let base = if is_remote { view.base(&self.wanted) } else { None };
        (CloneScope::of(patched), base)
    }

    /// Takes the result of the running clone, which has only compared. The next one reads from the same location.
    pub(super) fn compared(
        &mut self,
        now: Duration,
        server: ServerId,
        changes: &ChangedBlocks,
        link: &mut Link,
    ) {
        let Some(running) =
            self.running.as_ref().filter(|running| running.server == server && running.rate.is_some())
        else {
            return;
        };
        if matches!(self.comparison, Comparison::Due) {
            self.location = Some(running.source.clone());
            self.comparison = Comparison::Reported(changes.clone());
            self.targets.clear();
            self.account(now, link, false);
        }
    }

    /// Returns the source of a clone that may start now, and its rate if it is in the other cell. Such a clone is
    /// charged to the link in full.
    fn choose_source(
        &mut self,
        now: Duration,
        view: &impl ImportView,
        link: &mut Link,
    ) -> Option<(ExtentSource, Option<u64>)> {
        if self.failures < FAILURES_TOLERATED
            && let Some(source) = view.local_source(&self.wanted)
        {
            self.locate_at = None;
            return Some((source, None));
        }
        if self.waits_for_another(link) {
            return None;
        }
        if self.location.is_none() {
            self.locate_at.get_or_insert(now);
            return None;
        }
        if !link.budget.is_open(now) || link.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }
        link.fetching.insert(self.wanted.tag, self.wanted.position());
        link.budget.charge(now, self.length().into());
        link.in_flight_bytes += self.length();
        Some((self.location.take()?, Some(link.budget.bytes_per_s)))
    }

    /// Has the other servers copy the chunk, and commits it once they have finished or failed.
    fn spread(
        &mut self,
        now: Duration,
        chunk: ChunkId,
        present: Vec<ServerId>,
        absent: &[ServerId],
        plan: &mut Plan,
    ) {
        self.problem = None;
        self.locate_at = None;
        if self.copying_since.is_none() {
            self.resend_at = now;
        }
        let since = *self.copying_since.get_or_insert(now);
        if absent.is_empty() || now.saturating_sub(since) >= COPY_TIMEOUT {
            plan.steps.push(StageStep::Commit(self.wanted.position(), chunk, present));
        } else if self.resend_at <= now {
            self.resend_at = now + RESEND;
            self.targets = absent.to_vec();
            plan.transfers.extend(absent.iter().map(|&server| Transfer::Copy {
                server,
                chunk,
                from: present[0],
                length: self.wanted.valid_length,
            }));
        }
    }

    pub(super) fn received(&mut self, server: ServerId, bytes: u64) {
        if let Some(running) = self.running.as_mut().filter(|running| running.server == server) {
            running.received = Some(bytes);
        }
    }

    /// Ends the running clone, which was charged to the link in full, and corrects the charge to the bytes that crossed
    /// the link. If those are unknown, the charge is the most that the clone can have transferred.
    fn account(&mut self, now: Duration, link: &mut Link, is_complete: bool) {
        let Some(Running { since, rate: Some(_), received, .. }) = self.running.take() else { return };
        let known = received.or(is_complete.then_some(self.length()));
        let charged = i128::from(self.length());
        let possible = link.budget.bytes_in(now.saturating_sub(since)).min(charged);
        link.budget.charge(now, known.map_or(possible, i128::from) - charged);
        link.fetched_bytes = link.fetched_bytes.saturating_add(known.unwrap_or(0));
    }

    /// Gives up the running clone.
    fn stop(&mut self, now: Duration, link: &mut Link) {
        self.account(now, link, false);
        link.fetching.retain(|_, at| *at != self.wanted.position());
    }

    fn avoid_server(&mut self, server: ServerId) {
        if !self.avoid.contains(&server) {
            self.avoid.push(server);
        }
    }

    /// Takes a server's report of a failure. While the further copies are being made, that server is only left out. A
    /// failed clone is repeated after a pause.
    pub(super) fn failed(&mut self, now: Duration, server: ServerId, is_full: bool, link: &mut Link) {
        self.targets.clear();
        if self.copying_since.is_some() {
            return self.avoid_server(server);
        }
        if self.running.as_ref().is_none_or(|running| running.server != server) {
            return;
        }
        self.stop(now, link);
        self.retry_at = now + BACKOFF_FIRST.saturating_mul(1 << self.failures.min(8)).min(BACKOFF_MAX);
        self.failures += 1;
        if is_full || self.failures.is_multiple_of(FAILURES_PER_SERVER) {
            self.avoid_server(server);
        }
        let problem = if is_full { ImportProblem::NoSpace } else { ImportProblem::SourceUnreachable };
        self.problem = (is_full || self.failures > FAILURES_TOLERATED).then_some(problem);
    }
}
