//! The queue of files changed by another client whose cached pages must be dropped.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::time::{Duration, Instant};

use mooseng_types::InodeId;
use parking_lot::{Condvar, Mutex};

/// With more ranges of one file, all of its pages are dropped.
const RANGES_MAX: usize = 1024;
/// The time in which a program's thread is expected to apply a reply.
pub(crate) const APPLY_TIME: Duration = Duration::from_millis(100);

/// The ranges that other clients have written.
pub(crate) type Written = Vec<Range<u64>>;

/// A drop of pages that is delayed until `at`, so that the kernel first applies a reply that is on its way.
#[derive(Debug, Clone, Copy)]
struct DelayedDrop {
    at: Instant,
    /// The first byte to drop.
    from: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The files that are due, with the ranges to drop. `None` stands for all pages.
    files: BTreeMap<InodeId, Option<Written>>,
    /// The delayed drops. Each moves to `files` at its time, or as soon as a thread waits for it.
    later: BTreeMap<InodeId, DelayedDrop>,
    /// The file whose cache is being dropped.
    in_progress: Option<InodeId>,
    /// Whether a consumer with a cache is registered.
    listening: bool,
    stopped: bool,
}

impl State {
    fn has(&self, inode: InodeId) -> bool {
        self.in_progress == Some(inode) || self.files.contains_key(&inode) || self.later.contains_key(&inode)
    }

    /// Moves the delayed drops that are due to `files`.
    fn advance(&mut self, is_due: impl Fn(InodeId, Instant) -> bool) {
        let due: Vec<_> = self.later.extract_if(.., |inode, later| is_due(*inode, later.at)).collect();
        for (inode, later) in due {
            let tail = later.from..u64::MAX;
            self.queue(inode, if later.from == 0 { None } else { Some(vec![tail]) });
        }
    }

    fn queue(&mut self, inode: InodeId, written: Option<Written>) {
        match self.files.entry(inode) {
            Entry::Vacant(entry) => drop(entry.insert(written)),
            Entry::Occupied(mut entry) => match (entry.get_mut(), written) {
                (Some(queued), Some(more)) if queued.len() < RANGES_MAX => queued.extend(more),
                (queued, _) => *queued = None,
            },
        }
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

    /// Queues all pages of a file.
    pub(crate) fn note(&self, inode: InodeId) {
        self.note_written(inode, None);
    }

    /// Queues a file once it is awaited, or once the kernel has taken the attributes that are on their way.
    pub(crate) fn note_later(&self, inode: InodeId) {
        self.note_end_later(inode, 0);
    }

    /// The same for the pages from an offset on.
    pub(crate) fn note_end_later(&self, inode: InodeId, from: u64) {
        let mut state = self.state.lock();
        if state.listening {
            let later =
                state.later.entry(inode).or_insert(DelayedDrop { at: Instant::now() + APPLY_TIME, from });
            later.from = later.from.min(from);
            self.changed.notify_all();
        }
    }

    /// Queues some ranges of a file, or all of it. Returns whether there is a cache.
    pub(crate) fn note_written(&self, inode: InodeId, written: Option<Written>) -> bool {
        let mut state = self.state.lock();
        if !state.listening {
            return false;
        }
        state.queue(inode, written);
        self.changed.notify_all();
        true
    }

    /// Marks the previous file's cache as dropped and waits for the next file. Returns `None` after
    /// [`StalePages::stop`].
    pub(crate) fn next(&self) -> Option<(InodeId, Option<Written>)> {
        let mut state = self.state.lock();
        state.in_progress = None;
        self.changed.notify_all();
        loop {
            state.advance(|_, at| at <= Instant::now());
            match state.later.values().map(|later| later.at).min() {
                _ if state.stopped || !state.files.is_empty() => break,
                Some(due) => drop(self.changed.wait_until(&mut state, due)),
                None => self.changed.wait(&mut state),
            }
        }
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
        state.advance(|inode, _| inodes.contains(&inode));
        self.changed.notify_all();
        self.changed.wait_while_for(&mut state, waits, time);
        !waits(&mut state)
    }

    /// Stops the consumer.
    pub(crate) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }
}
