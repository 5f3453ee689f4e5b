//! The read-ahead policy. Pure: one small state per file, which tracks its sequential streams.
//!
//! A stream's window is time × rate: what the program reads during a few fetches. A slow program holds little memory, and
//! distant or slow servers get more concurrent requests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mooseng_types::BLOCK_SIZE;

use crate::pure::chunk::PIECE_SIZE;
use crate::pure::rpc::window::SPAN_PER_TRANSFER;

/// The window grows to this size at any rate, because the kernel itself requests this much at once.
const WINDOW_MIN: u64 = 4 << 20;
/// The window lasts for this many consecutive fetches. A fast stream then reads several chunks at once.
const FETCHES: u32 = SPAN_PER_TRANSFER as u32;
/// The window lasts for no longer than this, so a slow link fetches little that may be wasted.
const LASTS_MAX: Duration = Duration::from_secs(4);
/// The cache may evict a piece whose stream has not read for this long.
pub(crate) const IDLE: Duration = Duration::from_secs(5);
/// The kernel's own read-ahead sends concurrent requests that arrive out of order, so a stream may have skipped this
/// many bytes.
const TOLERANCE: u64 = 2 << 20;
/// Prefetching starts when a stream has read this much.
const TRIGGER: u64 = 2 << 20;
/// The same for a stream from the start of the file.
const TRIGGER_AT_START: u64 = 128 << 10;
/// A stream that skips more than one byte for this many that it reads is a strided access, and gets no prefetching.
const DENSITY: u64 = 4;
const STREAMS_MAX: usize = 64;
/// A change voids all prefetched pieces, so nothing is prefetched while changes follow each other within this time.
const CALM: Duration = Duration::from_millis(250);

/// The measurements by which the window is sized.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) now: Duration,
    /// How long it takes to fetch a piece.
    pub(crate) fetch: Duration,
    /// The largest window that the servers' rate justifies.
    pub(crate) span_bytes: u64,
}

/// The offset below which a stream needs no more data. The stream's pieces refer to it weakly.
pub(crate) type Position = Arc<AtomicU64>;

/// Tracks the reads of one file. Its handles share the kernel's pages, so a stream may span several of them.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The most recently used stream is the last.
    streams: Vec<Stream>,
    /// The key of the file's content when it was last read. It changes with the content, but not with a local append.
    content: Option<u64>,
    changed_at: Option<Duration>,
    /// Until this time the content counts as changing too often for prefetching.
    calm_at: Duration,
}

#[derive(Debug, Default)]
struct Stream {
    start: u64,
    /// The end of the furthest read, where a sequential read would continue.
    next: u64,
    /// The number of bytes that the stream has read.
    read: u64,
    /// Bytes that were skipped lately.
    skipped: u64,
    /// How many bytes beyond `next` are prefetched; 0 until the stream has proved sequential.
    window: u64,
    fetched_to: u64,
    /// The time and read offset of the last refill.
    refilled: (Duration, u64),
    position: Position,
}

impl ReadAhead {
    /// Records the key of the file's content. Returns whether it changes rarely enough for caching.
    pub(crate) fn changes_rarely(&mut self, content: u64, now: Duration) -> bool {
        if self.content.replace(content).is_some_and(|known| known != content) {
            self.streams.clear();
            // A single change says nothing about the next.
            if self.changed_at.replace(now).is_some_and(|last| now < last + CALM) {
                self.calm_at = now + CALM;
            }
        }
        now >= self.calm_at
    }

    /// Whether a read returns to a piece that was read lately, without continuing a stream.
    pub(crate) fn is_repeated(&self, read: &Range<u64>) -> bool {
        let is_near = |stream: &Stream| stream.start / PIECE_SIZE == read.start / PIECE_SIZE;
        self.streams.iter().any(is_near) && !self.streams.iter().any(|stream| stream.accepts(read))
    }

    /// Whether a short read returns to the end of a stream. The kernel reads a range again page by page if its own
    /// read-ahead has timed out, and each page would otherwise cost a request to a disk that is already slow.
    pub(crate) fn is_retry(&self, read: &Range<u64>) -> bool {
        let has_just_read = |stream: &Stream| {
            let recent = stream.start.max(stream.next.saturating_sub(TOLERANCE))..stream.next;
            stream.read >= TRIGGER_AT_START && stream.skipped == 0 && recent.contains(&read.start)
        };
        read.end - read.start <= BLOCK_SIZE && self.streams.iter().any(has_just_read)
    }

