//! Frees what stalled files hold: the threads of the pools, and the data of deleted files.

use std::sync::Arc;

use super::Client;
use super::inode::Inode;
use crate::interrupt;

impl Client {
    /// Adds threads to the pools that stalled files have occupied. To be called about once a second.
    pub(super) fn relieve_pools(self: &Arc<Self>) {
        let has_stalls = self.loaded_inodes().iter().any(|inode| inode.enter(self).file.is_stalled());
        let pools = [
            &self.flushers,
            &self.cleaners,
            &self.dirty_files.savers,
            &self.reservations.workers,
            &self.locks.workers,
        ];
        pools.into_iter().for_each(|pool| pool.relieve(has_stalls));
        self.write_recalls.relieve(has_stalls);
        self.write_back.relieve(has_stalls);
    }

    /// Drops the dirty data of a stalled file that is closed and has no name, since its servers may never return.
    pub(super) fn discard_if_deleted(&self, inode: &Inode) {
        let is_stalled = inode.enter(self).file.is_stalled();
        if !is_stalled || self.opens().is_open(inode.id) {
            return;
        }
        // The cache may show a queued removal that the masters will reject.
        let is_named = self.cached_attr(inode.id).is_some_and(|(attr, _)| attr.nlink > 0);
        let fetch = || interrupt::within(self.masters.timers().grant_try(), || self.fetch_attr(inode.id));
        if is_named || !fetch().is_ok_and(|attr| attr.nlink == 0) {
            return;
        }
        let opens = self.opens();
        if !opens.is_open(inode.id) {
            inode.enter(self).file.discard();
            tracing::warn!(inode = %inode.id, "dropped the stalled writes of a deleted file");
        }
    }
}
