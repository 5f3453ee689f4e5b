//! The write lease of one chunk: its phase and its writes. Pure.
//!
//! Three counters track the data at risk. *Confirmed* counts the changes that every copy in the chain has acknowledged;
//! *synced* is the last one covered by a sync; *committed* is the last one known to the masters. Confirmed but unsynced
//! data may be lost when servers stop, so an interrupted copy must not silently continue under a new version
//! (docs/design/data-path.md).

mod faults;
mod overwrite;
mod shards;
mod space;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::limits::FAILED_MAX;
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{
    Attributes, ByteRanges, CHUNK_SIZE, ChunkCause, ChunkId, ChunkVersion, Code, ServerId, invariant,
};

pub(crate) use self::faults::FaultOutcome;
use self::shards::FailedShards;
pub use self::space::ChainReport;
use self::space::Shortage;
use super::block_log::BlockLog;
use super::failures::FailureHistory;
use crate::pure::chunk::{Grant, Granted};
use crate::pure::file::action::{GrantParams, Prepare};
use crate::pure::file::erasure::patch::Patch;
use crate::pure::file::erasure::pieces::{Pieces, Writable};
use crate::pure::rpc::Timers;
use crate::pure::rpc::failed_servers::{FailedServers, Retention};

/// How long a new chunk is kept away from a server that failed it, across regions. That time bounds their number.
const AVOIDANCE: Retention = Retention { time: Duration::from_secs(10), servers_max: usize::MAX };

/// The phase of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// A grant is needed.
    Wanted,
    /// A grant request is in flight.
    Granting,
    /// The copies need preparing; `running` is set while an operation does so.
    Preparing { running: bool },
    /// The lease is usable.
    Held,
}

/// The effect of a grant on the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrantEffect {
    /// The grant is the first or directly follows the last, so no other client had the chunk in between.
    Continues,
    /// Another client may have had the chunk. `lost` is set if acknowledged data was uncommitted.
    Reset { lost: bool },
}

/// Whether all copies have the written data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Copies {
    /// No difference is known.
    Identical,
    /// A write failed for lack of space, but some copies may have applied it.
    Diverged,
    /// Like `Diverged`, and the lease is ending with an uncommitted version, which makes the masters reconcile the
    /// copies.
    Ending,
}

/// The write lease of one chunk and the state of its writes.
#[derive(Debug)]
pub(crate) struct WriteLease {
    /// Distinguishes this lease from earlier ones of the same chunk.
    pub(crate) number: u64,
    pub(crate) phase: Phase,
    /// The last grant.
    pub(crate) grant: Option<Arc<Grant>>,
    /// The steps that the copies still need before the first write.
    prepare: VecDeque<Prepare>,
    /// The copies have completed those steps.
    prepared: bool,
    /// The length that the copies were truncated to, until a sync covers the truncation.
    cut: Option<u64>,
    /// The last grant was for a chunk with no committed data.
    fresh: bool,
    /// The inline content, while the metadata still has it; the commit removes it there.
    fill: Option<Bytes>,
    /// The last version that every copy of its chain is known to have adopted.
    pub(crate) adopted: Option<ChunkVersion>,
    /// The start time of the last request that the whole chain completed; each copy then had all earlier acknowledged
    /// data.
    pub(crate) intact_at: Duration,
    /// The number of chain requests in flight.
    pub(crate) requests_in_flight: u32,
    pub(crate) confirmed: u64,
    pub(crate) synced: u64,
    pub(crate) committed: u64,
    /// The counters have started over since the last commit was sent, so its reply says nothing about them.
    pub(crate) is_commit_outdated: bool,
    /// The last change that is durable and part of the file although its commit is deferred.
    deferred: u64,
    /// The chunk and version of the last commit, and the length of the file from the start of the chunk after it.
    last_commit: Option<((ChunkId, ChunkVersion), u64)>,
    /// The highest file offset that the chain has acknowledged under this lease.
    pub(crate) acked_end: u64,
    /// A sync or an adoption is in flight.
    pub(crate) syncing: bool,
    /// The lease is being released; no new work starts under it.
    pub(crate) closing: bool,
    /// When an append first found the lease granted.
    pub(crate) appending_since: Option<Duration>,
    pub(crate) failures: FailureHistory,
    /// What the next grant request tells the masters.
    params: GrantParams,
    pub(crate) copies: Copies,
    /// Servers that reported an interruption while the copy was written.
    interrupted: BTreeSet<ServerId>,
    /// Servers that had no space for the chunk, which the masters may not know yet.
    full: BTreeSet<ServerId>,
    shortage: Shortage,
    /// The number of observed changes by other clients when the lease was granted.
    pub(crate) foreign_changes: u64,
    /// Set if the chunk is a patch.
    pub(crate) patch: Option<Patch>,
    pub(crate) blocks: BlockLog,
    /// For an erasure-coded chunk, the pieces that all shards have.
    pub(crate) pieces: Pieces,
    failed_shards: FailedShards,
    /// Servers that have failed the new chunk. The masters may reach a region that this client does not.
    avoided: FailedServers,
    /// A grant has named failed servers. Even if it was refused, the version must rise before the next write, or
    /// one that is stuck behind a broken link could later overwrite it.
    must_fence: bool,
    /// The grant that is awaited or being prepared may be from before a lapse of the session.
    may_be_outdated: bool,
    pub(crate) timers: Timers,
}

