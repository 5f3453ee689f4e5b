//! Tracks the writers that wait for space, so that every such wait ends.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{ChunkId, ChunkIndex, InodeId, ServerId};

/// A writer that has not asked for this long no longer waits.
const IDLE: Duration = Duration::from_secs(10);
/// The most waits, and the most unlinked files, that are tracked.
const TRACKED_MAX: usize = 1 << 16;
/// How long after its last close a client may still report a file as open.
const CLOSE_LAG: Duration = Duration::from_secs(8);
/// After this time, an unlinked file that stayed open is waited for again.
const ORPHAN_KEPT: Duration = Duration::from_secs(60);

/// The wait of one chunk's writer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) since: Duration,
    /// The server that was asked to fetch the chunk, and when.
    pub(crate) fetch: Option<(ServerId, Duration)>,
    /// The chunk, if it is being fetched by a server that does not have it.
    pub(crate) moving: Option<ChunkId>,
    /// Since when the writer has been claiming the space of the trash.
    pub(crate) claiming_since: Option<Duration>,
    /// When the writer last asked.
    asked: Duration,
    content_version: u64,
}

/// The waits of a cell.
#[derive(Debug, Default)]
pub(crate) struct Shortages {
    waits: BTreeMap<(InodeId, ChunkIndex), Wait>,
    /// When a writer first waited for each unlinked file.
    orphans: BTreeMap<InodeId, Duration>,
    pruned: Duration,
}

impl Shortages {
    /// Returns the wait for a chunk of a file. It starts anew if the file has changed, because that is progress.
    pub(crate) fn wait(
        &mut self,
        at: (InodeId, ChunkIndex),
        content_version: u64,
        now: Duration,
    ) -> &mut Wait {
        if now >= self.pruned + IDLE {
            self.pruned = now;
            self.waits.retain(|_, wait| now < wait.asked + IDLE);
            self.orphans.retain(|_, since| now < *since + ORPHAN_KEPT);
        }
        if self.waits.len() >= TRACKED_MAX && !self.waits.contains_key(&at) {
            self.waits.pop_last();
        }
        let wait = self.waits.entry(at).or_insert(Wait {
            since: now,
            fetch: None,
            moving: None,
            claiming_since: None,
            asked: now,
            content_version,
        });
        if wait.content_version != content_version || now >= wait.asked + IDLE {
            wait.since = now;
            wait.content_version = content_version;
            wait.claiming_since = None;
        }
        wait.asked = now;
        wait
    }

    /// Lets the next request start another move of the chunk.
    pub(crate) fn fetch_failed(&mut self, chunk: ChunkId) {
        for wait in self.waits.values_mut().filter(|wait| wait.moving == Some(chunk)) {
            wait.fetch = None;
        }
    }

    /// Whether an unlinked file that is reported as open may be closed already, so that it is about to be deleted. The
    /// first call for a file records the time, and the result is true for `CLOSE_LAG` from then on. It is false while
    /// too many files are tracked.
    pub(crate) fn may_be_closed(&mut self, orphan: InodeId, now: Duration) -> bool {
        self.orphans.len() < TRACKED_MAX && now < *self.orphans.entry(orphan).or_insert(now) + CLOSE_LAG
    }
}
