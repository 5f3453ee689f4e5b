//! Applies the results of actions to a file. Pure.

use std::time::Duration;

use mooseng_types::validate::Validate as _;
use mooseng_types::{Attributes, ByteRanges, ChunkCause, FsError};

use super::content::Layout;
use super::write::buffer::Piece;
use super::write::lease::{GrantEffect, Phase, Verdict};
use super::{CommitJob, Event, File, InlineJob, LeaseKey, LocateJob, ReleaseJob, SyncJob, WriteJob};
use crate::pure::chunk::{Fault, Granted, Located, Opened};
use crate::pure::eviction::Sieve;
use crate::{ClientError, Loss};

/// The time of an event, by the clock and by the client's stamp counter.
#[derive(Debug, Clone, Copy)]
pub struct EventTime {
    /// The monotonic time.
    pub now: Duration,
    /// The stamp taken before the action.
    pub asked: u64,
    /// The stamp taken after the action.
    pub told: u64,
}

impl EventTime {
    /// Creates the time of an event from the stamps taken before and after its action.
    pub fn new(now: Duration, request_stamp: u64, reply_stamp: u64) -> Self {
        Self { now, asked: request_stamp, told: reply_stamp }
    }

    fn request_stamp(self) -> u64 {
        self.asked
    }

    pub(super) fn reply_stamp(self) -> u64 {
        self.told
    }
}

/// Maximum number of chunks per file whose failure history outlives their leases.
const FAILURE_HISTORIES_MAX: usize = 64;

/// Maps the error of a failed commit or grant to the loss of its data.
fn loss_of(error: &ClientError) -> Loss {
    match error {
        ClientError::Refused(refusal) => Loss::Refused(*refusal),
        ClientError::Lost(loss) => *loss,
        _ => Loss::NoAnswer,
    }
}

/// Whether a chain has failed, or the masters have not replied.
fn is_outage(event: &Event<Attributes>) -> bool {
    match event {
        Event::Prepared(_, _, result) | Event::Wrote(_, result) | Event::Synced(_, result) => result.is_err(),
        Event::Granted(_, Err(error))
        | Event::WroteInline(_, Err(error))
        | Event::Committed(_, Err(error)) => matches!(error, ClientError::GaveUp { .. }),
        _ => false,
    }
}

impl File {
    /// Applies the result of an action. A returned error belongs to the operation that ran the action, and ends it;
    /// other errors are recorded for programs (see [`File::report_error`]).
    pub(crate) fn apply_event(&mut self, event: Event<Attributes>, at: EventTime) -> Result<(), ClientError> {
        let at_risk =
            (cfg!(debug_assertions) && is_outage(&event) && !self.is_clean()).then(|| self.buffered());
        let had_deferred = self.has_deferred_commit();
        let outcome = self.dispatch(event, at);
        if had_deferred && !self.has_deferred_commit() {
            // If the lease was lost, the masters recover the length, and another client may truncate the file.
            self.drop_acked_length();
        }
        debug_assert!(
            at_risk.is_none_or(|bytes| self.buffered() >= bytes && !self.is_clean())
                || self.has_unreported_losses(),
            "an outage has dropped accepted data without recording a loss"
        );
        self.debug_validate();
        outcome
    }

    fn dispatch(&mut self, event: Event<Attributes>, at: EventTime) -> Result<(), ClientError> {
        self.wakeup = true;
        match event {
            Event::Granted(key, result) => self.granted(key, result, at),
            Event::Prepared(key, grant, result) => {
                if let Some(lease) = self.lease_used(key) {
                    match result {
                        Ok(()) => lease.prepared(&grant),
                        Err(fault) => self.chain_failed(key, &grant, fault, at.now),
                    }
                }
                Ok(())
            }
            Event::Wrote(job, result) => {
                self.wrote(&job, result, at.now);
                Ok(())
            }
            Event::Synced(job, result) => {
                self.synced(&job, result, at.now);
                Ok(())
            }
            Event::WroteInline(job, result) => {
                let outcome = self.wrote_inline(&job, result, at);
                self.changed(outcome)
            }
            Event::Committed(job, result) => {
                let outcome = self.committed(&job, result, at);
                self.changed(outcome)
            }
            Event::Released(job, result) => {
                let outcome = self.released(&job, result);
                self.changed(outcome)
            }
            Event::Located(job, result) => self.located(&job, result, at),
            Event::SizeSet(result) => {
                let outcome = self.size_set(result, at);
                self.changed(outcome)
            }
        }
    }

    /// Handles the reply to a local change. Attributes received meanwhile that are still newer come from another
    /// client.
    pub(super) fn changed(&mut self, outcome: Result<(), ClientError>) -> Result<(), ClientError> {
        self.releasing &= self.changing;
        self.apply_deferred_reply();
        outcome
    }

