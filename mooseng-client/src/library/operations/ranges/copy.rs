//! `copy_file_range(2)`: the files share whole chunks, chunkservers copy whole pieces, and the client copies the rest.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::rate_limit::Resource;
use mooseng_types::{CHUNK_SIZE, FILE_SIZE_MAX, FsError, INLINE_MAX, snapshot};
use parking_lot::Mutex;

use super::Ranges;
use crate::Result;
use crate::common::interrupt;
use crate::library::operations::executor::Durability;
use crate::library::operations::inode::{InodeGuard, OpenFile};
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::Syscall;
use crate::pure::file::write::copy::{self, BeginCopy, CopyJob};
use crate::pure::file::write::punch;
use crate::runtime::chunkserver::copy::CopyOutcome;
use crate::runtime::failure::PanicGuard;

/// Threads that help the callers of all copies in this process. Without one, a caller copies piece by piece.
const HELPERS_MAX: usize = 128;
static HELPERS: AtomicUsize = AtomicUsize::new(0);

/// Under a rate limit, one call copies what the limit allows in this time.
const LIMITED_STEP: Duration = Duration::from_millis(250);

/// The offset in the target at which a copy has ended early, and why. The result is `Ok` if nothing has failed: the
/// source has ended, or a rate limit applies.
type Stop = (u64, Result<()>);

impl Ranges {
    /// Implements [`Client::copy_range`](crate::Client::copy_range).
    pub(crate) fn copy_range(
        &self,
        (source, from): (&OpenFile, u64),
        (target, to): (&OpenFile, u64),
        length: u64,
    ) -> Result<u64> {
        let _change = self.admission.writable()?;
        source.inode.was_read.store(true, Ordering::Relaxed);
        self.attrs.past_own_change(source.inode(), || Ok(self.attrs.revalidate(&source.inode)))?;
        interrupt::check()?;
        let length = length.min(source.inode.lock().file.size().saturating_sub(from));
        let end = to.checked_add(length).filter(|end| *end <= FILE_SIZE_MAX).ok_or(FsError::FileTooLarge)?;
        if source.inode() == target.inode() && from.abs_diff(to) < length {
            return Err(FsError::Invalid.into());
        }
        self.writer.check_growth(target, Some(to), length)?;
        match (Transfer { ranges: self, source, target, shift: from.wrapping_sub(to) }).copy(to..end) {
            Ok(()) => Ok(length),
            // An error is reported only if nothing was copied. Otherwise the call returns a short count.
            Err((at, Err(error))) if at == to => Err(error),
            Err((at, _)) => Ok(at - to),
        }
    }
}

/// One call. Offsets are those of the target.
struct Transfer<'a> {
    ranges: &'a Ranges,
    source: &'a OpenFile,
    target: &'a OpenFile,
    /// Added to an offset, modulo 2^64, it gives the offset in the source.
    shift: u64,
}

/// Data that goes into one chunk. Several threads copy its pieces.
struct Segment {
    /// The range that no thread has taken, and the first reason to stop.
    state: Mutex<(Range<u64>, Option<Stop>)>,
    starts_chunk: bool,
    /// A server has failed, so the client copies the rest.
    has_failed: AtomicBool,
}

impl Segment {
    fn take_piece(&self) -> Option<Range<u64>> {
        let (rest, stop) = &mut *self.state.lock();
        let piece = rest.start..rest.end.min((rest.start + 1).next_multiple_of(PIECE_SIZE));
        rest.start = piece.end;
        if piece.is_empty() || stop.is_some() { None } else { Some(piece) }
    }

    fn stop(&self, at: u64, result: Result<()>) {
        let (_, stop) = &mut *self.state.lock();
        if stop.as_ref().is_none_or(|(other, _)| at < *other) {
            *stop = Some((at, result));
        }
    }
}