    /// Records a read, and calls `fetch` with the ranges to prefetch until it refuses one. Each lies within a piece.
    pub(crate) fn on_read(
        &mut self,
        read: Range<u64>,
        file_size: u64,
        timing: Timing,
        fetch: impl FnMut(Range<u64>, &Position) -> bool,
    ) {
        let continued = self.streams.iter().enumerate().filter(|(_, stream)| stream.accepts(&read));
        let nearest = continued.min_by_key(|(_, stream)| stream.next.abs_diff(read.start)).map(|(at, _)| at);
        let mut stream = match nearest {
            Some(at) => self.streams.remove(at),
            None => Stream::at(read.start),
        };
        stream.advance(&read);
        if stream.is_sequential() {
            stream.refill(file_size, timing, fetch);
        }
        if self.streams.len() >= STREAMS_MAX {
            // Each random read adds a stream without a window. One of those in the older half is dropped first, so that
            // random reads do not displace the sequential streams.
            self.streams.remove(
                self.streams[..STREAMS_MAX / 2].iter().position(|stream| stream.window == 0).unwrap_or(0),
            );
        }
        self.streams.push(stream);
    }
}

impl Stream {
    fn at(offset: u64) -> Self {
        Self { start: offset, next: offset, ..Self::default() }
    }

    /// Whether a read continues the stream, or may fill one of its gaps.
    fn accepts(&self, read: &Range<u64>) -> bool {
        match read.start.checked_sub(self.next) {
            // The read starts at or after the end of the stream, and must not skip too much.
            Some(gap) => self.skipped + gap <= TOLERANCE.min(self.read * DENSITY),
            None if read.start < self.start => false,
            // The read starts within the stream. It either extends the stream, or is a late one for a recent gap.
            None => read.end > self.next || (self.skipped > 0 && self.next - read.end <= TOLERANCE),
        }
    }

    fn advance(&mut self, read: &Range<u64>) {
        let from = read.start.max(self.next);
        let new = read.end.saturating_sub(from);
        let filled = (from.min(read.end) - read.start).min(self.skipped);
        // Older gaps shrink by what this read fills, and fade as new bytes are read. A gap before this read is added.
        self.skipped = (self.skipped - filled).saturating_sub(new / DENSITY) + (from - self.next);
        self.read += new + filled;
        self.next = self.next.max(read.end);
        self.fetched_to = self.fetched_to.max(from);
        self.position.store(from.saturating_sub(TOLERANCE), Ordering::Relaxed);
    }

    fn is_sequential(&self) -> bool {
        let is_long = if self.start == 0 { self.read >= TRIGGER_AT_START } else { self.read > TRIGGER };
        is_long && self.skipped * DENSITY <= self.read
    }

    /// Refills the window when a quarter of it is used, so that the fetches overlap with the program's work.
    fn refill(
        &mut self,
        file_size: u64,
        timing: Timing,
        mut fetch: impl FnMut(Range<u64>, &Position) -> bool,
    ) {
        let (refilled_at, _) = self.refilled;
        if timing.now >= refilled_at + IDLE {
            // The pieces may have been evicted.
            self.fetched_to = self.fetched_to.min(self.next);
        }
        if self.fetched_to.saturating_sub(self.next) > self.window - self.window / 4 {
            return;
        }
        self.resize(timing);
        while self.fetched_to < (self.next + self.window).min(file_size) {
            let end = (self.fetched_to + 1).next_multiple_of(PIECE_SIZE).min(file_size);
            if !fetch(self.fetched_to..end, &self.position) {
                // The cache is full, and finding that out searches all of it. The window shrinks to what is already
                // fetched, so that the stream does not ask again with its next read.
                self.window = self.fetched_to.saturating_sub(self.next).max(PIECE_SIZE);
                return;
            }
            self.fetched_to = end;
        }
    }

