//! Bounds the age of dirty data: commits and syncs the chunks that have held it for too long, however busy the file is.
//! Pure.
//!
//! Age is kept per chunk. A fast sequential writer then has only its older chunks synced, and the erasure-coded chunk
//! that it is filling is not cut short.

use std::time::Duration;

use mooseng_types::ChunkIndex;
use mooseng_types::geometry::chunk_extents;

use crate::pure::file::{File, Flush, Operation, Step};

impl File {
    /// Records that a range was written at `now`.
    pub fn mark_dirty(&mut self, offset: u64, length: u64, now: Duration) {
        for extent in chunk_extents(offset, length) {
            self.dirty_since.entry(extent.index).or_insert(now);
        }
    }

    /// Returns when the oldest data that is not yet committed and synced was written. Also drops the times of the
    /// chunks that have become clean.
    pub fn dirty_since(&mut self) -> Option<Duration> {
        let buffer = &self.buffer;
        let leases = &self.leases;
        let durable = self.options.durable;
        self.dirty_since.retain(|index, _| {
            let lease = leases.get(index);
            buffer.holds_of_chunk(*index, u64::MAX)
                || lease.is_some_and(|lease| lease.is_uncommitted() || (durable && lease.is_unsynced()))
        });
        self.dirty_since.values().min().copied()
    }
}

/// Commits and syncs the expired chunks of a file, and those before them: the end of a file must not appear without its
/// beginning.
#[derive(Debug)]
pub struct WriteBack {
    flush: Flush,
    last: ChunkIndex,
    begun: Duration,
}

impl WriteBack {
    /// `None` if no chunk has been dirty for `age`.
    pub fn of_expired(file: &mut File, age: Duration, now: Duration) -> Option<Self> {
        // This call drops the chunks that have become clean, which the search below must not find.
        file.dirty_since()?;
        let (last, _) = file.dirty_since.iter().rfind(|(_, since)| **since + age <= now)?;
        Some(Self { flush: Flush::through(file, *last, now), last: *last, begun: now })
    }
}

impl Operation for WriteBack {
    type Output = ();

    fn next(&mut self, file: &mut File, now: Duration) -> Step<()> {
        let step = self.flush.next(file, now);
        if matches!(step, Step::Done(Ok(()))) {
            // What is still dirty there was written during the write-back.
            for (_, since) in file.dirty_since.range_mut(..=self.last) {
                *since = self.begun.max(*since);
            }
        }
        step
    }
}
