//! Decides how the data of an inbound round, or of a lost chunk, reaches this cell's chunkservers
//! (`docs/design/mirrors.md`). Pure.
//!
//! Each wanted extent gets a staged chunk. Its first server clones it, from a local chunk with the same tag if there is
//! one, and otherwise from the source cell. The other servers copy it from the first, and then it is committed. Every
//! step follows from the rows and the reports, so a new leader needs only the list of wanted extents.
//!
//! If the first server finds that few blocks differ from the chunk that is replaced, the extent gets a staged patch
//! instead, which is filled in the same way. If that chunk has the wanted tag, it is staged itself.

mod budget;
mod feed;
mod job;
mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::staged_chunks::{ChangedBlocks, Position, WantedExtent};
use mooseng_meta::{ContentTag, STAGE_STEPS_MAX, StageStep};
use mooseng_types::{ByteRanges, CellId, ChunkId, ServerId};

use self::budget::Budget;
pub(crate) use self::feed::{Feed, RoundExtents};
use self::job::Job;
pub(crate) use self::search::Search;
use super::extent_source::{CloneScope, ExtentSource};

/// The maximum number of extents that are pending, and of finished ones that are remembered.
const PENDING_MAX: usize = 2048;
/// The maximum number of small extents in progress. One takes about 0.5 s at a round-trip time of 100 ms. A chunkserver
/// can queue them all.
const ACTIVE_MAX: usize = 1024;
/// An extent of at least this length counts as [`LARGE_WEIGHT`] small ones.
const LARGE_FROM: u64 = 1 << 20;
const LARGE_WEIGHT: usize = 4;
/// No further transfer from the source starts while this many bytes are in flight.
const IN_FLIGHT_BYTES_MAX: u64 = 512 << 20;
/// A request for a location is repeated after this time.
const LOCATE_AGAIN: Duration = Duration::from_secs(3);

/// Why an import makes no progress. It keeps retrying.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub(crate) enum ImportProblem {
    #[error(
        "the chunkservers of this cell's region are full, or none suits the storage class: free some space or add a chunkserver"
    )]
    NoSpace,
    #[error(
        "no chunkserver of this cell's region can take a copy: check `mooseng server list` and the storage class"
    )]
    NoServer,
    #[error("the source cell has no readable copy of a chunk: check its chunkservers with `mooseng status`")]
    SourceLost,
    #[error(
        "chunks cannot be read from the source cell: check the network between the regions' chunkservers"
    )]
    SourceUnreachable,
}

/// The progress of an import.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ImportStatus {
    /// Extents that are wanted and not yet staged, and their bytes.
    pub(crate) pending: u64,
    pub(crate) pending_bytes: u64,
    /// Extents that were staged, or found staged, since the last cancellation.
    pub(crate) done: u64,
    /// Bytes received from the source under this leader.
    pub(crate) fetched_bytes: u64,
    pub(crate) problem: Option<ImportProblem>,
}

/// The staged chunk of a wanted extent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Staged {
    /// There is none, or all its copies are lost.
    None,
    /// It is allocated on these servers.
    Allocated(ChunkId, Vec<ServerId>),
    Committed,
    /// None is needed: the round omits the file, or the lost chunk is back or gone.
    Needless,
}

/// What is known of one server's copy of a staged chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Holding {
    Present,
    Absent,
    /// The server is down.
    Unavailable,
    /// The server has yet to report to this leader.
    Unknown,
}

/// The importer's view of the rows and the chunkservers.
pub(crate) trait ImportView {
    fn staged(&self, wanted: &WantedExtent) -> Staged;
    fn holding(&self, server: ServerId, chunk: ChunkId) -> Holding;
    /// Returns a chunk of this cell that has the wanted bytes.
    fn local_source(&self, wanted: &WantedExtent) -> Option<ExtentSource>;
    /// Returns a chunk of this cell that probably has most of them.
    fn base(&self, wanted: &WantedExtent) -> Option<ExtentSource>;
    /// Whether the chunk that the extent will replace has the wanted bytes, and can be read.
    fn is_unchanged(&self, wanted: &WantedExtent) -> bool;
    /// Returns the chunk over which the extent may be staged as a patch.
    fn patch_base(&self, wanted: &WantedExtent) -> Option<ExtentSource>;
    /// Returns the ranges of the staged chunk, if it is a patch.
    fn patched(&self, wanted: &WantedExtent) -> Option<ByteRanges>;
    /// Chooses at least one server for a new chunk.
    fn place(&mut self, wanted: &WantedExtent, avoid: &[ServerId]) -> Result<Vec<ServerId>, ImportProblem>;
}

