//! Group commit: threads that arrive while a change runs share the next one.

use std::io;
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};

/// The waiting items of one kind of change. Each caller blocks, so the number of threads bounds them.
#[derive(Debug)]
pub(super) struct Group<T> {
    state: Mutex<State<T>>,
    finished: Condvar,
}

#[derive(Debug)]
struct State<T> {
    waiting: Vec<T>,
    /// The result for the waiting items.
    result: Arc<OnceLock<io::Result<()>>>,
    running: bool,
}

impl<T> Default for Group<T> {
    fn default() -> Self {
        let state = State { waiting: Vec::new(), result: Arc::default(), running: false };
        Self { state: Mutex::new(state), finished: Condvar::new() }
    }
}

impl<T> Group<T> {
    /// Has one thread apply its `change` to `items` and those of the other waiting threads, and returns the result.
    pub(super) fn commit(
        &self,
        items: Vec<T>,
        change: impl FnOnce(Vec<T>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        state.waiting.extend(items);
        let result = Arc::clone(&state.result);
        self.finished.wait_while(&mut state, |state| state.running && result.get().is_none());
        // Another thread has applied these items with its own. Otherwise this thread applies all that wait, and later
        // arrivals get a new result.
        if let Some(result) = result.get() {
            return duplicate(result);
        }
        state.running = true;
        state.result = Arc::default();
        let items = std::mem::take(&mut state.waiting);
        drop(state);
        let _running = Running { group: self, result: &result };
        duplicate(result.get_or_init(|| change(items)))
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }
}

/// Wakes the other threads when a change ends, even by a panic.
struct Running<'a, T> {
    group: &'a Group<T>,
    result: &'a OnceLock<io::Result<()>>,
}

impl<T> Drop for Running<'_, T> {
    fn drop(&mut self) {
        self.result.get_or_init(|| Err(io::Error::other("a change of a container has panicked")));
        self.group.state.lock().running = false;
        self.group.finished.notify_all();
    }
}

fn duplicate(result: &io::Result<()>) -> io::Result<()> {
    result.as_ref().copied().map_err(|error| match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    })
}
