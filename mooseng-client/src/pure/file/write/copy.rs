//! Writes whose data a chunkserver fetches from other chunks (docs/design/data-path.md). Pure.
//!
//! [`BeginCopy`] yields a job for one whole piece. The job ends in one of four ways, and its lease cannot end before:
//!
//! | result of the request | call |
//! |---|---|
//! | every copy has the piece | [`finish`] |
//! | nothing was written | [`cancel`] |
//! | unknown, and the client has read the data itself | [`redo`] |
//! | unknown, and the data is unreadable | [`abandon`] |

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{ChunkCause, ChunkIndex, INLINE_MAX, TimeNs};

use super::discard;
use super::lease::Copies;
use super::steps::acquire::{self, IfReleasing};
use super::steps::{Progress, commit, send};
use crate::Loss;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::erasure::pieces::Writable;
use crate::pure::file::piece::{self, Piece};
use crate::pure::file::{Action, File, GrantParams, Operation, Plan, Source, Span, Step, WriteJob};

/// Source ranges per request, as the chunkservers allow.
const SPANS_MAX: usize = 16;
/// Requests to obtain a lease, after which the ordinary write path takes over with its error handling.
const ACTIONS_MAX: u32 = 8;

/// A range of a chunk that supplies part of a piece.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CopySpan {
    /// The offset in the piece.
    pub(crate) position: u64,
    /// The offset in the chunk.
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) source: Source,
}

impl Plan {
    /// Returns the stored ranges of a whole piece; the rest of it is zeros. `None` if the client must read it: some of
    /// it is dirty or inline, its copies may differ, or it is too fragmented.
    pub(crate) fn copy_spans(&self) -> Option<Vec<CopySpan>> {
        if self.length != PIECE_SIZE || !self.over.is_empty() {
            return None;
        }
        let mut spans = Vec::new();
        let mut position = 0;
        for span in &self.base {
            position += match span {
                Span::Zeros(length) => *length,
                Span::Copies(extent, source) if !source.in_order => {
                    let length = extent.length.min(source.valid_length.saturating_sub(extent.offset));
                    if length > 0 {
                        spans.push(CopySpan {
                            position,
                            offset: extent.offset,
                            length,
                            source: source.clone(),
                        });
                    }
                    extent.length
                }
                Span::Copies(..) | Span::Here(_) => return None,
            };
        }
        (spans.len() <= SPANS_MAX).then_some(spans)
    }
}

/// A piece that a chunkserver is to write.
#[derive(Debug)]
pub(crate) struct CopyJob {
    /// The write, with an empty piece.
    pub(crate) write: WriteJob,
    /// Its number among the file's writes.
    number: u64,
    /// The number of observed changes by other clients when it began.
    others: u64,
}

/// Obtains the lease for a piece. Yields `None` if the piece must go through the write buffer.
#[derive(Debug)]
pub(crate) struct BeginCopy {
    offset: u64,
    index: ChunkIndex,
    /// The copy includes the first piece of the chunk, so a new chunk may be erasure-coded directly.
    starts_chunk: bool,
    actions: u32,
    until: Duration,
}

impl BeginCopy {
    /// Begins with the piece at `offset`, a multiple of the piece size.
    pub(crate) fn new(file: &File, offset: u64, starts_chunk: bool, now: Duration) -> Self {
        let index = ChunkIndex::of_offset(offset).unwrap_or(ChunkIndex::from_raw(u32::MAX));
        Self { offset, index, starts_chunk, actions: 0, until: now + file.options.patience }
    }

    fn prepare(&self, file: &mut File, now: Duration) -> Progress {
        let encodes = self.starts_chunk && acquire::is_encodable(file, self.index);
        match acquire::next_step(file, self.index, IfReleasing::Wait, now) {
            Progress::Do(Action::Grant(key, params)) if encodes => {
                return Progress::Do(Action::Grant(key, GrantParams { piece: PIECE_SIZE as u32, ..params }));
            }
            Progress::Ready => {}
            other => return other,
        }
        // An erasure-coded chunk is committed only once, at a moment without writes. A series of copied pieces would
        // never leave such a moment, so the next piece waits for a sync or commit that has begun.
        match file.leases.get(&self.index).filter(|lease| lease.code().is_some()) {
            Some(lease) if lease.syncing || file.changing => Progress::Wait(None),
            // A sync has finished the shards, so they take no further piece.
            Some(lease) if lease.synced > 0 => commit::end_encoded(file, self.index, now),
            _ => Progress::Ready,
        }
    }
}

