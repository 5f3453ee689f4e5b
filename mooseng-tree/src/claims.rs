//! Keeps two threads from copying the same inode or chunk at once. The second finds the copy of the first.

use std::collections::HashSet;

use parking_lot::{Condvar, Mutex};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Inode(u64),
    Chunk(u64),
    /// An inode of the destination.
    Copy(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Claims {
    held: Mutex<HashSet<Key>>,
    released: Condvar,
}

impl Claims {
    /// Waits until all of the keys are free, and holds them while `work` runs. `work` must not claim more, which could
    /// deadlock.
    pub(crate) fn with<T>(&self, keys: &[Key], work: impl FnOnce() -> T) -> T {
        let mut held = self.held.lock();
        self.released.wait_while(&mut held, |held| keys.iter().any(|key| held.contains(key)));
        held.extend(keys);
        drop(held);
        let result = work();
        for key in keys {
            self.held.lock().remove(key);
        }
        self.released.notify_all();
        result
    }
}