impl WriteLease {
    pub(crate) fn new(number: u64) -> Self {
        Self {
            number,
            phase: Phase::Wanted,
            grant: None,
            prepare: VecDeque::new(),
            prepared: false,
            cut: None,
            fresh: false,
            fill: None,
            adopted: None,
            intact_at: Duration::ZERO,
            requests_in_flight: 0,
            confirmed: 0,
            synced: 0,
            committed: 0,
            is_commit_outdated: false,
            deferred: 0,
            last_commit: None,
            acked_end: 0,
            syncing: false,
            closing: false,
            appending_since: None,
            failures: FailureHistory::default(),
            params: GrantParams::default(),
            copies: Copies::Identical,
            interrupted: BTreeSet::new(),
            full: BTreeSet::new(),
            shortage: Shortage::None,
            foreign_changes: 0,
            patch: None,
            blocks: BlockLog::default(),
            pieces: Pieces::default(),
            failed_shards: FailedShards::default(),
            avoided: FailedServers::default(),
            must_fence: false,
            may_be_outdated: false,
            timers: Timers::default(),
        }
    }

    /// Returns the erasure code, if the chunk is written as shards.
    pub(crate) fn code(&self) -> Option<Code> {
        self.grant.as_ref().and_then(|grant| grant.code())
    }

    /// Whether this range of the chunk can be written under the lease.
    pub(crate) fn writable(&self, offset: u64, length: usize) -> Writable {
        if self.patch.as_ref().is_some_and(Patch::is_full) {
            Writable::Never
        } else if self.code().is_some() {
            self.pieces.writable(offset, length)
        } else {
            Writable::Now
        }
    }

    /// Whether a patch has acknowledged data that cannot be committed yet.
    pub(crate) fn awaits_sync(&self) -> bool {
        self.patch.as_ref().is_some_and(|patch| !patch.confirmed().is_empty())
    }

    /// Returns the end of a patch's committable data, if other data still awaits a sync.
    pub(crate) fn synced_end(&self) -> Option<u64> {
        if !self.awaits_sync() {
            return None;
        }
        let patch = self.patch.as_ref()?;
        Some(patch.synced().last().map_or(0, |range| range.end.into()))
    }

    /// Returns the last change that a commit would cover.
    pub(crate) fn to_commit(&self) -> u64 {
        if self.awaits_sync() { self.synced } else { self.confirmed }
    }

    /// Whether the lease can be released and no release is in progress.
    pub(crate) fn is_releasable(&self) -> bool {
        !self.closing && self.phase != Phase::Granting
    }

    pub(crate) fn is_unsynced(&self) -> bool {
        self.confirmed > self.synced
    }

    pub(crate) fn is_uncommitted(&self) -> bool {
        self.confirmed > self.committed
    }

    /// Whether every copy in the current chain has the current version.
    pub(crate) fn is_adopted(&self) -> bool {
        self.phase == Phase::Held
            && self.grant.as_ref().is_some_and(|grant| self.adopted == Some(grant.chunk.version))
    }

