//! The steps shared by all operations: advance a lease, send a piece, sync a chain, commit. Each inspects the state,
//! issues at most one action and marks it as in progress. Pure.

use std::time::Duration;

use mooseng_types::{CHUNK_SIZE, ChunkCause, ChunkIndex, INLINE_MAX, PATCH_RANGES_MAX};

use super::buffer::{PIECE_SIZE, Piece, Take};
use super::lease::{GrantParams, Phase, Verdict, WriteLease};
use crate::Loss;
use crate::pure::chunk::{Commit, CommitChunk, Fault, Grant};
use crate::pure::file::erasure::pieces::Writable;
use crate::pure::file::{Action, CommitJob, File, InlineJob, LeaseKey, ReleaseJob, SyncJob, WriteJob};

/// Maximum number of patch and block ranges per commit. A single chunk may exceed it.
const COMMIT_RANGES_MAX: usize = 8 * PATCH_RANGES_MAX;

/// The result of a step.
#[derive(Debug)]
pub(crate) enum Progress {
    /// There is nothing to do.
    Ready,
    /// Perform this action next.
    Do(Action),
    /// Work is in progress, or a backoff lasts until this time.
    Wait(Option<Duration>),
}

/// A requirement on the copies of a lease.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need {
    /// They have the lease's version.
    Version,
    /// At this time or later, the copies with that version had all earlier acknowledged, unsynced data.
    Intact { since: Duration },
    /// The changes up to this number are on disk.
    Disks { up_to: u64 },
}

impl Need {
    fn is_met(self, lease: &WriteLease) -> bool {
        match self {
            Self::Version => lease.is_adopted(),
            Self::Intact { since } => {
                !lease.is_unsynced() || (lease.is_adopted() && lease.intact_at >= since)
            }
            Self::Disks { up_to } => lease.synced >= up_to.min(lease.confirmed),
        }
    }
}

/// Returns the earlier of two poll times.
pub(crate) fn earliest(a: Option<Duration>, b: Option<Duration>) -> Option<Duration> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}

impl File {
    /// Advances a chunk's lease until it is usable. With `closing`, also one that is being released.
    pub(crate) fn advance_lease(&mut self, index: ChunkIndex, closing: bool, now: Duration) -> Progress {
        if self.resizing || (self.writing_inline && index.raw() == 0) {
            return Progress::Wait(None);
        }
        let met = self.past_failures.remove(&index).filter(|failures| failures.is_recent(now));
        let lease = self.lease_of(index);
        if let Some(met) = met.filter(|_| lease.failures.since.is_none()) {
            lease.failures = met;
        }
        if lease.closing && !closing {
            return Progress::Wait(None);
        }
        if lease.is_lost() {
            lease.give_up_unsynced();
            self.losses.note(Loss::Interrupted);
            self.wakeup = true;
        }
        let piece = if self.may_encode(index) { PIECE_SIZE as u32 } else { 0 };
        let lease = self.lease_of(index);
        let key = LeaseKey { index, number: lease.number };
        if now < lease.failures.not_before {
            return Progress::Wait(Some(lease.failures.not_before));
        }
        match lease.phase {
            Phase::Wanted if lease.must_drain() => Progress::Wait(None),
            Phase::Wanted => {
                Progress::Do(Action::Grant(key, GrantParams { piece, ..lease.begin_grant_at(now) }))
            }
            Phase::Granting | Phase::Preparing { running: true } => Progress::Wait(None),
            Phase::Preparing { running: false } => match (lease.grant.clone(), lease.begin_prepare()) {
                (Some(grant), Some(step)) => {
                    lease.users += 1;
                    Progress::Do(Action::Prepare(key, grant, step))
                }
                _ => Progress::Wait(None),
            },
            Phase::Held => Progress::Ready,
        }
    }

    /// Whether a new chunk is written sequentially from its start, and the file has no inline content.
    fn may_encode(&self, index: ChunkIndex) -> bool {
        self.is_encodable(index) && self.buffer.begins_with(index.start()) >= self.options.parts_from
    }