/// A command to a chunkserver. The copy gets the first version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Transfer {
    /// Clone a chunk. `rate` is set if it is in the source cell; 0 means unlimited. The bytes that it shares with
    /// `base` do not cross the link.
    Clone {
        server: ServerId,
        chunk: ChunkId,
        source: ExtentSource,
        rate: Option<u64>,
        base: Option<Box<ExtentSource>>,
        scope: CloneScope,
    },
    /// Copy the staged chunk from another server of this cell.
    Copy { server: ServerId, chunk: ChunkId, from: ServerId, length: u32 },
}

/// The output of a turn. The steps must be applied or refused before the next turn.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<StageStep>,
    pub(crate) transfers: Vec<Transfer>,
}

/// What the jobs of one source share.
#[derive(Debug, Default)]
struct Link {
    budget: Budget,
    /// For each tag, the job that has begun to fetch it from the source. Other jobs wait, and then clone its chunk.
    fetching: BTreeMap<ContentTag, Position>,
    in_flight_bytes: u64,
    /// How long a job waits for lost data or for space before its file is omitted; `None` for ever.
    patience: Option<Duration>,
    fetched_bytes: u64,
}

/// Imports the extents of one source.
#[derive(Debug, Default)]
pub(crate) struct Importer {
    jobs: BTreeMap<Position, Job>,
    link: Link,
    finished: Vec<WantedExtent>,
    done: u64,
}

impl Importer {
    /// Returns how many more extents it accepts.
    pub(crate) fn room(&self) -> usize {
        PENDING_MAX.saturating_sub(self.jobs.len())
    }

    /// Adds an extent, unless it is pending. The caller respects [`Self::room`].
    pub(crate) fn want(&mut self, wanted: WantedExtent) {
        if self.jobs.get(&wanted.position()).is_none_or(|job| job.wanted != wanted) {
            self.jobs.insert(wanted.position(), Job::new(wanted));
        }
    }

    /// Whether an extent is pending.
    pub(crate) fn is_wanted(&self, position: Position) -> bool {
        self.jobs.contains_key(&position)
    }

    /// Returns up to `max` extents whose location must be requested from the source now.
    pub(crate) fn take_to_locate(&mut self, now: Duration, max: usize) -> Vec<WantedExtent> {
        let due = self.jobs.values_mut().filter(|job| job.locate_at.is_some_and(|at| at <= now));
        let ask = |job: &mut Job| {
            job.locate_at = Some(now + LOCATE_AGAIN);
            job.wanted
        };
        due.take(max).map(ask).collect()
    }

    /// Takes the source's answer, which must be for the snapshot of the wanted extent. `None` means that it has no
    /// readable copy.
    pub(crate) fn located(&mut self, position: Position, source: Option<ExtentSource>) {
        if let Some(job) = self.jobs.get_mut(&position) {
            job.located(source);
        }
    }

    /// Takes the source's answer that it expects no copy of an extent to return.
    pub(crate) fn lost(&mut self, now: Duration, position: Position) {
        if let Some(job) = self.jobs.get_mut(&position) {
            job.lost(now);
        }
    }

    /// Adds an extent whose location is known, if there is room and it is not pending.
    pub(crate) fn want_from(&mut self, wanted: WantedExtent, source: ExtentSource) {
        if self.room() > 0 && !self.is_wanted(wanted.position()) {
            let mut job = Job::new(wanted);
            job.locate_at = Some(Duration::ZERO);
            job.located(Some(source));
            self.jobs.insert(wanted.position(), job);
        }
    }

    /// Forgets the extents that need a new location.
    pub(crate) fn drop_unlocated(&mut self) {
        self.jobs.retain(|_, job| job.locate_at.is_none());
    }

    /// Sets how long lost data or a lack of space must last before a file is omitted; `None` for ever.
    pub(crate) fn set_patience(&mut self, patience: Option<Duration>) {
        self.link.patience = patience;
    }

    /// Returns the extents that were staged since the last call, or as many of them as are remembered.
    pub(crate) fn take_finished(&mut self) -> Vec<WantedExtent> {
        std::mem::take(&mut self.finished)
    }