    pub(super) fn apply_deferred_reply(&mut self) {
        if let Some((attr, request_stamp, reply_stamp)) = self.deferred_reply.take() {
            self.take_attr(attr, request_stamp, reply_stamp, false);
        }
    }

    fn granted(
        &mut self,
        key: LeaseKey,
        result: Result<Granted<Attributes>, ClientError>,
        at: EventTime,
    ) -> Result<(), ClientError> {
        if self.lease(key).is_none() {
            return Ok(());
        }
        let granted = match result {
            Ok(granted) => granted,
            Err(error) => return self.not_granted(key, &error, at.now),
        };
        let attr = granted.attr;
        let others = self.lease_of(key.index).others;
        let is_unchanged = self.content.is_unchanged_since(others, attr.as_ref());
        let arrival = self.lease_of(key.index).granted(granted);
        if let Some(attr) = attr {
            self.take_attr(attr, at.request_stamp(), at.reply_stamp(), false);
            self.end_holes_at(attr.size);
        }
        if let GrantEffect::Reset { lost } = arrival {
            if lost {
                self.drop_acked_length();
            }
            self.fence_chunk(key.index);
            // Appended data was placed at the old end of the file, which may have moved or been lost.
            let appended = (lost || !is_unchanged) && self.buffer.discard_chunk(key.index, true);
            if lost || appended {
                self.losses.note(Loss::LeaseTaken);
            }
            if let Some(attr) = attr.filter(|_| appended) {
                self.size = attr.size.max(self.buffer.end()).max(self.acked_end);
            }
        }
        self.lease_of(key.index).others = self.content.others();
        Ok(())
    }

    fn not_granted(&mut self, key: LeaseKey, error: &ClientError, now: Duration) -> Result<(), ClientError> {
        let time_limit = self.options.patience;
        let lease = self.lease_of(key.index);
        if lease.has_reported_shortage() && error.is(FsError::NoSpace) {
            lease.space_refused();
            return Ok(());
        }
        lease.not_granted(now);
        let is_transient = matches!(
            error,
            ClientError::GaveUp { .. }
                | ClientError::Denied { .. }
                | ClientError::Interrupted
                | ClientError::Refused(FsError::LeaseHeld)
        );
        if is_transient && lease.failures.lasts(now) < time_limit {
            return Ok(());
        }
        let at_stake = lease.is_at_risk();
        // Keep the lease for retries only if data is at risk.
        if !at_stake && lease.users == 0 {
            self.leases.remove(&key.index);
        }
        let loss = match error {
            ClientError::Refused(FsError::NoSpace) => Loss::Unwritable(ChunkCause::Full),
            other => loss_of(other),
        };
        if matches!(error, ClientError::Refused(refusal) if self.is_withdrawn(*refusal)) {
            self.fence.rescue(self.buffer.overlay(key.index.start(), mooseng_types::CHUNK_SIZE));
        }
        if self.buffer.discard_chunk(key.index, false) {
            self.losses.note(loss);
            self.hide_dropped();
            // The refusal does not affect other chunks, so a flush continues with them.
            if matches!(error, ClientError::Refused(_)) && !at_stake {
                return Ok(());
            }
        }
        Err(error.clone())
    }

    fn wrote(&mut self, job: &WriteJob, result: Result<(), Fault>, now: Duration) {
        let granted = &job.grant.chunk;
        let Some(lease) = self.lease_used(job.lease) else {
            return self.put_back(job);
        };
        match result {
            Ok(()) if lease.is_newest(granted.identity()) && !lease.may_be_recreated() => {
                self.acknowledged(job, job.piece.data.len());
                self.acknowledged_more(job);
                for piece in job.pieces() {
                    self.buffer.finish(piece);
                }
            }
            // The lease is being or has been replaced, so it is uncertain which copies have the piece.
            Ok(()) => self.put_back(job),
            Err(fault) => match lease.failed(&job.grant, fault, now) {
                Verdict::Again => self.put_back(job),
                Verdict::Full => self.lose_pieces(job, fault.cause),
                Verdict::NoWritableCopy => {
                    self.lose_pieces(job, fault.cause);
                    self.lose_all(job.lease, fault.cause);
                }
            },
        }
    }

    fn put_back(&mut self, job: &WriteJob) {
        for piece in job.pieces() {
            self.buffer.put_back(piece);
        }
    }

    fn lose_pieces(&mut self, job: &WriteJob, cause: ChunkCause) {
        for piece in &job.more {
            self.buffer.finish(piece);
        }
        self.lose_piece(&job.piece, Loss::Unwritable(cause));
    }

