//! Receives the pages of a round in order, and limits how many are in flight. A *round* is one transfer of a source
//! cell's changes; `message` defines the terms.
//!
//! Pages share a connection with Raft's heartbeats. The window therefore follows the delay, as in TCP Vegas: it grows
//! while the source's answers arrive about as fast as on the idle link, and halves when they queue behind pages.

use std::collections::BTreeMap;
use std::time::Duration;

use super::message::{Page, Position, Read, StreamId};

/// The size of the records at which a source ends a page.
pub const PAGE_BYTES: usize = 64 << 10;
/// The initial and smallest window, in pages.
const WINDOW_MIN: u64 = 2;
/// The largest window. A source sends at most 100 pages a second, which this sustains at a round-trip time of 300 ms.
pub(super) const WINDOW_MAX: u64 = 32;
/// The queueing delay above which the window shrinks.
const QUEUEING_MAX: Duration = Duration::from_millis(100);
/// A stream restarts if no page arrives for this time, which doubles with each restart in a row.
const STALL_MIN: Duration = Duration::from_secs(1);
const STALL_MAX: Duration = Duration::from_secs(8);
/// The interval at which an unchanged request is repeated.
const REPEAT_EVERY: Duration = Duration::from_millis(250);

/// A page did not continue the records before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BadPage;

/// The receiving end of the streams of one round.
#[derive(Debug)]
pub(super) struct Window {
    /// The current request. `first` and `start` describe the next page to take.
    read: Read,
    arrived: BTreeMap<u64, Page>,
    is_finished: bool,
    size: u64,
    /// The number of pages by which the window may still grow before the next sample of the delay.
    growth: u64,
    rtt_min: Duration,
    /// The last arrival, or the last time at which no page was expected.
    progress_at: Duration,
    stall_limit: Duration,
    sent_at: Option<Duration>,
}

impl Window {
    /// Starts to receive the difference between two snapshots at `start`.
    pub(super) fn new(term: u64, (base, snapshot): (u64, u64), start: Position, now: Duration) -> Self {
        Self {
            read: Read { stream: stream_id(term, now), snapshot, base, first: 0, start, limit: 0 },
            arrived: BTreeMap::new(),
            is_finished: false,
            size: WINDOW_MIN,
            growth: WINDOW_MIN,
            rtt_min: Duration::MAX,
            progress_at: now,
            stall_limit: STALL_MIN,
            sent_at: None,
        }
    }

    /// Adapts the window to the round-trip time of an ask.
    pub(super) fn sample(&mut self, rtt: Duration) {
        self.rtt_min = self.rtt_min.min(rtt);
        let is_queueing = rtt.saturating_sub(self.rtt_min) > QUEUEING_MAX;
        // Without queueing, the window may double before the next sample: by one for each page that is taken.
        (self.size, self.growth) =
            if is_queueing { ((self.size / 2).max(WINDOW_MIN), 0) } else { (self.size, self.size) };
    }

    /// Keeps a page if it was requested.
    pub(super) fn receive(&mut self, page: Page) {
        let Read { stream, snapshot, first, limit, .. } = self.read;
        if (page.stream, page.snapshot) == (stream, snapshot) && (first..limit).contains(&page.number) {
            self.arrived.insert(page.number, page);
        }
    }

    /// Returns the next page in order with its start, if it has arrived.
    pub(super) fn take(&mut self, now: Duration) -> Result<Option<(Position, Page)>, BadPage> {
        let Some(page) = self.arrived.remove(&self.read.first) else { return Ok(None) };
        if self.is_finished {
            return Ok(None);
        }
        if !page.follows(&self.read.start) {
            self.restart(now);
            return Err(BadPage);
        }
        self.read.first += 1;
        self.is_finished = page.is_last;
        self.progress_at = now;
        self.stall_limit = STALL_MIN;
        if self.growth > 0 {
            self.size = (self.size + 1).min(WINDOW_MAX);
            self.growth -= 1;
        }
        Ok(Some((std::mem::replace(&mut self.read.start, page.end.clone()), page)))
    }

    /// Returns the request to send, if one is due. At most `room` pages may be in flight.
    pub(super) fn request(&mut self, room: u64, now: Duration) -> Option<Read> {
        if self.is_finished {
            return None;
        }
        // The stream is not stalled if no page is requested, or if the next one only waits to be taken.
        if self.read.first == self.read.limit || self.arrived.contains_key(&self.read.first) {
            self.progress_at = now;
        } else if now >= self.progress_at + self.stall_limit {
            self.stall_limit = (self.stall_limit * 2).min(STALL_MAX);
            self.restart(now);
        }
        let limit = self.read.limit.max(self.read.first + self.size.min(room));
        let is_due = limit > self.read.limit || self.sent_at.is_none_or(|at| now >= at + REPEAT_EVERY);
        self.read.limit = limit;
        if !is_due || limit <= self.read.first {
            return None;
        }
        self.sent_at = Some(now);
        Some(self.read.clone())
    }

    /// Begins a new stream at the next page to take. Its id is greater, so late pages of the old stream are dropped.
    fn restart(&mut self, now: Duration) {
        let next = StreamId { number: self.read.stream.number + 1, ..self.read.stream };
        self.read.stream = stream_id(next.term, now).max(next);
        self.read.limit = self.read.first;
        self.arrived.clear();
        self.size = WINDOW_MIN;
        self.progress_at = now;
    }
}

fn stream_id(term: u64, now: Duration) -> StreamId {
    StreamId { term, number: u64::try_from(now.as_micros()).unwrap_or(u64::MAX) }
}
