//! Tracks the extents that readers cannot get from their own cell, and where the other cells of the junction have them
//! (docs/design/mirrors.md).
//!
//! An *offer* is another cell's answer with its location of an extent. That cell does not keep the data for the reader,
//! so an offer counts only briefly, and is renewed while readers ask.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::staged_chunks::{Position, WantedExtent};

use super::extent_source::ExtentSource;

/// The most extents that are sought. A further one replaces the one whose reader has been silent for the longest.
const SOUGHT_MAX: usize = 1024;
/// An extent is sought for this long after a reader's request. A reader of silent servers asks only after its timeouts.
const SOUGHT_FOR: Duration = Duration::from_secs(30);
const ASK_EVERY: Duration = Duration::from_secs(1);
const OFFER_VALID_FOR: Duration = Duration::from_secs(3);
/// A reader's failure outweighs the servers' reports for this long. A later one begins a new wait.
const FAILURE_VALID_FOR: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct WantedSource {
    wanted: WantedExtent,
    requested_at: Duration,
    ask_at: Duration,
    failed_at: Option<Duration>,
    /// Since when failed readers have had no offer.
    waiting_since: Duration,
    /// The last offer of each cell, with the time at which it arrived. The first in the list is used next.
    offers: Vec<(ExtentSource, Duration)>,
}

impl WantedSource {
    fn has_failed(&self, now: Duration) -> bool {
        self.failed_at.is_some_and(|at| now < at + FAILURE_VALID_FOR)
    }
}

/// The extents that a cell's leader seeks for readers.
#[derive(Debug, Default)]
pub(crate) struct RemoteReads(BTreeMap<Position, WantedSource>);

impl RemoteReads {
    /// Records that a reader could not read an extent. Returns for how long readers have waited, unless there is an offer.
    pub(crate) fn note_failure(&mut self, wanted: WantedExtent, now: Duration) -> Option<Duration> {
        let sought = self.seek(wanted, now);
        if !sought.has_failed(now) || !sought.offers.is_empty() {
            sought.waiting_since = now;
        }
        sought.failed_at = Some(now);
        sought.offers.is_empty().then(|| now.saturating_sub(sought.waiting_since))
    }

    /// Whether a reader has just failed at a position.
    pub(crate) fn has_failed(&self, at: Position, now: Duration) -> bool {
        self.0.get(&at).is_some_and(|sought| sought.has_failed(now))
    }

    /// Seeks an extent, and returns where to read it if that is known. The cells take turns, so that one which offers but
    /// cannot deliver blocks nothing.
    pub(crate) fn take_source(&mut self, wanted: WantedExtent, now: Duration) -> Option<ExtentSource> {
        let offers = &mut self.seek(wanted, now).offers;
        let (source, _) = offers.first()?;
        let source = source.clone();
        offers.rotate_left(1);
        Some(source)
    }

    /// Returns up to `max` extents for which all cells must be asked now, the most overdue first.
    pub(crate) fn take_due(&mut self, now: Duration, max: usize) -> Vec<WantedExtent> {
        self.0.retain(|_, sought| now < sought.requested_at + SOUGHT_FOR);
        let mut due: Vec<&mut WantedSource> =
            self.0.values_mut().filter(|sought| sought.ask_at <= now).collect();
        due.sort_by_key(|sought| sought.ask_at);
        let ask = |sought: &mut WantedSource| {
            sought.ask_at = now + ASK_EVERY;
            sought.wanted
        };
        due.into_iter().take(max).map(ask).collect()
    }

    /// Records where another cell has an extent, unless a writer could change it there under the offered version.
    pub(crate) fn note_offer(&mut self, wanted: &WantedExtent, source: &ExtentSource, now: Duration) {
        // A write would go to the topmost patch, or to the chunk itself if it has none.
        let written = source.patches.last().map_or(source.chunk, |patch| patch.chunk);
        if written == wanted.tag.chunk && !wanted.tag.is_settled() {
            return;
        }
        let Some(sought) = self.0.get_mut(&wanted.position()).filter(|read| read.wanted == *wanted) else {
            return;
        };
        match sought.offers.iter_mut().find(|(known, _)| known.chunk.cell() == source.chunk.cell()) {
            Some(offer) => *offer = (source.clone(), now),
            None => sought.offers.push((source.clone(), now)),
        }
    }