    /// Records that every copy has `bytes` bytes at the job's offset.
    pub(super) fn acknowledged(&mut self, job: &WriteJob, bytes: usize) {
        let Some(lease) = self.lease(job.lease) else { return };
        // A write that was confirmed meanwhile may have reached the copies after the sync.
        let is_synced = job.sync && lease.confirmed == job.follows;
        lease.confirm(job.grant.chunk.version, job.begun);
        let offset = job.offset_in_chunk();
        let length = bytes as u64;
        match job.piece.is_hole {
            true => lease.blocks.punch(offset, length, lease.confirmed),
            false => lease.blocks.write(offset, length),
        }
        if is_synced {
            lease.adopted(&job.grant, Some((lease.confirmed, &ByteRanges::default())), job.begun);
        }
        lease.pieces.add(job.offset_in_chunk());
        if let Some(patch) = &mut lease.patch {
            patch.confirm(job.offset_in_chunk(), bytes);
        }
        let end = job.piece.offset + length;
        lease.acked_end = lease.acked_end.max(end);
        self.acked_end = self.acked_end.max(end);
        if job.lease.index.raw() == 0 {
            self.content.set_layout(Layout::Chunks);
        }
    }

    fn lose_piece(&mut self, piece: &Piece, loss: Loss) {
        self.buffer.finish(piece);
        self.hide_dropped();
        self.losses.note(loss);
    }

    fn synced(&mut self, job: &SyncJob, result: Result<(), Fault>, now: Duration) {
        let Some(lease) = self.lease_used(job.lease) else { return };
        lease.syncing = false;
        match result {
            Ok(()) => {
                let covers = job.durable.then_some((job.covers, &job.written));
                lease.adopted(&job.grant, covers, job.begun);
            }
            Err(fault) => self.chain_failed(job.lease, &job.grant, fault, now),
        }
    }

    fn wrote_inline(
        &mut self,
        job: &InlineJob,
        result: Result<Attributes, ClientError>,
        at: EventTime,
    ) -> Result<(), ClientError> {
        self.changing = false;
        self.writing_inline = false;
        match result {
            Ok(attr) => {
                let length = job.piece.data.len() as u64;
                let offset =
                    if job.append.is_some() { attr.size.saturating_sub(length) } else { job.piece.offset };
                self.buffer.finish(&job.piece);
                self.placed.extend(job.append.map(|number| (number, offset)));
                if self.buffer.is_empty() {
                    self.mtime = None;
                }
                let known = self.inline().is_some();
                if self.take_attr(attr, at.reply_stamp(), at.reply_stamp(), true)
                    && known
                    && self.inline().is_some()
                {
                    self.content.written_inline(offset as usize, &job.piece.data);
                }
                Ok(())
            }
            // The file has a chunk, or another client is writing one.
            Err(ClientError::Refused(
                FsError::Invalid | FsError::NotSupported | FsError::FileTooLarge | FsError::LeaseHeld,
            )) => {
                self.content.set_layout(Layout::Chunks);
                self.content.invalidate_locations();
                self.buffer.put_back(&job.piece);
                Ok(())
            }
            Err(error) if job.append.is_some() => Err(error),
            Err(ClientError::Refused(refusal)) if refusal == FsError::Stale || self.is_withdrawn(refusal) => {
                self.fence.rescue([job.piece.clone()]);
                let loss = if refusal == FsError::Stale { Loss::Conflict } else { Loss::Refused(refusal) };
                self.lose_piece(&job.piece, loss);
                Ok(())
            }
            Err(error) => {
                self.lose_piece(&job.piece, loss_of(&error));
                Ok(())
            }
        }
    }

