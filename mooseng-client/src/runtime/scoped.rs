//! Sets a thread-local value for the length of a call.

use std::cell::Cell;
use std::thread::LocalKey;

struct Restore<T: Copy + 'static>(&'static LocalKey<Cell<T>>, T);

impl<T: Copy> Drop for Restore<T> {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}

/// Restores the earlier value also after a panic, because a program may catch that and use the thread for a new client.
pub(crate) fn with_value<T: Copy, R>(
    key: &'static LocalKey<Cell<T>>,
    value: T,
    call: impl FnOnce() -> R,
) -> R {
    let _restore = Restore(key, key.replace(value));
    call()
}