    /// Whether a chunk could be erasure-coded directly if it were written from its start.
    pub(crate) fn is_encodable(&self, index: ChunkIndex) -> bool {
        let is_new = self.leases.get(&index).is_none_or(|lease| lease.grant.is_none());
        let is_small = self.inline().is_some_and(|content| !content.is_empty());
        is_new && !is_small && self.streams
    }

    /// Sends a piece that `which` allows, or advances its lease. Returns `Ready` if there is none.
    pub(crate) fn send_step(&mut self, which: Take, closing: bool, now: Duration) -> Progress {
        self.give_up_pieces(now);
        if let Some(piece) = self.take_piece(which, closing, now) {
            return Progress::Do(Action::Write(self.write_job(piece, now)));
        }
        let mut wait = None;
        let mut waiting = false;
        for index in self.buffer.waiting_chunks(which) {
            match self.advance_lease(index, closing, now) {
                Progress::Ready if self.has_pending(which, index, Writable::Never) => {
                    return self.end_encoded(index, now);
                }
                // Extents that may still grow are not waited for.
                Progress::Ready => {
                    waiting |= !which.continues() || self.has_pending(which, index, Writable::Now)
                }
                Progress::Do(action) => return Progress::Do(action),
                Progress::Wait(until) => (waiting, wait) = (true, earliest(wait, until)),
            }
        }
        match self.take_piece(which, closing, now) {
            Some(piece) => Progress::Do(Action::Write(self.write_job(piece, now))),
            None if waiting => Progress::Wait(wait),
            None => Progress::Ready,
        }
    }

    /// Whether a chunk has pending data that its lease classifies as `writable`.
    fn has_pending(&self, which: Take, index: ChunkIndex, writable: Writable) -> bool {
        let lease = self.leases.get(&index);
        let is_such =
            |at, length| lease.is_some_and(|lease| lease.writable(at - index.start(), length) == writable);
        self.buffer.any_waiting(which, index, is_such)
    }

    /// Commits an erasure-coded chunk as it is and ends its lease, because an overwrite must go to full copies.
    pub(crate) fn end_encoded(&mut self, index: ChunkIndex, now: Duration) -> Progress {
        match self.commit_step(Some(&[index]), true, now) {
            Progress::Ready => match self.leases.get(&index) {
                Some(lease) if lease.users > 0 => Progress::Wait(None),
                // Nothing was written under it.
                Some(lease) => {
                    let leases = vec![LeaseKey { index, number: lease.number }];
                    self.changing = true;
                    Progress::Do(Action::ReleaseLeases(ReleaseJob { leases, held: true }))
                }
                None => Progress::Wait(Some(now)),
            },
            other => other,
        }
    }

    /// Commits the first complete erasure-coded chunk if no earlier chunk is incomplete, so that the end of a file
    /// never appears without its beginning. Returns `Ready` if there is none.
    pub(crate) fn commit_full_encoded(&mut self, now: Duration) -> Progress {
        let first = self.leases.iter().find(|(_, lease)| lease.is_uncommitted());
        let is_full = |(_, lease): &(_, &WriteLease)| {
            lease.code().is_some() && lease.pieces.are_all() && lease.users == 0
        };
        match first.filter(is_full).map(|(index, _)| *index) {
            Some(index) if !self.has_gap_before(index) => self.commit_step(Some(&[index]), true, now),
            _ => Progress::Ready,
        }
    }

    /// Takes a piece of the chunk with the fewest requests in flight, so that one file keeps several disks busy.
    fn take_piece(&mut self, which: Take, closing: bool, now: Duration) -> Option<Piece> {
        if self.resizing {
            return None;
        }
        let mut chunks = self.buffer.waiting_chunks(which);
        chunks.sort_by_key(|index| self.leases.get(index).map(|lease| lease.users));
        for index in chunks {
            let Some(lease) = self.leases.get(&index) else { continue };
            let is_tail = self.overwrites.ordered == Some(LeaseKey { index, number: lease.number });
            let is_usable = lease.phase == Phase::Held
                && (closing || !lease.closing)
                && now >= lease.failures.not_before
                && !lease.is_lost()
                && (lease.users == 0 || !is_tail);
            if !is_usable {
                continue;
            }
            let is_writable =
                |at: u64, length: usize, again: bool| match lease.writable(at - index.start(), length) {
                    Writable::Now => true,
                    Writable::Last => again || !which.continues(),
                    Writable::Never => false,
                };
            let piece =
                self.buffer.take_within(index.start()..index.start() + CHUNK_SIZE, which, is_writable);
            if piece.is_some() {
                return piece;
            }
        }
        None
    }

