//! The queue of files changed by another client whose cached pages must be dropped.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use mooseng_types::InodeId;

use crate::lock;

#[derive(Debug, Default)]
struct State {
    files: BTreeSet<InodeId>,
    /// The file whose cache is being dropped.
    in_progress: Option<InodeId>,
    /// Whether a consumer with a cache is registered.
    listening: bool,
    stopped: bool,
}

impl State {
    fn has(&self, inode: InodeId) -> bool {
        self.in_progress == Some(inode) || self.files.contains(&inode)
    }
}

/// The queued files. Bounded by the files that programs have accessed since the consumer last took one.
#[derive(Debug, Default)]
pub(crate) struct StalePages {
    state: Mutex<State>,
    changed: Condvar,
}

impl StalePages {
    /// Registers a consumer that keeps a cache.
    pub(crate) fn listen(&self) {
        lock(&self.state).listening = true;
    }

    pub(crate) fn note(&self, inode: InodeId) {
        let mut state = lock(&self.state);
        if state.listening {
            state.files.insert(inode);
            self.changed.notify_all();
        }
    }

    /// Marks the previous file's cache as dropped and waits for the next file. Returns `None` after
    /// [`StalePages::stop`].
    pub(crate) fn next(&self) -> Option<InodeId> {
        let mut state = lock(&self.state);
        state.in_progress = None;
        self.changed.notify_all();
        let idle = |state: &mut State| state.files.is_empty() && !state.stopped;
        let waited = self.changed.wait_while(state, idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.in_progress = if state.stopped { None } else { state.files.pop_first() };
        state.in_progress
    }

    /// Whether a cache of the file has yet to be dropped.
    pub(crate) fn is_noted(&self, inode: InodeId) -> bool {
        lock(&self.state).has(inode)
    }

    /// Waits until the caches of these files are dropped, for `time` at most. Returns whether they are.
    pub(crate) fn await_dropped(&self, inodes: &[InodeId], time: Duration) -> bool {
        let waits = |state: &mut State| !state.stopped && inodes.iter().any(|inode| state.has(*inode));
        let waited = self.changed.wait_timeout_while(lock(&self.state), time, waits);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Stops the consumer.
    pub(crate) fn stop(&self) {
        lock(&self.state).stopped = true;
        self.changed.notify_all();
    }
}
