//! Tracks the invalidations in progress, so that a request that waits for a rate limit can make way for them.

use std::sync::Arc;
use std::time::Duration;

use ahash::HashMap;
use mooseng_env::Clock;
use mooseng_types::InodeId;
use parking_lot::Mutex;

/// An invalidation that takes this long is probably waiting for a lock that a request on its object holds.
const HELD_UP_AFTER: Duration = Duration::from_millis(25);
/// After this time, it may be waiting for any request. A rename, for example, holds its directory's lock while it waits in
/// the kernel for a write to the file, and the mount sees only that write.
const HELD_UP_BY_ANY_AFTER: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct State {
    /// The invalidations in progress, at most one for each thread, and when they began.
    running: Vec<(InodeId, Duration)>,
    /// Files whose invalidation waits for a stalled read, and whether another one is due after it.
    deferred: HashMap<InodeId, bool>,
}

#[derive(Debug)]
pub(crate) struct Pending {
    state: Mutex<State>,
    clock: Arc<dyn Clock>,
}

impl Pending {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { state: Mutex::default(), clock }
    }

    /// Runs a step of an invalidation that may have to wait for requests on the object.
    pub(super) fn run<T>(&self, inode: InodeId, step: impl FnOnce() -> T) -> T {
        let entry = (inode, self.clock.monotonic());
        self.state.lock().running.push(entry);
        let result = step();
        let running = &mut self.state.lock().running;
        if let Some(place) = running.iter().position(|other| *other == entry) {
            running.swap_remove(place);
        }
        result
    }

    /// Whether an invalidation may be waiting for a request on these objects.
    pub(crate) fn is_held_up_by(&self, objects: &[InodeId]) -> bool {
        self.state.lock().is_held_up_by(objects, self.clock.monotonic())
    }

    /// Records an invalidation that has to wait. Returns whether the caller must start a thread for it.
    pub(super) fn defer(&self, inode: InodeId) -> bool {
        self.state.lock().deferred.insert(inode, true).is_none()
    }

    /// Whether an invalidation of the file's pages waits for a stalled read.
    pub(crate) fn is_deferred(&self, inode: InodeId) -> bool {
        self.state.lock().deferred.contains_key(&inode)
    }

    /// Whether a deferred invalidation is due. After `false` the thread must end.
    pub(super) fn take_deferred(&self, inode: InodeId) -> bool {
        let deferred = &mut self.state.lock().deferred;
        // Taking the flag clears it, but the entry stays while the thread runs this invalidation.
        let is_due = deferred.get_mut(&inode).is_some_and(std::mem::take);
        if !is_due {
            deferred.remove(&inode);
        }
        is_due
    }
}

impl State {
    fn is_held_up_by(&self, objects: &[InodeId], now: Duration) -> bool {
        self.running.iter().any(|(inode, since)| {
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
        let mut state = State { running: vec![(own, Duration::ZERO)], ..State::default() };
        let makes_way = |state: &State, now| [own, other].map(|object| state.is_held_up_by(&[object], now));
        assert_eq!(makes_way(&state, Duration::ZERO), [false, false]);
        assert_eq!(makes_way(&state, HELD_UP_AFTER), [true, false]);
        assert_eq!(makes_way(&state, HELD_UP_BY_ANY_AFTER), [true, true]);
        state.deferred.insert(own, false);
        assert_eq!(makes_way(&state, HELD_UP_BY_ANY_AFTER), [true, false]);
    }
}
