//! Decides whether the uncommitted changes of a write lease already are part of the file. Pure.
//!
//! An overwrite in place reaches the chunk that readers use anyway. If it changes no version, length or hole, it is
//! visible without a commit, and a sync can defer that commit.
//!
//! The lease numbers its changes. `confirmed` is the last one that the chain has acknowledged, `synced` the last on the
//! disks, `committed` the last that the masters know, and `deferred` the last whose commit a sync has deferred.

use super::{Copies, WriteLease};

impl WriteLease {
    /// Whether acknowledged data would be lost with the lease.
    pub(crate) fn is_at_risk(&self) -> bool {
        self.needs_commit() || self.is_unsynced()
    }

    /// Whether a change is neither committed nor covered by a deferred commit.
    fn needs_commit(&self) -> bool {
        self.confirmed > self.committed.max(self.deferred)
    }

    pub(crate) fn has_deferred_commit(&self) -> bool {
        self.deferred > self.committed
    }

    /// Whether readers of the committed chunk, which begins at the file offset `start`, get all acknowledged data.
    /// `has_holes` says whether the file may have holes, and `is_tail` whether the chunk is an open tail.
    pub(crate) fn is_in_file(&self, start: u64, has_holes: bool, is_tail: bool) -> bool {
        if !self.needs_commit() {
            return true;
        }
        let Some((identity, valid_length)) = self.last_commit else { return false };
        // A server that has left the chain is stale only once the new version is committed.
        let is_committed_version = self.is_adopted() && self.is_newest(identity);
        let is_plain = self.patch.is_none() && self.code().is_none() && self.copies == Copies::Identical;
        is_committed_version
            && is_plain
            && !self.closing
            && (is_tail || self.acked_end <= start + valid_length)
            && self.blocks.changes_no_allocation(has_holes)
    }

    /// Records that the synced changes are part of the file without a commit. `size` is its committed length.
    pub(crate) fn defer_commit(&mut self, size: u64) {
        self.deferred = self.deferred.max(self.synced);
        if self.acked_end <= size {
            self.acked_end = 0;
        }
    }
}