    /// Starts a write under a lease that is held.
    pub(crate) fn write_job(&mut self, piece: Piece, now: Duration) -> WriteJob {
        let index = ChunkIndex::of_offset(piece.offset).unwrap_or(ChunkIndex::from_raw(u32::MAX));
        let lease = self.lease_of(index);
        lease.users += 1;
        if !piece.is_hole {
            lease.blocks.write(piece.offset - index.start(), piece.data.len() as u64);
        }
        let grant = lease.grant.clone().unwrap_or_else(|| unreachable!("a lease that is held has a grant"));
        let key = LeaseKey { index, number: lease.number };
        let continues = lease.is_unsynced();
        let exists = lease.confirmed > 0;
        let follows = lease.confirmed;
        WriteJob {
            lease: key,
            grant,
            piece,
            more: Vec::new(),
            continues,
            exists,
            sync: false,
            follows,
            begun: now,
        }
    }

    /// Advances the lease of a later chunk while earlier pieces are still being sent, so that its round trip does not drain
    /// the pipeline.
    pub(crate) fn lease_ahead(&mut self, which: Take, now: Duration) -> Option<Action> {
        self.buffer.waiting_chunks(which).into_iter().find_map(|index| {
            match self.advance_lease(index, false, now) {
                Progress::Do(action) => Some(action),
                Progress::Ready | Progress::Wait(_) => None,
            }
        })
    }

    /// Drops and reports data that could not be written for too long; keeping it would eventually block every other
    /// writer.
    fn give_up_pieces(&mut self, now: Duration) {
        let time_limit = self.options.patience;
        let over = |lease: &WriteLease| lease.failures.lasts(now) >= time_limit;
        let given_up: Vec<_> = self
            .leases
            .iter()
            .filter(|(_, lease)| over(lease))
            .map(|(index, lease)| (*index, lease.failures.cause))
            .collect();
        self.wakeup |= !given_up.is_empty();
        for (index, cause) in given_up {
            let encoded = self.leases.get(&index).filter(|lease| lease.code().is_some());
            if let Some(key) = encoded.map(|lease| LeaseKey { index, number: lease.number }) {
                // Some shards may have a piece that others lack, so they do not form a valid chunk.
                self.lose_all(key, cause.unwrap_or(ChunkCause::Silent));
            }
            if self.buffer.discard_chunk(index, false) {
                self.losses.note(cause.map_or(Loss::NoAnswer, Loss::Unwritable));
            }
            let lease = self.lease_of(index);
            lease.failures = Default::default();
            if lease.users == 0
                && !lease.is_unsynced()
                && !lease.is_uncommitted()
                && lease.phase == Phase::Wanted
            {
                self.leases.remove(&index);
            }
        }
    }

    /// Makes the copies of a chunk meet `need`.
    pub(crate) fn sync_step(&mut self, index: ChunkIndex, need: Need, now: Duration) -> Progress {
        let Some(lease) = self.leases.get_mut(&index) else { return Progress::Ready };
        if need.is_met(lease) {
            return Progress::Ready;
        }
        if lease.syncing {
            return Progress::Wait(None);
        }
        match self.advance_lease(index, true, now) {
            Progress::Ready => {}
            other => return other,
        }
        let Some(lease) = self.leases.get_mut(&index) else { return Progress::Ready };
        // A lost lease has nothing to sync any more.
        if need.is_met(lease) {
            return Progress::Ready;
        }
        let Some(grant) = lease.grant.clone() else { return Progress::Wait(None) };
        lease.syncing = true;
        lease.users += 1;
        let key = LeaseKey { index, number: lease.number };
        let continues = lease.is_unsynced();
        let covers = lease.confirmed;
        let durable = matches!(need, Need::Disks { .. });
        let sync = durable && lease.is_adopted();
        let exists = covers > 0;
        let written = lease.patch.as_ref().map(|patch| patch.confirmed().clone()).unwrap_or_default();
        let job = SyncJob { lease: key, grant, continues, exists, durable, covers, written, begun: now };
        Progress::Do(if sync { Action::Sync(job) } else { Action::Adopt(job) })
    }