    /// Moves the window towards what the rate since the last refill needs. It shrinks slowly, because a program waits
    /// for one chunk and then reads the next ones at once. It stays below what the stream has read, which bounds the waste
    /// when the stream ends.
    fn resize(&mut self, timing: Timing) {
        let (last_time, last_offset) = std::mem::replace(&mut self.refilled, (timing.now, self.next));
        let passed_us = timing.now.saturating_sub(last_time).as_micros().max(1);
        let lasts_us = (timing.fetch * FETCHES).min(LASTS_MAX).as_micros();
        let needed = u128::from(self.next - last_offset) * lasts_us / passed_us;
        let needed = u64::try_from(needed).unwrap_or(u64::MAX).min(timing.span_bytes).max(WINDOW_MIN);
        let window = needed.clamp(self.window - self.window / 8, self.window * 2);
        self.window = window.min(self.read).max(PIECE_SIZE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const SIZE: u64 = 1024 * MIB;

    /// Returns the bytes that reads of this length prefetch, and how many of them were not prefetched.
    fn replay(length: u64, offsets: impl IntoIterator<Item = u64>) -> (u64, usize) {
        let mut ahead = ReadAhead::default();
        let mut fetched = Vec::<Range<u64>>::new();
        let mut misses = 0;
        for at in offsets {
            ahead.on_read(at..at + length, SIZE, Timing::default(), |range, _| {
                assert_eq!(range.start / MIB, (range.end - 1) / MIB);
                fetched.push(range);
                true
            });
            misses += usize::from(!fetched.iter().rev().any(|range| range.contains(&at)));
        }
        (fetched.iter().map(|range| range.end - range.start).sum(), misses)
    }

    #[test]
    fn strided_random_and_backward_reads_fetch_nothing() {
        assert_eq!(replay(4 * KIB, (0..1000).map(|n| n * MIB)).0, 0);
        assert_eq!(replay(4 * KIB, (0..9000).map(|n| n * 8 * KIB)).0, 0);
        assert_eq!(replay(MIB, (1..100).map(|n| n * 37 % 101 * 8 * MIB)).0, 0);
        assert_eq!(replay(64 * KIB, (1..1000).rev().map(|n| n * 64 * KIB)).0, 0);
    }

    #[test]
    fn stream_is_fetched_once_also_if_reordered() {
        assert_eq!(replay(256 * KIB, (0..4096).map(|n| n * 256 * KIB)), (SIZE, 0));
        let reordered = (0..4096).map(|n| (n / 4 * 4 + [0, 2, 1, 3][n as usize % 4]) * 256 * KIB);
        assert_eq!(replay(256 * KIB, reordered), (SIZE, 0));
    }

    #[test]
    fn interleaved_streams_are_each_prefetched() {
        let (bytes, misses) = replay(MIB, (0..640).map(|n| (n % 32 * 32 + n / 32) * MIB));
        assert!(misses <= 2 * 32 && bytes <= (640 + 2 * 32 + 2) * MIB, "{misses} misses, {bytes} bytes");
    }

    #[test]
    fn stream_that_turns_into_a_stride_stops_prefetching() {
        let offsets = (0..4096).map(|n| n * 4 * KIB).chain((16..1000).map(|n| n * MIB));
        assert!(replay(4 * KIB, offsets).0 <= 24 * MIB);
    }

    #[test]
    fn stream_that_has_rested_asks_for_its_window_again() {
        let mut ahead = ReadAhead::default();
        let mut first_fetched = |at: u64, now: Duration| {
            let mut first = None;
            ahead.on_read(at..at + MIB, SIZE, Timing { now, ..Timing::default() }, |range, _| {
                first.get_or_insert(range.start);
                true
            });
            first
        };
        for number in 0..20 {
            first_fetched(number * MIB, Duration::ZERO);
        }
        assert_eq!(first_fetched(20 * MIB, Duration::ZERO), Some(24 * MIB));
        assert_eq!(first_fetched(21 * MIB, IDLE), Some(22 * MIB));
    }

    #[test]
    fn only_a_page_at_the_end_of_a_stream_is_a_retry() {
        let mut ahead = ReadAhead::default();
        for read in [0..4 * MIB, 9 * MIB..9 * MIB + 4 * KIB] {
            ahead.on_read(read, SIZE, Timing::default(), |_, _| true);
        }
        let pages = [MIB, 3 * MIB, 4 * MIB, 9 * MIB].map(|at| ahead.is_retry(&(at..at + 4 * KIB)));
        assert_eq!(pages, [false, true, false, false]);
        assert!(!ahead.is_retry(&(3 * MIB..4 * MIB)));
    }

    #[test]
    fn frequent_changes_suspend_caching() {
        let mut ahead = ReadAhead::default();
        let calm = [(1, 0), (2, 1), (3, 2), (3, 4)]
            .map(|(content, step)| ahead.changes_rarely(content, CALM / 2 * step));
        assert_eq!(calm, [true, true, false, true]);
    }

    #[test]
    fn window_follows_read_rate_and_fetch_time() {
        let mut ahead = ReadAhead::default();
        let mut at = 0;
        let mut now = Duration::ZERO;
        for (ms_per_mib, fetch_ms, window_mib) in
            [(1, 3, 24), (1, 50, 400), (1, 100, 512), (10, 50, 40), (1000, 50, 4), (4000, 32_000, 4)]
        {
            for _ in 0..2000 {
                now += Duration::from_millis(ms_per_mib);
                let timing = Timing { now, fetch: Duration::from_millis(fetch_ms), span_bytes: 512 * MIB };
                ahead.on_read(at..at + MIB, 1 << 40, timing, |_, _| true);
                at += MIB;
            }
            assert_eq!(ahead.streams[0].window, window_mib * MIB);
        }
    }
}
