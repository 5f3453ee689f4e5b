//! The messages between a *source*, the cell that sends its changes, and a *subscriber*, the cell that receives them.
//!
//! The subscriber sends an *ask*, and the source *cuts* (takes) a snapshot. In a *round*, the subscriber then reads the
//! difference between that *open* snapshot and the *base*, the last one that it has installed.
//!
//! Snapshots are numbered from 1; 0 stands for none.

use std::time::Duration;

use bytes::Bytes;

/// Identifies an ask: the term of the subscriber's leader, and the time of sending on its monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct AskId {
    /// The term.
    pub term: u64,
    /// The time.
    pub sent: Duration,
}

/// Acknowledges a subscriber's last round, and may ask for the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ask {
    /// Its identity.
    pub id: AskId,
    /// The epoch of the source to which the snapshot numbers refer.
    pub source_epoch: u64,
    /// The last snapshot that the subscriber has installed.
    pub base: u64,
    /// Whether the source should cut a snapshot if it has changed.
    pub wants_round: bool,
    /// An open snapshot that the subscriber has given up.
    pub unusable: u64,
    /// A base of the source that the subscriber does not have.
    pub missing_base: u64,
}

/// What a source holds for a subscriber.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Held {
    /// The acknowledged snapshot. Without one, the next round is full.
    pub base: u64,
    /// The snapshot that is being shipped.
    pub open: u64,
    /// The time since the cut of `open`.
    pub open_age: Duration,
    /// Whether the source still equals `base`.
    pub is_unchanged: bool,
    /// Why there is no round, or why the last one was abandoned.
    pub problem: String,
}

/// A source's reply to an ask.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The ask.
    pub to: AskId,
    /// `None` if the source does not serve this subscriber.
    pub held: Option<Held>,
}

/// A position in the records of a round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Position {
    /// The source's cursor; empty at the start.
    pub cursor: Bytes,
    /// The number of records before it.
    pub records: u64,
    /// The hash of those records, in order.
    pub hash: u64,
}

impl Position {
    /// Returns the position after these further records, at which the source's cursor is `cursor`.
    #[must_use]
    pub fn after(&self, records: &[Bytes], cursor: Bytes) -> Self {
        /// Odd, so that each step is a bijection of the preceding hash.
        const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let hash = records.iter().fold(self.hash, |hash, record| {
            let summary = (record.len() as u64) << 32 | u64::from(crc32c::crc32c(record));
            (hash.rotate_left(29) ^ summary).wrapping_mul(MULTIPLIER)
        });
        Self { cursor, records: self.records.saturating_add(records.len() as u64), hash }
    }
}

/// Identifies a stream of pages. A subscriber's later streams compare as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct StreamId {
    /// The term of the subscriber's leader.
    pub term: u64,
    /// Rises within a term.
    pub number: u64,
}

/// Starts a stream of pages, or extends it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Read {
    /// The stream.
    pub stream: StreamId,
    /// The snapshot.
    pub snapshot: u64,
    /// The snapshot that it is compared with.
    pub base: u64,
    /// The number of the first page that the subscriber lacks.
    pub first: u64,
    /// The start of that page.
    pub start: Position,
    /// The source may send the pages below this number.
    pub limit: u64,
}

/// Consecutive records of a round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// The stream.
    pub stream: StreamId,
    /// The snapshot.
    pub snapshot: u64,
    /// Its number in the stream.
    pub number: u64,
    /// The encoded records.
    pub records: Vec<Bytes>,
    /// The position after them.
    pub end: Position,
    /// Whether the round ends here.
    pub is_last: bool,
    /// The CRC of the cursor and of `is_last`, which the hash in `end` does not cover.
    pub checksum: u32,
}

impl Page {
    /// Returns the checksum of a page with this end.
    pub(super) fn checksum_of(end: &Position, is_last: bool) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&end.cursor), &[u8::from(is_last)])
    }

    /// Whether the page is intact and directly follows `start`.
    pub(super) fn follows(&self, start: &Position) -> bool {
        self.checksum == Self::checksum_of(&self.end, self.is_last)
            && self.end == start.after(&self.records, self.end.cursor.clone())
    }

    /// Returns the size of its records.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.records.iter().map(|record| record.len() as u64).sum()
    }
}