    /// Commits written data; with `only`, just of those chunks. With `release` their leases end. Returns `Ready` if
    /// nothing is uncommitted.
    pub(crate) fn commit_step(
        &mut self,
        only: Option<&[ChunkIndex]>,
        release: bool,
        now: Duration,
    ) -> Progress {
        if self.changing {
            return Progress::Wait(None);
        }
        let in_scope = |index: &ChunkIndex| only.is_none_or(|only| only.contains(index));
        // An erasure-coded chunk has a single commit, which ends its lease.
        if !release && let Some(run) = self.first_encoded_run(in_scope) {
            if !run.preceding.is_empty() {
                match self.commit_step(Some(&run.preceding), false, now) {
                    Progress::Ready => {}
                    other => return other,
                }
            }
            return self.commit_step(Some(&run.encoded), true, now);
        }
        let indexes: Vec<ChunkIndex> = self
            .leases
            .iter()
            .filter(|(index, lease)| in_scope(index) && lease.is_uncommitted())
            .map(|(index, _)| *index)
            .collect();
        for index in &indexes {
            let durable = self.options.durable;
            let lease = self.lease_of(*index);
            if lease.must_quiesce(release) && lease.users > 0 {
                return Progress::Wait(None);
            }
            let first = lease.must_sync_first(durable, release);
            let target = lease.confirmed;
            // Only a version that the copies have may be committed.
            let adopted = self.sync_step(*index, Need::Version, now);
            let progress = match adopted {
                Progress::Ready if first => self.sync_step(*index, Need::Disks { up_to: target }, now),
                other => other,
            };
            match progress {
                Progress::Ready => {}
                other => return other,
            }
        }
        let indexes: Vec<ChunkIndex> = indexes
            .into_iter()
            .filter(|index| self.leases.get(index).is_some_and(WriteLease::is_uncommitted))
            .collect();
        if indexes.is_empty() && (self.mtime.is_none() || self.acked_end == 0 || only.is_some()) {
            if self.buffer.is_empty() {
                self.mtime = None;
            }
            return Progress::Ready;
        }
        // The bytes of other chunks are not part of the file yet.
        let end = if only.is_some() { self.acked_end_of(&indexes) } else { u64::MAX };
        Progress::Do(self.commit_job(&indexes, self.committable_size().min(end), release))
    }

    /// Returns the end of the acknowledged data in these chunks.
    fn acked_end_of(&self, indexes: &[ChunkIndex]) -> u64 {
        indexes.iter().filter_map(|index| Some(self.leases.get(index)?.acked_end)).max().unwrap_or(0)
    }

    /// Returns the file length that committable data supports.
    fn committable_size(&self) -> u64 {
        let last = self.acked_end.checked_sub(1).and_then(ChunkIndex::of_offset);
        let lease = last.and_then(|index| Some((index, self.leases.get(&index)?)));
        let end = lease.and_then(|(index, lease)| Some(index.start() + lease.synced_end()?));
        end.map_or(self.acked_end, |end| end.min(self.acked_end))
    }

