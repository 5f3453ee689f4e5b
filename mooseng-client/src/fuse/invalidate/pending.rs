//! Tracks the invalidations in progress, so that a request that waits for a rate limit can make way for them.

use std::time::Duration;

use mooseng_types::InodeId;

use super::Kernel;

/// An invalidation that takes this long is probably waiting for a lock that a request holds.
const HELD_UP_AFTER: Duration = Duration::from_millis(25);

impl Kernel {
    /// Runs a step of an invalidation that may have to wait for requests on the object.
    pub(super) fn while_pending<T>(&self, inode: InodeId, step: impl FnOnce() -> T) -> T {
        let entry = (inode, self.clock.monotonic());
        self.shard(inode).lock().pending.push(entry);
        let result = step();
        let pending = &mut self.shard(inode).lock().pending;
        if let Some(place) = pending.iter().position(|other| *other == entry) {
            pending.swap_remove(place);
        }
        result
    }

    /// Whether an invalidation of the object is waiting.
    pub(in crate::fuse) fn is_held_up(&self, inode: InodeId) -> bool {
        let now = self.clock.monotonic();
        let shard = self.shard(inode).lock();
        shard.pending.iter().any(|(pending, since)| *pending == inode && now >= *since + HELD_UP_AFTER)
    }
}
