//! The queue of files changed by another client whose cached pages must be dropped.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::time::Duration;

use mooseng_types::InodeId;
use parking_lot::{Condvar, Mutex};

/// With more ranges of one file, all of its pages are dropped.
const RANGES_MAX: usize = 1024;

/// The ranges that other clients have written.
pub(crate) type Written = Vec<Range<u64>>;

#[derive(Debug, Default)]
struct State {
    /// `None` stands for all pages.
    files: BTreeMap<InodeId, Option<Written>>,
    /// The file whose cache is being dropped.
    in_progress: Option<InodeId>,
    /// Whether a consumer with a cache is registered.
    listening: bool,
    stopped: bool,
}

impl State {
    fn has(&self, inode: InodeId) -> bool {
        self.in_progress == Some(inode) || self.files.contains_key(&inode)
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
        self.state.lock().listening = true;
    }

    pub(crate) fn note(&self, inode: InodeId) {
        self.note_written(inode, None);
    }

    /// Queues some ranges of a file, or all of it. Returns whether there is a cache.
    pub(crate) fn note_written(&self, inode: InodeId, written: Option<Written>) -> bool {
        let mut state = self.state.lock();
        if !state.listening {
            return false;
        }
        match state.files.entry(inode) {
            Entry::Vacant(entry) => drop(entry.insert(written)),
            Entry::Occupied(mut entry) => match (entry.get_mut(), written) {
                (Some(queued), Some(more)) if queued.len() < RANGES_MAX => queued.extend(more),
                (queued, _) => *queued = None,
            },
        }
        self.changed.notify_all();
        true
    }

    /// Marks the previous file's cache as dropped and waits for the next file. Returns `None` after
    /// [`StalePages::stop`].
    pub(crate) fn next(&self) -> Option<(InodeId, Option<Written>)> {
        let mut state = self.state.lock();
        state.in_progress = None;
        self.changed.notify_all();
        let idle = |state: &mut State| state.files.is_empty() && !state.stopped;
        self.changed.wait_while(&mut state, idle);
        let next = if state.stopped { None } else { state.files.pop_first() };
        state.in_progress = next.as_ref().map(|(inode, _)| *inode);
        next
    }

    /// Whether a cache of the file has yet to be dropped.
    pub(crate) fn is_noted(&self, inode: InodeId) -> bool {
        self.state.lock().has(inode)
    }

    /// Waits until the caches of these files are dropped, for `time` at most. Returns whether they are.
    pub(crate) fn await_dropped(&self, inodes: &[InodeId], time: Duration) -> bool {
        let waits = |state: &mut State| !state.stopped && inodes.iter().any(|inode| state.has(*inode));
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, waits, time);
        !waits(&mut state)
    }

    /// Stops the consumer.
    pub(crate) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }
}