    fn commit_job(&mut self, indexes: &[ChunkIndex], size_at_least: u64, release: bool) -> Action {
        let batch = &indexes[..self.commit_length(indexes)];
        let is_final = batch.len() == indexes.len();
        let mut job = CommitJob {
            commit: Commit { release, ..Commit::default() },
            leases: Vec::new(),
            blocks: Vec::new(),
            is_final,
            tail: None,
            is_tail_open: false,
        };
        for index in batch {
            let lease = self.lease_of(*index);
            if let (Some(grant), Some(version)) = (lease.grant.as_ref(), lease.adopted) {
                let written = lease.patch.as_ref().map(|patch| patch.synced().clone()).unwrap_or_default();
                let chunk = grant.chunk.chunk;
                job.commit.chunks.push(CommitChunk { index: *index, chunk, version, written });
                job.leases.push((LeaseKey { index: *index, number: lease.number }, lease.to_commit()));
                job.blocks.push(lease.blocks.report(lease.synced));
                lease.is_commit_outdated = false;
            }
        }
        // A partial commit extends the file only as far as its own chunks.
        let end = if is_final { u64::MAX } else { self.acked_end_of(batch) };
        job.commit.size_at_least = size_at_least.min(end);
        job.commit.mtime = self.mtime;
        self.changing = true;
        self.releasing = release;
        let is_synced = |key: &LeaseKey| self.leases.get(&key.index).is_some_and(|lease| lease.synced > 0);
        // Before its first sync, a copy could regain what an earlier writer has left beyond the end.
        let last =
            job.leases.last().map(|(key, _)| *key).filter(|key| is_final && !release && is_synced(key));
        job.tail = self.overwrites.committing(last);
        Action::Commit(job)
    }

    /// Returns how many chunks fit into one commit. The masters limit the size of a log entry, and patches can be
    /// large.
    fn commit_length(&self, indexes: &[ChunkIndex]) -> usize {
        let ranges = |index| {
            let lease = self.leases.get(index)?;
            Some(lease.blocks.range_count() + lease.patch.as_ref().map_or(0, |patch| patch.synced().len()))
        };
        let sums = indexes.iter().scan(0, |sum, index| {
            *sum += ranges(index).unwrap_or(0);
            Some(*sum)
        });
        let fitting = sums.take_while(|sum| *sum <= COMMIT_RANGES_MAX).count();
        fitting.max(1).min(indexes.len()).min(self.commit_width)
    }

    /// Sends the dirty data of a file that fits inline, one piece at a time.
    pub(crate) fn inline_step(&mut self, mark: u64) -> Progress {
        let small = self.is_small() && self.buffer.end() <= INLINE_MAX;
        if !small || self.buffer.is_clean_up_to(mark) {
            return Progress::Ready;
        }
        if self.changing || self.resizing || self.buffer.has_request() {
            return Progress::Wait(None);
        }
        match self.buffer.take(Take::UpTo(mark), |_, _, _| true) {
            Some(piece) => {
                self.changing = true;
                self.writing_inline = true;
                Progress::Do(Action::WriteInline(InlineJob { piece, append: None }))
            }
            None => Progress::Ready,
        }
    }

    /// Records the end of a request under a lease.
    pub(crate) fn lease_used(&mut self, key: LeaseKey) -> Option<&mut WriteLease> {
        let lease = self.lease(key)?;
        lease.users = lease.users.saturating_sub(1);
        Some(lease)
    }

    /// Handles a chain failure of a request other than a piece write.
    pub(crate) fn chain_failed(&mut self, key: LeaseKey, grant: &Grant, fault: Fault, now: Duration) {
        let Some(lease) = self.lease(key) else { return };
        match lease.failed(grant, fault, now) {
            Verdict::Again => {}
            Verdict::Full => self.give_up_chunk(key.index, fault.cause),
            Verdict::NoWritableCopy => self.lose_all(key, fault.cause),
        }
    }

    /// Handles a chunk with no writable copy: its pending data and its acknowledged but non-durable data are lost.
    pub(crate) fn lose_all(&mut self, key: LeaseKey, cause: ChunkCause) {
        if self.lease(key).is_some_and(WriteLease::reset) {
            self.losses.note(Loss::Unwritable(cause));
            self.drop_acked_length();
        }
        self.give_up_chunk(key.index, cause);
    }

    /// Drops a chunk's unsent data, and fails the appends that wait for its lease.
    fn give_up_chunk(&mut self, index: ChunkIndex, cause: ChunkCause) {
        self.given_up = (self.given_up.0 + 1, Some((index, cause)));
        self.lose_chunk(index, Loss::Unwritable(cause));
    }

    /// Drops a chunk's unsent data and records the loss.
    pub(crate) fn lose_chunk(&mut self, index: ChunkIndex, loss: Loss) {
        if self.buffer.discard_chunk(index, false) {
            self.losses.note(loss);
            self.hide_dropped();
        }
    }
}