    /// Returns the record of an extent, without outdated offers.
    fn seek(&mut self, wanted: WantedExtent, now: Duration) -> &mut WantedSource {
        let at = wanted.position();
        // The record to drop is one for other content at this position or, if the table is full, the least recently
        // requested.
        let obsolete = match self.0.get(&at) {
            Some(sought) => (sought.wanted != wanted).then_some(at),
            None if self.0.len() < SOUGHT_MAX => None,
            None => self.0.iter().min_by_key(|(_, sought)| sought.requested_at).map(|(at, _)| *at),
        };
        if let Some(obsolete) = obsolete {
            self.0.remove(&obsolete);
        }
        let sought = self.0.entry(at).or_insert(WantedSource {
            wanted,
            requested_at: now,
            ask_at: Duration::ZERO,
            failed_at: None,
            waiting_since: now,
            offers: Vec::new(),
        });
        sought.requested_at = now;
        sought.offers.retain(|(_, at)| now < *at + OFFER_VALID_FOR);
        sought
    }
}

#[cfg(test)]
mod tests {
    use mooseng_meta::ContentTag;
    use mooseng_types::{CellId, ChunkId, ChunkIndex, ChunkVersion, ClassId, InodeId};

    use super::*;
    use crate::multiregion::extent_source::SourceReplicas;

    const SECOND: Duration = Duration::from_secs(1);

    fn extent(index: u32, change: u64) -> WantedExtent {
        let inode = InodeId::from_raw(2);
        let index = ChunkIndex::from_raw(index);
        let tag = ContentTag { chunk: ChunkId::from_raw(7), change };
        WantedExtent { inode, index, tag, valid_length: 10, class: ClassId::from_raw(0) }
    }

    fn offer(cell: u16) -> ExtentSource {
        let chunk = ChunkId::from_raw(CellId::from_raw(cell).root().raw());
        let version = ChunkVersion::from_raw(1);
        ExtentSource {
            chunk,
            version,
            length: 10,
            replicas: SourceReplicas::Copies(Vec::new()),
            patches: Vec::new(),
        }
    }

    #[test]
    fn cells_take_turns_while_they_renew_their_offers() {
        let mut reads = RemoteReads::default();
        let wanted = extent(0, 1);
        assert_eq!(reads.take_source(wanted, SECOND), None);
        for (cell, now) in [(1, SECOND), (2, SECOND), (2, 2 * SECOND)] {
            reads.note_offer(&wanted, &offer(cell), now);
        }
        let sources = [2, 2, 4, 4, 5].map(|seconds| reads.take_source(wanted, seconds * SECOND));
        assert_eq!(sources, [Some(1), Some(2), Some(2), Some(2), None].map(|cell| cell.map(offer)));
    }

    #[test]
    fn offer_serves_no_other_content() {
        let mut reads = RemoteReads::default();
        let old = extent(0, 1);
        let new = extent(0, 2);
        reads.note_failure(old, SECOND);
        for _ in 0..2 {
            reads.note_offer(&old, &offer(1), SECOND);
            assert_eq!(reads.take_source(new, SECOND), None);
        }
    }

    #[test]
    fn chunk_of_an_absent_writer_is_not_read() {
        for (change, is_read) in [(3, true), (2, false), (1 << 63 | 3, false)] {
            let mut reads = RemoteReads::default();
            let wanted = extent(0, change);
            reads.note_failure(wanted, SECOND);
            reads.note_offer(&wanted, &ExtentSource { chunk: wanted.tag.chunk, ..offer(1) }, SECOND);
            assert_eq!(reads.take_source(wanted, SECOND).is_some(), is_read);
        }
    }

    #[test]
    fn readers_share_a_wait_until_they_pause() {
        let mut reads = RemoteReads::default();
        let wanted = extent(0, 1);
        let waits = [1, 4, 8, 20].map(|seconds| reads.note_failure(wanted, seconds * SECOND));
        assert_eq!(waits, [0, 3, 7, 0].map(|seconds| Some(seconds * SECOND)));
        reads.note_offer(&wanted, &offer(1), 21 * SECOND);
        assert_eq!(reads.note_failure(wanted, 21 * SECOND), None);
    }

    #[test]
    fn search_is_bounded_and_ends_without_readers() {
        let mut reads = RemoteReads::default();
        for index in 0..2 * SOUGHT_MAX as u32 {
            reads.note_failure(extent(index, 1), SECOND);
        }
        let asked = [SECOND, SECOND, 2 * SECOND, SECOND + SOUGHT_FOR]
            .map(|now| reads.take_due(now, usize::MAX).len());
        assert_eq!(asked, [SOUGHT_MAX, 0, SOUGHT_MAX, 0]);
    }
}
