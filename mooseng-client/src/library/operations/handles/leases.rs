//! Gives a file that is being opened a read lease. Without one the leader reports no change, and the kernel would serve
//! old pages.

use std::sync::mpsc::RecvTimeoutError;

use mooseng_env::waits;
use mooseng_types::InodeId;

use super::Handles;
use crate::Result;
use crate::common::interrupt::POLL_INTERVAL;

/// The polls after which an open goes on without the keep-alive, which a frozen leader may hold up.
const POLLS_MAX: u32 = 8;

impl Handles {
    /// Renews the read leases if they have expired, as those of an idle client do.
    pub(super) fn await_leases(&self) -> Result<()> {
        if !self.have_leases_expired() {
            return Ok(());
        }
        self.meta_cache.enter().need_leases();
        let renewal = self.keepalive.renew_leases();
        waits::begin();
        for _ in 0..POLLS_MAX {
            self.masters.check_wait()?;
            if renewal.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn have_leases_expired(&self) -> bool {
        let now = self.meta_cache.now();
        self.meta_cache.enter().have_expired(now)
    }

    /// Has a newly opened file revalidated if the leases had expired before its request, or have now, as they do in a failover.
    pub(super) fn check_lease(&self, inode: InodeId, had_expired: bool) {
        if had_expired || self.have_leases_expired() {
            self.inodes.opens().mark_unleased(inode);
        }
    }

    /// Has a new file revalidated if it has no read lease. A recall may arrive before the reply to the create, and then finds
    /// no open file.
    pub(super) fn check_early_recall(&self, inode: InodeId) {
        if self.meta_cache.are_leased() && !self.meta_cache.is_leased(inode) {
            self.inodes.opens().mark_stale(inode);
        }
    }
}
