//! Flushes dirty rows, which have changed in memory only, to the store. Then purges the log entries that the store
//! covers.

use std::sync::Arc;
use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::MasterId;

use super::{Effect, Event, Group, Now};
use crate::raft::{BacklogHandler, Block, Node};

/// The bytes of dirty rows that trigger a flush.
const FLUSH_BYTES: usize = 8 << 20;
/// The maximum age of dirty rows, so that a restart has little to replay.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// The bytes of dirty rows above which changes are refused, because the store cannot keep up.
pub(super) const UNFLUSHED_MAX: usize = 128 << 20;

/// The flush and purge progress.
#[derive(Debug)]
pub(super) struct Flushing {
    /// When the last flush began.
    last: Duration,
    /// The applied index of the flush in progress.
    in_progress: Option<u64>,
    /// The applied index of the store.
    pub(super) durable: u64,
    /// The last entry purged from the log.
    pub(super) purged: u64,
    /// The index of the last membership change, or of the last `flush_soon`. The rows up to it are flushed without
    /// delay: if a majority restarted without knowing that the change was committed, it would need a member of the
    /// previous group to go on.
    pub(super) group_changed: u64,
    /// The log must be purged up to this index, even if members lag behind.
    release_log: u64,
}

impl Flushing {
    pub(super) fn new(now: Duration, durable: u64, purged: u64) -> Self {
        Self { last: now, in_progress: None, durable, purged, group_changed: 0, release_log: 0 }
    }

    /// Whether the dirty rows should be flushed now.
    pub(super) fn is_due(&self, state: &MetaState, node: &Node, now: Duration) -> bool {
        // A snapshot for a peer, a membership change or a forced purge needs a more recent store.
        let is_awaited = node.wants_snapshot() || self.group_changed.max(self.release_log) > self.durable;
        let is_old = now.saturating_sub(self.last) >= FLUSH_INTERVAL;
        let unflushed = state.unflushed_bytes();
        is_awaited || unflushed >= FLUSH_BYTES || (is_old && unflushed > 0)
    }

    /// Whether a flush is in progress.
    pub(super) fn is_in_progress(&self) -> bool {
        self.in_progress.is_some()
    }
}

impl Group {
    /// Whether a flush is in progress.
    #[must_use]
    pub fn is_flushing(&self) -> bool {
        self.flushing.is_in_progress()
    }

    /// Passes all dirty rows to the store, unless it is still writing the previous ones.
    pub fn flush(&mut self, now: Duration) {
        if self.flushing.in_progress.is_none()
            && let Some(batch) = self.state.freeze()
        {
            self.flushing.in_progress = Some(batch.applied_index);
            self.flushing.last = now;
            self.node.set_snapshot_point(None);
            self.effects.push(Effect::Flush(Arc::clone(self.state.store()), batch));
        }
    }

    /// Reports that the last flushed rows are durable.
    pub fn flushed(&mut self, now: Now) {
        self.state.flushed();
        self.flushing.durable = self.flushing.in_progress.take().unwrap_or(self.flushing.durable);
        self.finish_bootstrap(now.mono);
        self.node.set_snapshot_point(Some(self.flushing.durable));
        self.purge();
        self.retry_received(now.mono);
        self.events.push(Event::Flushed);
    }

    /// Purges the entries up to `index` because the log is too large. A master that still needs them gets them from the
    /// backlog, or a snapshot. The backlog is the leader's file of purged entries that lagging members still need.
    pub(crate) fn release_log(&mut self, now: Duration, index: u64) {
        self.flushing.release_log = index.max(self.flushing.release_log);
        if self.flushing.durable < index {
            self.flush(now);
        } else {
            self.purge();
        }
    }

    /// Returns the handler of the purged entries that lagging members still need.
    pub(crate) fn backlog(&mut self) -> BacklogHandler<'_> {
        self.node.backlog()
    }

    /// Sends a block of the backlog to the master for which it was read.
    pub(crate) fn backlog_read(&mut self, peer: MasterId, block: Option<Block>) {
        let message = self.node.backlog().block_read(peer, block);
        self.send(message.into_iter().collect());
    }

    fn purge(&mut self) {
        if self.storage().awaits_store() {
            return;
        }
        let (index, term) = self.node.purge(self.flushing.durable, self.flushing.release_log);
        if index > self.flushing.purged {
            self.flushing.purged = index;
            self.effects.push(Effect::Purge { index, term });
        }
    }
}
