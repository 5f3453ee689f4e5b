//! The file's share of `fallocate(2)`: pausing all writes while the masters change the file, and punching holes through
//! the write path (docs/design/sparse-files.md). Pure.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attributes, TimeNs};

use super::discard;
use super::flush::gave_up;
use crate::ClientError;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::attrs::{self, ReplyTo};
use crate::pure::file::content::Layout;
use crate::pure::file::{EventTime, File, Flush, LeaseRelease, Operation, Step, WriteLease};

#[derive(Debug)]
enum Stage {
    Flushing(Flush),
    Releasing(LeaseRelease),
}

/// Commits all dirty data and releases all leases. After it succeeds no new work starts, until the caller has sent its
/// request to the masters and called [`File::fallocated`].
///
/// Leases outside the request's range go too: two clients could otherwise each wait for a lease that the other holds.
#[derive(Debug)]
pub struct PauseWrites {
    stage: Stage,
    until: Duration,
}

impl PauseWrites {
    /// Starts with what `file` holds now.
    #[must_use]
    pub fn new(file: &File, now: Duration) -> Self {
        Self { stage: Stage::Flushing(Flush::new(file, false, now)), until: now + file.options.patience }
    }
}

impl Operation for PauseWrites {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        while now < self.until {
            let step = match &mut self.stage {
                Stage::Flushing(flush) => flush.next(file, now),
                Stage::Releasing(release) => release.next(file, now),
            };
            if !matches!(step, Step::Done(Ok(()))) {
                return step;
            }
            if matches!(self.stage, Stage::Flushing(_)) {
                self.stage = Stage::Releasing(LeaseRelease::new(file, None, now));
            } else if file.leases.is_empty() && !file.changing && !file.resizing {
                // These flags keep new work from starting until the masters' reply is applied.
                file.changing = true;
                file.resizing = true;
                return step;
            } else {
                // Another program got a lease meanwhile, or is changing the file.
                self.stage = Stage::Flushing(Flush::new(file, false, now));
                if !file.leases.values().any(WriteLease::is_releasable) {
                    return Step::Wait(Some(self.until));
                }
            }
        }
        Step::Done(Err(gave_up("fallocate", file.options.patience)))
    }

    fn abandon(&mut self, file: &mut File) {
        if let Stage::Releasing(release) = &mut self.stage {
            release.abandon(file);
        }
    }
}

/// Punches ranges of chunks: writes zeros that take no space, syncs them and commits the holes.
#[derive(Debug)]
pub struct Punch {
    /// The ranges that are not in the write buffer yet, in descending order.
    ranges: Vec<Range<u64>>,
    zeros: Bytes,
    mtime: TimeNs,
    flush: Option<Flush>,
}

impl Punch {
    /// Starts punching ascending ranges. Any part beyond the end of the file is skipped.
    #[must_use]
    pub fn new(mut ranges: Vec<Range<u64>>, mtime: TimeNs) -> Self {
        ranges.reverse();
        Self { ranges, zeros: vec![0; PIECE_SIZE as usize].into(), mtime, flush: None }
    }

    /// Buffers the ranges, up to the first that overlaps buffered data.
    fn buffer(&mut self, file: &mut File, now: Duration) {
        while let Some(range) = self.ranges.last_mut() {
            let piece_end = (range.start / PIECE_SIZE + 1) * PIECE_SIZE;
            let end = range.end.min(file.size).min(piece_end);
            if range.start >= end {
                self.ranges.pop();
                continue;
            }
            if file.buffer.is_empty() {
                file.fence.dirtied(file.content.foreign_changes());
            }
            if !file.buffer.punch(range.start, self.zeros.slice(..(end - range.start) as usize)) {
                return;
            }
            file.mark_dirty(range.start, end - range.start, now);
            file.mtime = Some(self.mtime);
            file.content.touch();
            range.start = end;
        }
    }
}

impl Operation for Punch {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        loop {
            if self.flush.is_none() {
                self.buffer(file, now);
            }
            match self.flush.get_or_insert_with(|| Flush::new(file, true, now)).next(file, now) {
                // The flush has sent the data that the next range overlapped, so another round can buffer it.
                Step::Done(Ok(())) if !self.ranges.is_empty() => self.flush = None,
                step => return step,
            }
        }
    }
}

/// Shortens the buffered holes to the size that a grant has reported. Another client may have truncated the file
/// until then, but not under the lease.
pub(crate) fn end_holes_at(file: &mut File, granted_size: u64) {
    let size = granted_size.max(file.content.attr().map_or(0, |attr| attr.size)).max(file.acked_end);
    if file.buffer.end_holes_at(size) {
        discard::hide_dropped(file);
    }
}

/// Applies the masters' reply to the request that followed [`PauseWrites`], which made the file share chunks of another
/// file.
pub(crate) fn apply_share(
    file: &mut File,
    result: Result<Attributes, ClientError>,
    at: EventTime,
) -> Result<(), ClientError> {
    if result.is_ok() {
        file.content.set_layout(Layout::Chunks);
    }
    apply_fallocate(file, result, 0..0, at)
}

/// Applies the masters' reply to the request that followed [`PauseWrites`], which made `hole` a hole.
pub(crate) fn apply_fallocate(
    file: &mut File,
    result: Result<Attributes, ClientError>,
    hole: Range<u64>,
    at: EventTime,
) -> Result<(), ClientError> {
    file.changing = false;
    file.resizing = false;
    file.wakeup = true;
    let outcome = result.map(|attr| {
        file.content.invalidate_locations();
        file.content.touch();
        // After a change by another client, this drops the cached inline data.
        file.take_attr(attr, at.reply_stamp(), at.reply_stamp(), ReplyTo::LocalChange);
        let length = file.inline().map_or(0, |content| content.len() as u64);
        if hole.start < hole.end.min(length) {
            let zeros = vec![0; (hole.end.min(length) - hole.start) as usize];
            file.content.written_inline(hole.start as usize, &zeros);
        }
    });
    attrs::end_local_change(file);
    outcome
}