    /// Whether this chunk and version match the current grant.
    pub(crate) fn is_newest(&self, identity: (ChunkId, ChunkVersion)) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.chunk.identity() == identity)
    }

    /// Whether the masters may be replacing this chunk, because no write to it was acknowledged.
    pub(crate) fn may_be_recreated(&self) -> bool {
        self.phase == Phase::Granting && self.confirmed == 0
    }

    /// Whether the next grant request waits for the requests in flight.
    pub(crate) fn must_drain(&self) -> bool {
        // The leader may have to move a copy.
        let lacks_space = self.shortage == Shortage::Found;
        // The grant may have the same version, so a late reply would count although the truncation has undone its write.
        let repeats_cut = self.confirmed == 0 && self.cut.is_some();
        self.requests_in_flight > 0 && (lacks_space || repeats_cut)
    }

    /// Starts a grant request and returns its parameters.
    pub(crate) fn begin_grant(&mut self) -> GrantParams {
        self.report_full();
        self.phase = Phase::Granting;
        self.may_be_outdated = false;
        let nothing_written = self.confirmed == 0 && self.adopted.is_none();
        let params = std::mem::take(&mut self.params);
        GrantParams { nothing_written, renew: params.renew || self.copies == Copies::Ending, ..params }
    }

    /// Like `begin_grant`. Across regions, a chunk that may be placed anew also avoids the servers that failed it
    /// before; it could otherwise alternate between the servers behind one broken link.
    pub(crate) fn begin_grant_at(&mut self, now: Duration) -> GrantParams {
        let mut params = self.begin_grant();
        self.must_fence |= self.timers.is_wan() && !params.failed.is_empty();
        if self.timers.is_wan() && params.nothing_written && !params.failed.is_empty() {
            self.avoided.expire(now);
            for server in &params.failed {
                self.avoided.record(*server, now, AVOIDANCE);
            }
            let mut earlier: Vec<_> =
                self.avoided.servers().filter(|server| !params.failed.contains(server)).collect();
            earlier.sort_unstable();
            params.failed.extend(earlier.into_iter().take(FAILED_MAX.saturating_sub(params.failed.len())));
        }
        params
    }

    /// Applies a grant from the masters.
    pub(crate) fn granted(&mut self, granted: Granted<Attributes>) -> GrantEffect {
        let Granted { mut grant, valid_length, inline, fresh, below, .. } = granted;
        let continues = self.is_continued_by(&grant);
        // `below` is the base chunk, and is set if the granted chunk is a patch.
        self.patch = match (self.patch.take(), below) {
            (Some(mut patch), Some(below)) if continues => {
                patch.resume(below);
                Some(patch)
            }
            (_, below) => below.map(Patch::new),
        };
        let effect = if continues { GrantEffect::Continues } else { self.start_over() };
        if self.copies == Copies::Ending {
            self.copies = Copies::Identical;
        }

        self.fresh = fresh;
        self.fill = inline.filter(|content| !content.is_empty());
        self.plan_preparation(valid_length);
        if grant.parts.is_some() && !self.is_newest(grant.chunk.identity()) {
            // Adopting a version changes the shards, so they must be synced again.
            self.synced = 0;
            self.failed_shards.exchange();
        }

        // A grant at the old version fences nothing, so another request with `renew` follows. The first request does
        // not set `renew`: if a refused request had raised the version already, a second increment would leave a gap,
        // which looks like the lease of another client.
        let lacks_fence = self.must_fence && self.is_newest(grant.chunk.identity());
        self.must_fence = false;
        let lacks_space = self.shortage_remains(&grant);
        self.failed_shards.mark(&mut grant);

        self.grant = Some(Arc::new(grant));
        self.phase = Phase::Preparing { running: false };
        self.become_ready();
        if lacks_fence || lacks_space {
            self.params.renew |= lacks_fence;
            self.phase = Phase::Wanted;
        }
        effect
    }

    /// Whether a grant directly follows the last. Each lease increments the version, so a gap means that another client
    /// may have had the chunk.
    fn is_continued_by(&self, grant: &Grant) -> bool {
        let Some(last) = &self.grant else { return false };
        let last = &last.chunk;
        let new = &grant.chunk;
        last.chunk == new.chunk && (new.version == last.version || new.version == last.version.next())
    }

    /// Forgets the writes under earlier grants.
    fn start_over(&mut self) -> GrantEffect {
        let lost = self.is_at_risk();
        self.deferred = 0;
        self.last_commit = None;
        self.is_commit_outdated = true;
        self.confirmed = 0;
        self.synced = 0;
        self.committed = 0;
        self.acked_end = 0;
        self.adopted = None;
        self.prepared = false;
        self.pieces = Pieces::default();
        self.interrupted.clear();
        self.failed_shards = FailedShards::default();
        self.blocks.drop_punches();
        GrantEffect::Reset { lost }
    }

    /// Decides what the copies need before the first write. `valid_length` is the committed length of the chunk.
    fn plan_preparation(&mut self, valid_length: u64) {
        let may_have_excess = valid_length < CHUNK_SIZE;
        // An interrupted copy may have lost a truncation that no acknowledged write followed, so repeat it.
        if !self.prepared || self.confirmed == 0 {
            self.prepared = false;
            self.prepare.clear();
            // Without the truncation, an earlier writer's uncommitted bytes would appear once the file grows over them.
            self.cut = if may_have_excess && !self.fresh { Some(valid_length) } else { None };
            self.prepare.extend(self.cut.map(Prepare::Cut));
            self.prepare.extend(self.fill.clone().map(Prepare::Fill));
        } else {
            // Data committed meanwhile is part of the file.
            self.cut = if may_have_excess && self.cut.is_some() { Some(valid_length) } else { None };
        }
    }

    /// Makes the lease usable if no preparation step is left. A grant that may predate a lapse of the session is
    /// requested again instead.
    fn become_ready(&mut self) {
        if self.prepare.is_empty() {
            self.prepared = true;
            self.phase = if self.may_be_outdated { Phase::Wanted } else { Phase::Held };
        }
    }

    /// Requires a new grant before the next write. A request in flight does not count: it may get a stored reply.
    pub(crate) fn session_lapsed(&mut self) {
        self.may_be_outdated = true;
        if self.phase == Phase::Held {
            self.phase = Phase::Wanted;
        }
    }

    /// Starts the next preparation step.
    pub(crate) fn begin_prepare(&mut self) -> Option<Prepare> {
        let step = self.prepare.front().cloned()?;
        self.phase = Phase::Preparing { running: true };
        Some(step)
    }

    /// Records that the whole chain completed a preparation step.
    pub(crate) fn prepared(&mut self, grant: &Grant) {
        if self.is_newest(grant.chunk.identity()) && matches!(self.phase, Phase::Preparing { .. }) {
            let step = self.prepare.pop_front();
            // Writing the inline content to the copies is a change that needs a sync and a commit.
            if matches!(step, Some(Prepare::Fill(_))) {
                self.confirmed += 1;
            }
            self.adopted = Some(grant.chunk.version);
            // Each new grant repeats the truncation, which succeeds on a full disk too. Its success therefore does not
            // end a run of failures for lack of space.
            if self.failures.cause != Some(ChunkCause::Full) {
                self.succeeded();
            }
            self.phase = Phase::Preparing { running: false };
            self.become_ready();
        }
    }

    /// Records that every copy acknowledged a change sent at `begun`.
    pub(crate) fn confirm(&mut self, version: ChunkVersion, begun: Duration) {
        self.confirmed += 1;
        self.adopted = Some(version);
        if let Some(grant) = &self.grant {
            self.failed_shards.acknowledged(grant);
        }
        self.intact_at = self.intact_at.max(begun);
        if matches!(self.shortage, Shortage::Refused(_)) {
            self.shortage = Shortage::None;
        }
        self.succeeded();
    }

    /// Forgets the run of failures after a request has succeeded.
    fn succeeded(&mut self) {
        self.failures = FailureHistory::default();
        if !matches!(self.shortage, Shortage::Found | Shortage::Reported) {
            self.full.clear();
        }
        self.avoided.clear();
    }

    /// Records that the whole chain completed a sync or adoption started at `begun`. `covers` gives the changes and
    /// patch ranges that are durable.
    pub(crate) fn adopted(&mut self, grant: &Grant, covers: Option<(u64, &ByteRanges)>, begun: Duration) {
        if !self.is_newest(grant.chunk.identity()) {
            return;
        }
        self.adopted = Some(grant.chunk.version);
        self.intact_at = self.intact_at.max(begun);
        if let Some((changes, bytes)) = covers {
            self.synced = self.synced.max(changes);
            if let Some(patch) = &mut self.patch {
                patch.sync(bytes);
            }
            self.cut = None;
        }
        if !self.is_unsynced() {
            self.interrupted.clear();
        }
        self.succeeded();
    }

    /// Whether the data must be synced before the commit, because a power cut would otherwise destroy the previous
    /// content too. `durable` means that `fsync` syncs to disk; `release` marks the last commit.
    pub(crate) fn must_sync_first(&self, durable: bool, release: bool) -> bool {
        let removes_inline = self.fill.is_some() && self.is_unsynced();
        // Only the synced ranges of a patch can be committed. The rest needs a sync now if this is the last commit, or
        // if the commit would otherwise have nothing new.
        let of_patch = self.awaits_sync() && (release || self.synced <= self.committed);
        self.code().is_some()
            || of_patch
            || self.blocks.awaits_sync(self.synced)
            || (durable && removes_inline)
    }

    /// Whether the commit must wait for all requests in flight under the lease.
    pub(crate) fn must_quiesce(&self, release: bool) -> bool {
        self.code().is_some() || (release && self.patch.is_some())
    }

    /// Records that all changes up to number `confirmed` are committed under this chunk and version, and that the file
    /// ends `length` bytes after the start of the chunk.
    pub(crate) fn committed(&mut self, confirmed: u64, identity: (ChunkId, ChunkVersion), length: u64) {
        self.blocks.committed(length);
        self.last_commit = Some((identity, length));
        self.committed = self.committed.max(confirmed);
        self.fill = None;
    }
}

impl Validate for WriteLease {
    fn validate(&self) -> Result<(), Violation> {
        let Self { confirmed, synced, committed, deferred, .. } = *self;
        // Otherwise a later write would count as durable before it is.
        invariant!(
            synced.max(deferred) <= confirmed,
            "more than the {confirmed} confirmed changes are synced"
        );
        invariant!(committed <= confirmed, "{committed} changes are committed, but {confirmed} confirmed");
        if self.phase == Phase::Held {
            invariant!(self.grant.is_some(), "a lease is usable without a version");
            invariant!(self.prepare.is_empty(), "a lease is usable before its copies are prepared");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