    fn committed(
        &mut self,
        job: &CommitJob,
        result: Result<Attributes, ClientError>,
        at: EventTime,
    ) -> Result<(), ClientError> {
        self.changing = false;
        match result {
            Ok(attr) => {
                for ((key, confirmed), chunk) in job.leases.iter().zip(&job.commit.chunks) {
                    if let Some(lease) = self.lease(*key).filter(|lease| !lease.is_commit_outdated) {
                        let length = attr.size.saturating_sub(key.index.start());
                        lease.committed(*confirmed, (chunk.chunk, chunk.version), length);
                        if let Some(patch) = &mut lease.patch {
                            patch.commit(&chunk.written);
                        }
                    }
                    self.overwrites.committed(*key, job);
                    // Drop the old location, which would be used again after the lease ends.
                    self.content.invalidate_location(key.index);
                    if job.commit.release {
                        self.end_lease(*key);
                    }
                }
                if job.is_final {
                    self.commit_width = mooseng_protocol::limits::COMMIT_MAX;
                    if self.buffer.is_empty() && self.mtime == job.commit.mtime {
                        self.mtime = None;
                    }
                    if self.acked_end == job.commit.size_at_least {
                        self.acked_end = 0;
                    }
                }
                self.take_attr(attr, at.reply_stamp(), at.reply_stamp(), true);
                Ok(())
            }
            Err(ClientError::Refused(refusal)) => {
                self.commit_refused(job, refusal);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Handles a refused commit. Unless a lease was renewed meanwhile, one of the leases is lost.
    fn commit_refused(&mut self, job: &CommitJob, refusal: FsError) {
        let renewed = job.commit.chunks.iter().any(|chunk| {
            let Some(lease) = self.leases.get(&chunk.index) else { return false };
            // A renewal without a reply may have overtaken the commit. The next grant shows whether the lease is lost.
            lease.phase != Phase::Held || !lease.is_newest((chunk.chunk, chunk.version))
        });
        if refusal == FsError::LeaseLost && (renewed || job.leases.len() > 1) {
            self.commit_width = if renewed { self.commit_width } else { 1 };
            return;
        }
        let mut lost = job.leases.is_empty();
        for (key, _) in &job.leases {
            if let Some(lease) = self.lease(*key) {
                lost |= lease.reset();
            }
            self.content.invalidate_location(key.index);
        }
        if job.is_final {
            self.mtime = None;
        }
        self.drop_acked_length();
        if lost {
            let taken = refusal == FsError::LeaseLost;
            self.losses.note(if taken { Loss::LeaseTaken } else { Loss::Refused(refusal) });
        }
    }

    fn released(&mut self, job: &ReleaseJob, result: Result<(), ClientError>) -> Result<(), ClientError> {
        self.changing &= !job.held;
        match result {
            // The file may have been removed meanwhile, or its cell demoted, and its leases have then ended.
            Ok(())
            | Err(ClientError::Refused(
                FsError::NotFound | FsError::Stale | FsError::LeaseLost | FsError::ReadOnly,
            )) => {
                for key in &job.leases {
                    self.end_lease(*key);
                }
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Ends a lease. Its failure history carries over to the next one.
    pub(crate) fn end_lease(&mut self, key: LeaseKey) {
        if self.lease(key).is_none() {
            return;
        }
        let Some(lease) = self.leases.remove(&key.index) else { return };
        // Stop erasure-coding directly: a further write would wait for this chunk, and for each later one left
        // incomplete.
        self.streams &= lease.code().is_none() || lease.pieces.are_all();
        if lease.failures.since.is_some() {
            if self.past_failures.len() >= FAILURE_HISTORIES_MAX {
                let mut sieve = Sieve::default();
                self.past_failures.retain(|_, _| sieve.keeps());
            }
            self.past_failures.insert(key.index, lease.failures);
        }
        self.content.invalidate_location(key.index);
    }

    fn located(
        &mut self,
        job: &LocateJob,
        result: Result<(Opened<Attributes>, Vec<Located>), ClientError>,
        at: EventTime,
    ) -> Result<(), ClientError> {
        let (opened, chunks) = result?;
        if job.request_stamp != self.content.location_generation() {
            self.take_attr(opened.attr, at.request_stamp(), at.reply_stamp(), false);
            return Ok(());
        }
        let inline = opened.inline.clone();
        self.apply_content(opened, at.request_stamp(), at.reply_stamp());
        self.content.locate(job.first, job.count, chunks, inline);
        Ok(())
    }

    fn size_set(
        &mut self,
        result: Result<Attributes, ClientError>,
        at: EventTime,
    ) -> Result<(), ClientError> {
        self.changing = false;
        self.resizing = false;
        let attr = result?;
        self.cut_off.clear();
        self.content.invalidate_locations();
        self.content.touch();
        self.acked_end = 0;
        for lease in self.leases.values_mut() {
            lease.acked_end = 0;
        }
        // An emptied file may be written with a different access pattern.
        self.streams |= attr.size == 0;
        if attr.size == 0 {
            self.losses.emptied();
        }
        if self.buffer.is_empty() {
            self.mtime = None;
        }
        if !self.take_attr(attr, at.reply_stamp(), at.reply_stamp(), true) {
            return Ok(());
        }
        // If another client changed the file first, its content is no longer known.
        let cut = self.inline().filter(|content| attr.size <= content.len() as u64);
        match cut.map(|content| content.slice(..attr.size as usize)) {
            Some(content) => self.content.set_inline(content),
            None if attr.size == 0 => self.content.set_inline(bytes::Bytes::new()),
            None => self.content.set_layout(Layout::Chunks),
        }
        Ok(())
    }
}
