//! The source's side of the rounds with one subscriber. All its state is soft: the subscriber repeats its messages.
//!
//! A snapshot is released only by an ask that names it, as installed, given up or missing. Numbers are not reused
//! within an epoch, so a late or repeated ask cannot release a later snapshot.
//!
//! The source holds up to two snapshots: the *base*, which the subscriber has acknowledged, and the *open* one, which
//! the current round transfers. The number 0 stands for no snapshot.
//!
//! An *ask* is the subscriber's message that acknowledges its last round and may request the next. To *cut* is to take
//! the snapshot for a round.

use std::time::Duration;

use bytes::Bytes;

use super::message::{Answer, Ask, AskId, Held, Page, Position, Read};

/// An ask is dropped after this time. A subscriber that still waits has repeated it.
const ASK_LIFETIME: Duration = Duration::from_secs(5);
/// While a cut is pending, an ask is answered after this time, so that the subscriber learns why.
const CUT_NOTICE_AFTER: Duration = Duration::from_millis(400);

/// A change of the source's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Release {
    /// The open snapshot becomes the base.
    Acknowledge(u64),
    /// The open snapshot is deleted.
    Abandon(u64),
    /// The base is deleted, so the next round is full.
    DropBase(u64),
}

/// What the source has to do for a subscriber.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Duties {
    /// A change to log, unless one is pending.
    pub release: Option<Release>,
    /// Whether a snapshot is needed.
    pub cut: bool,
    /// A message to send.
    pub answer: Option<Answer>,
}

/// Encoded records, and the cursor after them; `None` at the end of the round.
pub type Exported = (Vec<Bytes>, Option<Bytes>);

#[derive(Debug)]
struct PendingAsk {
    ask: Ask,
    arrived: Duration,
    /// Whether the subscriber has been notified that the ask waits for a cut.
    is_notified: bool,
}

/// Serves one subscriber.
#[derive(Debug, Default)]
pub struct Publisher {
    pending: Option<PendingAsk>,
    /// Asks up to this one are ignored.
    latest: Option<AskId>,
    /// The current stream. `first` and `start` describe the next page to send.
    stream: Option<Read>,
    is_stream_finished: bool,
}

impl Publisher {
    /// Accepts an ask. `epoch` is the source's own.
    pub fn asked(&mut self, mut ask: Ask, epoch: u64, now: Duration) {
        if ask.source_epoch != epoch {
            // Forced recovery may have given these numbers to other snapshots.
            ask.base = 0;
            ask.unusable = 0;
            ask.missing_base = 0;
        }
        if self.latest < Some(ask.id) {
            self.latest = Some(ask.id);
            self.pending = Some(PendingAsk { ask, arrived: now, is_notified: false });
        }
    }

    /// Whether an ask awaits [`Self::poll`].
    #[must_use]
    pub fn is_asked(&self) -> bool {
        self.pending.is_some()
    }

    /// Decides on the pending ask. `held` must come from a leader that holds its lease.
    pub fn poll(&mut self, held: &Held, now: Duration) -> Duties {
        self.pending.take_if(|pending| now >= pending.arrived + ASK_LIFETIME);
        let Some(pending) = &mut self.pending else { return Duties::default() };
        let ask = pending.ask;
        if let Some(release) = release(&ask, held) {
            return Duties { release: Some(release), ..Duties::default() };
        }
        let agrees_on_base = held.base == 0 || held.base == ask.base;
        let cut = ask.wants_round && held.open == 0 && agrees_on_base && !held.is_unchanged;
        // An ask that needs no cut is answered at once, and is then done. One that does stays pending, and gets one
        // interim answer if the cut takes long.
        let is_due = !cut || (!pending.is_notified && now >= pending.arrived + CUT_NOTICE_AFTER);
        pending.is_notified |= is_due;
        if !cut {
            self.pending = None;
        }
        Duties { release: None, cut, answer: is_due.then(|| Answer { to: ask.id, held: Some(held.clone()) }) }
    }

    /// Accepts a request for pages.
    pub fn read(&mut self, read: Read) {
        // A request of an older stream is ignored. One that the current stream has already reached can only raise its
        // limit. Any other starts the stream anew at the requested page.
        match &mut self.stream {
            Some(current) if current.stream > read.stream => {}
            Some(current) if current.stream == read.stream && current.first >= read.first => {
                current.limit = current.limit.max(read.limit);
            }
            _ => {
                self.stream = Some(read);
                self.is_stream_finished = false;
            }
        }
    }

    /// Returns the next page, if the subscriber has room for one. `base` and `open` are the source's snapshots for it.
    /// `export` reads from a cursor, or returns `None` if the cursor is invalid.
    pub fn next_page(
        &mut self,
        (base, open): (u64, u64),
        export: impl FnOnce(&[u8]) -> Option<Exported>,
    ) -> Option<Page> {
        let read = self.stream.as_mut().filter(|read| read.first < read.limit && !self.is_stream_finished)?;
        let is_held = open != 0 && (read.base, read.snapshot) == (base, open);
        let exported = if is_held { export(&read.start.cursor) } else { None };
        let Some((records, cursor)) = exported else {
            self.is_stream_finished = true;
            return None;
        };
        let is_last = cursor.is_none();
        let end: Position = read.start.after(&records, cursor.unwrap_or_default());
        let number = read.first;
        let checksum = Page::checksum_of(&end, is_last);
        read.first = number + 1;
        read.start = end.clone();
        self.is_stream_finished = is_last;
        Some(Page { stream: read.stream, snapshot: open, number, records, end, is_last, checksum })
    }
}

/// Returns the change that an ask calls for in the held snapshots, if any.
fn release(ask: &Ask, held: &Held) -> Option<Release> {
    let lacks_base = held.base != 0 && ask.missing_base == held.base;
    match (held.base, held.open) {
        (base, 0) => lacks_base.then_some(Release::DropBase(base)),
        (_, open) if ask.base == open => Some(Release::Acknowledge(open)),
        (_, open) => (lacks_base || ask.unusable == open).then_some(Release::Abandon(open)),
    }
}