impl Operation for BeginCopy {
    type Output = Option<CopyJob>;

    fn next(&mut self, file: &mut File, now: Duration) -> Step<Option<CopyJob>> {
        let is_failing = file.leases.get(&self.index).is_some_and(|lease| lease.failures.since.is_some());
        if is_failing
            || self.actions > ACTIONS_MAX
            || now >= self.until
            || !file.buffer.is_vacant(self.offset)
        {
            return Step::Done(Ok(None));
        }
        match self.prepare(file, now) {
            Progress::Ready => {}
            Progress::Do(action) => {
                self.actions += 1;
                return Step::Do(action);
            }
            Progress::Wait(until) => return Step::Wait(Some(until.unwrap_or(self.until).min(self.until))),
        }
        let lease = file.lease_of(self.index);
        let offset = self.offset - self.index.start();
        if lease.writable(offset, PIECE_SIZE as usize) != Writable::Now {
            return Step::Done(Ok(None));
        }
        lease.blocks.write(offset, PIECE_SIZE);
        Step::Done(Ok(Some(CopyJob {
            write: send::begin_write(file, Piece::loose(self.offset, Bytes::new()), now),
            number: file.buffer.begin_copy(self.offset),
            others: file.content.foreign_changes(),
        })))
    }
}

/// Whether a read of this range needs no server.
pub(crate) fn is_in_memory(file: &File, offset: u64, length: u64) -> bool {
    (file.size <= INLINE_MAX && file.inline().is_some())
        || piece::covers(&file.buffer.overlay(offset, length), offset, length)
}

/// Ends a job whose piece every copy has acknowledged, and returns `None`. If the lease has ended or its grant is being
/// replaced, returns the job without ending it: it is then unknown which copies have the piece.
pub(crate) fn finish(file: &mut File, job: CopyJob, mtime: TimeNs, now: Duration) -> Option<CopyJob> {
    let identity = job.write.grant.chunk.identity();
    let is_grant_current = file
        .lease(job.write.lease)
        .is_some_and(|lease| lease.is_newest(identity) && !lease.may_be_recreated());
    if !is_grant_current {
        return Some(job);
    }
    end_job(file, &job);
    send::acknowledge(file, &job.write, PIECE_SIZE as usize);
    piece_changed(file, job.write.piece.offset, mtime, now);
    None
}

/// Ends a job that has written nothing.
pub(crate) fn cancel(file: &mut File, job: CopyJob) {
    end_job(file, &job);
}

/// Ends a job that may have written to some copies, by making `data` dirty. The write path then finds the failed
/// server. A new version fences the chunkserver that may still be copying.
///
/// Fails if the lease has ended with the session or the file's locks: such data is never replayed.
pub(crate) fn redo(
    file: &mut File,
    job: CopyJob,
    data: Bytes,
    mtime: TimeNs,
    now: Duration,
) -> Result<(), Loss> {
    end_job(file, &job);
    file.content.touch();
    file.lease(job.write.lease).ok_or(Loss::LeaseTaken)?.fence_writes(&job.write.grant);
    if file.buffer.is_empty() {
        file.fence.dirtied(job.others);
    }
    file.buffer.resend(job.write.piece.offset, data, job.number);
    piece_changed(file, job.write.piece.offset, mtime, now);
    Ok(())
}

/// Ends a job that may have written to some copies, and cannot be repeated. Full copies are reconciled when the
/// lease ends. Shards would not match their parity, so their uncommitted data is lost.
pub(crate) fn abandon(file: &mut File, job: CopyJob) {
    end_job(file, &job);
    file.content.touch();
    let Some(lease) = file.lease(job.write.lease) else { return };
    lease.copies = Copies::Diverged;
    if lease.code().is_some() {
        discard::chunk_without_copies(file, job.write.lease, ChunkCause::Silent);
    } else {
        lease.fence_writes(&job.write.grant);
    }
}

fn end_job(file: &mut File, job: &CopyJob) {
    file.end_request(job.write.lease);
    file.buffer.end_copy(job.write.piece.offset);
    file.wakeup = true;
}

fn piece_changed(file: &mut File, offset: u64, mtime: TimeNs, now: Duration) {
    file.size = file.size.max(offset + PIECE_SIZE);
    file.mtime = Some(mtime);
    file.content.touch();
    file.mark_dirty(offset, PIECE_SIZE, now);
}