    pub(crate) fn status(&self) -> ImportStatus {
        ImportStatus {
            pending: self.jobs.len() as u64,
            pending_bytes: self.jobs.values().map(Job::length).sum(),
            done: self.done,
            fetched_bytes: self.link.fetched_bytes,
            problem: self.jobs.values().filter_map(|job| job.problem).min(),
        }
    }

    /// Sets the limit for records and data; 0 for none. Running transfers keep the old one.
    pub(crate) fn set_rate(&mut self, bytes_per_s: u64) {
        self.link.budget.bytes_per_s = bytes_per_s;
    }

    /// Whether the limit allows another transfer.
    pub(crate) fn may_transfer(&self, now: Duration) -> bool {
        self.link.budget.is_open(now)
    }

    /// Counts received records against the limit.
    pub(crate) fn charge(&mut self, now: Duration, bytes: u64) {
        self.link.budget.charge(now, bytes.into());
    }

    /// Advances the first [`ACTIVE_MAX`] extents that are not waiting to retry.
    pub(crate) fn turn(&mut self, now: Duration, view: &mut impl ImportView) -> Plan {
        let mut plan = Plan::default();
        let jobs = &mut self.jobs;
        self.link.in_flight_bytes = jobs.values().map(Job::bytes_in_flight).sum();
        self.link.fetching.retain(|tag, at| jobs.get(at).is_some_and(|job| job.wanted.tag == *tag));
        let mut active = 0;
        let mut finished = Vec::new();
        for job in jobs.values_mut().filter(|job| job.retry_at <= now) {
            if active >= ACTIVE_MAX {
                break;
            }
            if job.advance(now, view, &mut self.link, &mut plan) {
                finished.push(job.wanted);
            } else if !job.waits_for_another(&self.link) {
                active += if job.length() >= LARGE_FROM { LARGE_WEIGHT } else { 1 };
            }
            if plan.steps.len() == STAGE_STEPS_MAX {
                break;
            }
        }
        for wanted in &finished {
            jobs.remove(&wanted.position());
        }
        self.done += finished.len() as u64;
        self.finished.extend(finished.into_iter().take(PENDING_MAX - self.finished.len()));
        plan
    }
}

/// The importers of a cell's leader, by source.
#[derive(Debug, Default)]
pub(crate) struct Imports(BTreeMap<CellId, Importer>);

impl Imports {
    pub(crate) fn of(&mut self, source: CellId) -> &mut Importer {
        self.0.entry(source).or_default()
    }

    /// Returns the progress of a source's import.
    pub(crate) fn status(&self, source: CellId) -> ImportStatus {
        self.0.get(&source).map(Importer::status).unwrap_or_default()
    }

    /// Forgets what was wanted from a source. Its staged chunks stay, for the next round to reuse.
    pub(crate) fn cancel(&mut self, source: CellId) {
        if let Some(importer) = self.0.get_mut(&source) {
            *importer = Importer { link: std::mem::take(&mut importer.link), ..Importer::default() };
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.values().all(|importer| importer.jobs.is_empty())
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (CellId, &mut Importer)> {
        self.0.iter_mut().map(|(source, importer)| (*source, importer))
    }

    /// Handles a server's report of the bytes that it has received from the source for a chunk.
    pub(crate) fn received(&mut self, server: ServerId, chunk: ChunkId, bytes: u64) {
        let mut jobs = self.0.values_mut().flat_map(|importer| importer.jobs.values_mut());
        if let Some(job) = jobs.find(|job| job.chunk == Some(chunk)) {
            job.received(server, bytes);
        }
    }

    /// Handles a server's report that a chunk differs little from its base, and was therefore not created.
    pub(crate) fn compared(
        &mut self,
        now: Duration,
        server: ServerId,
        chunk: ChunkId,
        changes: &ChangedBlocks,
    ) {
        for Importer { jobs, link, .. } in self.0.values_mut() {
            if let Some(job) = jobs.values_mut().find(|job| job.chunk == Some(chunk)) {
                job.compared(now, server, changes, link);
            }
        }
    }

    /// Handles a server's report that it failed to create a chunk.
    pub(crate) fn failed(&mut self, now: Duration, server: ServerId, chunk: ChunkId, is_full: bool) {
        for Importer { jobs, link, .. } in self.0.values_mut() {
            if let Some(job) = jobs.values_mut().find(|job| job.chunk == Some(chunk)) {
                job.failed(now, server, is_full, link);
            }
        }
    }
}