impl Transfer<'_> {
    /// Copies up to the first chunk boundary, then shares as many chunks as possible, and copies the rest.
    fn copy(&self, range: Range<u64>) -> std::result::Result<(), Stop> {
        let mut at = range.end.min(range.start.next_multiple_of(CHUNK_SIZE));
        self.copy_bytes(range.start..at)?;
        while let Some(end) = self.share(at..range.end).map_err(|error| (at, Err(error)))? {
            at = end;
        }
        self.copy_bytes(at..range.end)
    }

    fn copy_bytes(&self, range: Range<u64>) -> std::result::Result<(), Stop> {
        let mut at = range.start;
        while at < range.end {
            let data = self.skip_hole(at..range.end).map_err(|error| (at, Err(error)))?;
            at = data.start;
            while at < data.end {
                let mut end = data.end.min((at + 1).next_multiple_of(CHUNK_SIZE));
                let throttle = self.ranges.masters.throttle();
                let rate = throttle.rate(Resource::Write);
                if let Some(rate) = rate {
                    let step = (rate * LIMITED_STEP.as_secs_f64()) as u64;
                    end = end.min((at + step.clamp(1, CHUNK_SIZE)).next_multiple_of(PIECE_SIZE));
                    throttle.charge(Resource::Write, end - at);
                }
                let spent = self.ranges.writer.quotas.for_write(&self.target.inode, Some(at), end - at);
                let _spent = spent.map_err(|error| (at, Err(error)))?;
                self.copy_segment(at..end)?;
                at = end;
                if rate.is_some() {
                    // The copy ends short, so that the program's next call waits for the rate limit. A wait here would
                    // hold quota credit, and delay a switch of the cell.
                    return Err((at, Ok(())));
                }
            }
        }
        Ok(())
    }

    /// Has the masters share the chunks with which `range` begins. Returns their end, or `None` if they cannot.
    fn share(&self, range: Range<u64>) -> Result<Option<u64>> {
        let ranges = self.ranges;
        let source = &self.source.inode;
        let target = &self.target.inode;
        let from = range.start.wrapping_add(self.shift);
        let wanted = snapshot::SHARED_BYTES_MAX.min(range.end - range.start);
        let [source_size, target_size] = [source, target].map(|inode| inode.lock().file.size());
        // A partial last chunk can be shared only if both files end with it.
        let ends_both = from + wanted == source_size && range.start + wanted >= target_size;
        let length = if ends_both { wanted } else { wanted - wanted % CHUNK_SIZE };
        // Sharing costs a log entry, which is slower than copying a small file. A clone must not take space, so it
        // shares whatever is too large to be inline.
        let is_clone = self.source.is_in_snapshot() || self.source.prefers_sharing.load(Ordering::Relaxed);
        let is_worthwhile = source_size >= if is_clone { INLINE_MAX + 1 } else { PIECE_SIZE };
        let are_aligned = from.is_multiple_of(CHUNK_SIZE) && range.start.is_multiple_of(CHUNK_SIZE);
        if length == 0 || !is_worthwhile || source.id == target.id || !are_aligned {
            return Ok(None);
        }
        ranges.closed_files.flush_closed(Some(source.id))?;
        ranges.executor.flush_and_commit(source, Durability::Visible)?;
        ranges.executor.release_leases(source)?;
        self.target.check_fence()?;
        let request =
            || ranges.masters.files().share_chunks((source.id, from), (target.id, range.start), length);
        let _spent =
            ranges.writer.quotas.for_share(target, range.start..range.start + length, (source, from))?;
        match ranges.change_at_masters(target, request, punch::apply_share) {
            Err(error) if error.is(FsError::NotSupported) => Ok(None),
            shared => shared.map(|()| Some(range.start + length)),
        }
    }

    /// Reproduces the hole with which `range` begins, if any. Returns the data after it.
    fn skip_hole(&self, range: Range<u64>) -> Result<Range<u64>> {
        let from = range.start.wrapping_add(self.shift);
        let in_target = |found: Option<u64>| {
            found.map_or(range.end, |at| range.end.min(range.start + at.saturating_sub(from)))
        };
        let start = in_target(self.ranges.reader.seek_data(self.source, from)?);
        if start > range.start {
            self.make_hole(range.start..start, start == range.end)?;
        }
        if start == range.end {
            return Ok(start..start);
        }
        let end = in_target(self.ranges.reader.seek_hole(self.source, start.wrapping_add(self.shift))?);
        // Another program may have punched the data meanwhile, and the copy must still advance.
        Ok(start..end.max(start + 1))
    }

    /// Makes a range of the target read as zeros without storing any. If the hole `is_last` in the copy, no later data
    /// extends the file, so this does.
    fn make_hole(&self, hole: Range<u64>, is_last: bool) -> Result<()> {
        let ranges = self.ranges;
        let target = self.target;
        ranges.attrs.revalidate(&target.inode);
        if ranges.reader.seek_data(target, hole.start)?.is_some_and(|data| data < hole.end) {
            return ranges.punch_hole(target, hole.start, hole.end - hole.start, !is_last);
        }
        if is_last { ranges.fallocate(target, hole.end - 1, 1) } else { Ok(()) }
    }

    fn copy_segment(&self, range: Range<u64>) -> std::result::Result<(), Stop> {
        let ranges = self.ranges;
        let pieces = ((range.end - range.start) / PIECE_SIZE) as usize;
        let starts_chunk = range.start.is_multiple_of(CHUNK_SIZE);
        let ends_chunk = range.end.is_multiple_of(CHUNK_SIZE);
        let start = range.start;
        let failure = ranges.masters.failure();
        let segment =
            Segment { state: Mutex::new((range, None)), starts_chunk, has_failed: AtomicBool::new(false) };
        // This thread copies too, so it wants one helper fewer than the pieces that may be in flight.
        let wanted = pieces.min(ranges.masters.timers().smallest_window()).saturating_sub(1);
        let claimed_by_others = HELPERS.fetch_add(wanted, Ordering::Relaxed);
        let helpers = wanted.min(HELPERS_MAX.saturating_sub(claimed_by_others));
        let token = interrupt::current();
        thread::scope(|scope| {
            for _ in 0..helpers {
                let help = || failure.threads().contain(|| token.run(|| self.copy_pieces(&segment)));
                if let Err(error) = thread::Builder::new().name("copy".into()).spawn_scoped(scope, help) {
                    tracing::debug!(%error, "failed to start a thread; the copy will be slower");
                }
            }
            // The scope waits for the helpers, which may wait for this thread.
            let _guard = PanicGuard::new(&**failure);
            self.copy_pieces(&segment);
        });
        HELPERS.fetch_sub(wanted, Ordering::Relaxed);
        failure.check().map_err(|error| (start, Err(error)))?;
        if ends_chunk {
            // This commits a complete erasure-coded chunk.
            ranges.executor.flush_in_background(&self.target.inode);
        }
        let (_, stop) = segment.state.into_inner();
        stop.map_or(Ok(()), Err)
    }

    fn copy_pieces(&self, segment: &Segment) {
        while let Some(piece) = segment.take_piece() {
            match self.copy_piece(segment, piece.clone()) {
                Ok(end) if end == piece.end => {}
                Ok(end) => segment.stop(end, Ok(())),
                Err(error) => segment.stop(piece.start, Err(error)),
            }
        }
    }

    /// Returns the end of the copied range, which is short only at the end of the source.
    fn copy_piece(&self, segment: &Segment, piece: Range<u64>) -> Result<u64> {
        interrupt::check()?;
        let is_whole = piece.end - piece.start == PIECE_SIZE;
        if is_whole
            && !segment.has_failed.load(Ordering::Relaxed)
            && self.copy_on_servers(segment, piece.start)?
        {
            return Ok(piece.end);
        }
        let data = self.read(piece.clone())?;
        self.ranges.writer.write_accepted(self.target, piece.start, &data)?;
        Ok(piece.start + data.len() as u64)
    }

    fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let offset = range.start.wrapping_add(self.shift);
        self.ranges.reader.read_uncached(&self.source.inode, offset, range.end - range.start)
    }

    /// Returns `false` if the piece is unchanged, and the client must copy it.
    fn copy_on_servers(&self, segment: &Segment, offset: u64) -> Result<bool> {
        let ranges = self.ranges;
        let inode = &self.target.inode;
        let spans = ranges
            .reader
            .plan_read(&self.source.inode, offset.wrapping_add(self.shift), PIECE_SIZE)?
            .copy_spans();
        let begin = {
            let mut core = inode.lock();
            self.target.report_error(&mut core, Syscall::Write)?;
            core.last_used = ranges.clock.monotonic();
            BeginCopy::new(&core.file, offset, segment.starts_chunk, core.last_used)
        };
        // The lease is also taken for a piece that the client copies: the first to arrive decides on erasure coding.
        let Some(job) = ranges.executor.run(inode, begin)? else { return Ok(false) };
        // The servers are not asked, and `outcome` is `None`, in three cases:
        // - There are no `spans`, because only the client can read the piece.
        // - The file's locks were revoked during the wait. The client's own write then fails.
        // - The source is in a snapshot. Only the client notices if that is removed and its chunk is written meanwhile.
        let outcome = match spans {
            Some(spans)
                if self.target.check_fence().is_ok() && !snapshot::is_in_range(self.source.inode.id) =>
            {
                Some(interrupt::masked(|| ranges.chunks.copy(&job.write, &spans)))
            }
            _ => None,
        };
        let has_failed = matches!(outcome, Some(CopyOutcome::Untouched | CopyOutcome::Unknown));
        segment.has_failed.fetch_or(has_failed, Ordering::Relaxed);
        let mut core = inode.lock();
        let unfinished = match outcome {
            None | Some(CopyOutcome::Untouched) => {
                copy::cancel(&mut core.file, job);
                return Ok(false);
            }
            Some(CopyOutcome::Copied) => {
                copy::finish(&mut core.file, job, ranges.clock.wall(), ranges.clock.monotonic())
            }
            Some(CopyOutcome::Unknown | CopyOutcome::Voided) => Some(job),
        };
        self.written(core);
        if let Some(job) = unfinished {
            self.redo(job)?;
        }
        Ok(true)
    }

    /// Writes a piece that only some copies may have. Like a write in flight, this outlasts an interrupt.
    fn redo(&self, job: CopyJob) -> Result<()> {
        let ranges = self.ranges;
        let offset = job.write.piece.offset;
        let data = interrupt::masked(|| self.read(offset..offset + PIECE_SIZE));
        let mut core = self.target.inode.lock();
        let mut data = match data {
            Ok(data) => Vec::from(data),
            Err(error) => {
                copy::abandon(&mut core.file, job);
                return Err(error);
            }
        };
        // The source may have been truncated meanwhile.
        data.resize(PIECE_SIZE as usize, 0);
        copy::redo(&mut core.file, job, data.into(), ranges.clock.wall(), ranges.clock.monotonic())?;
        self.written(core);
        ranges.executor.flush_in_background(&self.target.inode);
        Ok(())
    }

    /// Records a change of the target, and schedules its write-back. Buffered data would do that, but a copy on the
    /// servers buffers none.
    fn written(&self, mut core: InodeGuard<'_>) {
        let now = self.ranges.clock.monotonic();
        self.target.mark_written();
        core.attrs.written();
        core.last_used = now;
        if !core.is_scheduled {
            core.is_scheduled = true;
            self.ranges.write_back.dirtied(self.target.inode(), core.file.dirty_since().unwrap_or(now));
        }
    }
}
