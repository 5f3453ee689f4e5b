//! Appends (`O_APPEND`), atomic across mounts. Pure.
//!
//! The holder of the write lease on the last chunk knows the end of the file, because every other appender needs that
//! lease too. A small file ends in the metadata, so the masters assign the offset.

use std::time::Duration;

use bytes::Bytes;
use mooseng_types::geometry::chunk_extents;
use mooseng_types::{ChunkIndex, FILE_SIZE_MAX, FsError, INLINE_MAX, TimeNs};

use super::flush::gave_up;
use super::steps::Progress;
use super::steps::acquire::{self, IfReleasing};
use crate::Loss;
use crate::pure::file::piece::Piece;
use crate::pure::file::{Action, File, Flush, InlineJob, LocateJob, Operation, Step};

/// The result of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the appended data.
    pub offset: u64,
    /// Whether a full piece is ready to send.
    pub full: bool,
}

/// An append operation.
#[derive(Debug)]
pub struct Append {
    data: Bytes,
    mtime: TimeNs,
    until: Duration,
    /// Earlier writes must be flushed before the masters place this one.
    before: Option<Flush>,
    /// The number of the inline append request sent to the masters.
    request_number: Option<u64>,
    /// How many chunks of the file had been abandoned before.
    given_up: u64,
    /// Whether the size was fetched from the masters; other clients may have extended the file in another chunk.
    has_located: bool,
    /// How long to keep other appenders out afterwards, if the data may be the first part of a record.
    rest_wait: Option<Duration>,
}

impl Append {
    /// Begins to append `data`, at most a piece of 1 MiB.
    #[must_use]
    pub fn new(file: &File, data: Bytes, mtime: TimeNs, now: Duration) -> Self {
        let until = now + file.options.patience;
        let (given_up, _) = file.given_up;
        let before = None;
        let request_number = None;
        Self { data, mtime, until, before, request_number, given_up, has_located: false, rest_wait: None }
    }

    /// Marks the data as the first part of a record. Recalls wait for the next append, for `wait` at most.
    #[must_use]
    pub(crate) fn with_rest_within(self, wait: Duration) -> Self {
        Self { rest_wait: Some(wait), ..self }
    }

    /// Skips the request for the file's size. Since the program's call began, the file must have received attributes
    /// from the leader, or cached ones under a read lease.
    #[must_use]
    pub fn with_current_size(self) -> Self {
        Self { has_located: true, ..self }
    }

    /// Acquires the leases of all chunks that the data will occupy. The first excludes other appenders; without the
    /// second, that chunk's content is unknown. A grant reports the current length; if it changed, other chunks may be
    /// needed.
    fn acquire_leases(file: &mut File, from: u64, to: u64, now: Duration) -> Progress {
        for index in chunk_extents(from, to - from).map(|extent| extent.index) {
            if let Some(lease) = file.leases.get_mut(&index).filter(|lease| lease.grant.is_some()) {
                lease.appending_since.get_or_insert(now);
            }
            match acquire::next_step(file, index, IfReleasing::Wait, now) {
                Progress::Ready => {}
                other => return other,
            }
        }
        Progress::Ready
    }

    /// Appends to an inline file: flushes earlier writes, and then lets the masters choose the offset.
    fn next_small(&mut self, file: &mut File, now: Duration) -> Step<Appended> {
        if !file.is_clean() {
            let flush = self.before.get_or_insert_with(|| Flush::new(file, false, now));
            match flush.next(file, now) {
                Step::Done(Ok(())) => self.before = None,
                Step::Done(Err(error)) => return Step::Done(Err(error)),
                Step::Do(action) => return Step::Do(action),
                Step::Wait(until) => return Step::Wait(until),
            }
        }
        if now >= self.until {
            return Step::Done(Err(gave_up("append to a file", file.options.patience)));
        }
        if file.changing || file.resizing || !file.is_small() || !file.is_clean() {
            return Step::Wait(Some(self.until));
        }
        file.changing = true;
        file.writing_inline = true;
        file.appends += 1;
        self.request_number = Some(file.appends);
        let piece = Piece::loose(file.size, self.data.clone());
        Step::Do(Action::WriteInline(InlineJob { piece, append: self.request_number }))
    }
}

impl Operation for Append {
    type Output = Appended;

    fn next(&mut self, file: &mut File, now: Duration) -> Step<Appended> {
        let length = self.data.len() as u64;
        // If the previous step sent an inline append and the masters have placed it, the operation is complete.
        let sent_request = self.request_number.take();
        if let Some(offset) = sent_request.and_then(|number| file.placed.remove(&number)) {
            return Step::Done(Ok(Appended { offset, full: false }));
        }
        // Only a lease keeps the place for the rest of a record.
        if file.is_small() && file.size + length <= INLINE_MAX && self.rest_wait.is_none() {
            return self.next_small(file, now);
        }
        let Some(end) = file.size.checked_add(length).filter(|end| *end <= FILE_SIZE_MAX) else {
            return Step::Done(Err(FsError::FileTooLarge.into()));
        };
        // The append fails if a chunk that it needs has been abandoned since it began, because no copy was writable.
        if let (count, Some((index, cause))) = file.given_up
            && count > self.given_up
            && chunk_extents(end - length, length).any(|extent| extent.index == index)
        {
            return Step::Done(Err(Loss::Unwritable(cause).into()));
        }
        // The rest of a record may begin in the next chunk, so the leases must then cover one more byte.
        let leased_end = (end + u64::from(self.rest_wait.is_some())).min(FILE_SIZE_MAX);
        match Self::acquire_leases(file, end - length, leased_end, now) {
            Progress::Ready if !self.has_located => {
                self.has_located = true;
                Step::Do(Action::Locate(LocateJob::around(file, ChunkIndex::from_raw(0))))
            }
            // The fetched attributes may still turn out to be a local change; the end is unknown until that is
            // resolved.
            Progress::Ready if file.deferred_reply.is_some() && now < self.until => {
                Step::Wait(Some(self.until))
            }
            Progress::Ready if file.deferred_reply.is_some() => {
                Step::Done(Err(gave_up("append to a file", file.options.patience)))
            }
            Progress::Ready => {
                let offset = file.size;
                let data = self.data.clone();
                let mtime = self.mtime;
                let full = file.accept(offset, &data, mtime, true);
                file.mark_dirty(offset, length, now);
                file.rest_due = self.rest_wait.map(|wait| now + wait);
                Step::Done(Ok(Appended { offset, full }))
            }
            Progress::Do(action) => Step::Do(action),
            Progress::Wait(_) if now >= self.until => {
                Step::Done(Err(gave_up("append to a file", file.options.patience)))
            }
            Progress::Wait(until) => Step::Wait(Some(until.unwrap_or(self.until).min(self.until))),
        }
    }
}

/// Whether the last append may lack the rest of its record, so that no other client may append.
pub(crate) fn awaits_rest(file: &File, now: Duration) -> bool {
    file.rest_due.is_some_and(|due| now < due)
}
