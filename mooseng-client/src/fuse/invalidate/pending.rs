//! Tracks the invalidations in progress, so that a request that waits for a rate limit can make way for them.

use std::time::Duration;

use mooseng_types::InodeId;

use super::{Kernel, Shard};

/// An invalidation that takes this long is probably waiting for a lock that a request on its object holds.
const HELD_UP_AFTER: Duration = Duration::from_millis(25);
/// After this time, it may be waiting for any request. A rename, for example, holds its directory's lock while it waits in
/// the kernel for a write to the file, and the mount sees only that write.
const HELD_UP_BY_ANY_AFTER: Duration = Duration::from_millis(100);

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

    /// Whether an invalidation may be waiting for a request on these objects.
    pub(in crate::fuse) fn is_held_up_by(&self, objects: &[InodeId]) -> bool {
        let now = self.clock.monotonic();
        self.shards.iter().any(|shard| shard.lock().is_held_up_by(objects, now))
    }
}

impl Shard {
    fn is_held_up_by(&self, objects: &[InodeId], now: Duration) -> bool {
        self.pending.iter().any(|(inode, since)| {
            if objects.contains(inode) {
                return now >= *since + HELD_UP_AFTER;
            }
            // A deferred invalidation waits for a read of its own file, perhaps throughout an outage.
            now >= *since + HELD_UP_BY_ANY_AFTER && !self.deferred.contains_key(inode)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_on_the_object_make_way_first_and_then_all() {
        let own = InodeId::from_raw(7);
        let other = InodeId::from_raw(8);
        let mut shard = Shard { pending: vec![(own, Duration::ZERO)], ..Shard::default() };
        let makes_way = |shard: &Shard, now| [own, other].map(|object| shard.is_held_up_by(&[object], now));
        assert_eq!(makes_way(&shard, Duration::ZERO), [false, false]);
        assert_eq!(makes_way(&shard, HELD_UP_AFTER), [true, false]);
        assert_eq!(makes_way(&shard, HELD_UP_BY_ANY_AFTER), [true, true]);
        shard.deferred.insert(own, false);
        assert_eq!(makes_way(&shard, HELD_UP_BY_ANY_AFTER), [true, false]);
    }
}
