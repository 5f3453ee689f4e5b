//! The queue of new files that were closed before their content reached the masters, and its threads.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, Condvar, Threads};
use mooseng_types::InodeId;
use parking_lot::Mutex;

use super::Ack;
use super::failure::Failure;
use super::op_queue::SharedOpQueue;
use super::workers::Workers;
use crate::pure::writeback::{CONTENT_WAIT, DirtyFiles};

/// Number of threads that save files concurrently.
const SAVERS: usize = 8;
/// Queue length for those threads. When the queue is full, the submitter saves the file itself.
const SAVES_QUEUED: usize = 256;
/// How long a close waits for a place among the files that await write-back. It then saves its file itself.
const PLACE_WAIT: Duration = Duration::from_secs(1);

/// Closed files awaiting write-back, and the threads that save them.
pub(crate) struct DirtyFileQueue {
    pub(crate) shared: Arc<DirtyFileState>,
    threads: Threads,
    pub(crate) savers: Workers,
}

pub(crate) struct DirtyFileState {
    state: Mutex<State>,
    /// Held while acknowledgements are sent, to keep them in order.
    sending_acks: Mutex<()>,
    /// Wakes the thread that waits for files to become due.
    due: Condvar,
    /// Wakes changes that wait for files to be saved.
    saved: Condvar,
    clock: Arc<dyn Clock>,
}

struct State {
    files: DirtyFiles<Ack>,
    closed: bool,
}

impl std::fmt::Debug for DirtyFileQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirtyFileQueue").finish_non_exhaustive()
    }
}

impl DirtyFileQueue {
    /// Creates the queue without its thread. A closed file waits at most `delay` to be batched with others.
    pub(crate) fn new(delay: Duration, clock: Arc<dyn Clock>, failure: &Arc<Failure>) -> Self {
        let state = Mutex::new(State { files: DirtyFiles::new(delay), closed: false });
        let savers = Workers::new("save", SAVERS, SAVES_QUEUED, failure);
        let shared = Arc::new(DirtyFileState {
            state,
            sending_acks: Mutex::default(),
            due: Condvar::default(),
            saved: Condvar::default(),
            clock,
        });
        Self { shared, threads: failure.threads(), savers }
    }

    /// Starts the thread that runs `work`.
    pub(crate) fn start(&self, work: impl FnOnce(&Arc<DirtyFileState>) + Send + 'static) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        self.threads.spawn("dirty-files", move || work(&shared))
    }

    /// Records the chunkserver space that the masters have reserved for this session's closed files.
    pub(crate) fn set_reserved(&self, bytes: Option<u64>) {
        self.shared.state.lock().files.set_reserved(bytes);
    }

    /// Whether the write-back of this closed file has stalled.
    pub(crate) fn is_stalled(&self, inode: InodeId) -> bool {
        self.shared.state.lock().files.is_stalled(inode)
    }

    /// The inode numbers of all such files.
    pub(crate) fn stalled(&self) -> Vec<u64> {
        self.shared.state.lock().files.stalled().map(InodeId::raw).collect()
    }

    /// Sends the acknowledgements that have waited long enough for stalled files, or for a slow content in `queue`.
    pub(crate) fn acknowledge_despite_stalls(&self, queue: &SharedOpQueue) {
        let stop = match queue.acknowledge_despite_blocks() {
            true => DirtyFiles::stop_awaiting_ordered,
            false => DirtyFiles::stop_awaiting_stalled,
        };
        stop(&mut self.shared.state.lock().files, self.shared.clock.monotonic());
        self.shared.send_ready_acks();
    }

    /// Queues a closed file that needs `bytes` on chunkservers. Returns `false` if the close must wait for write-back,
    /// for example because the file is not delegated.
    pub(crate) fn hold(&self, inode: InodeId, bytes: u64, is_delegated: impl FnOnce() -> bool) -> bool {
        let mut state = self.shared.state.lock();
        let before = state.files.due();
        // Checked under the lock, so that a later recall of the delegation finds the file here.
        let may_hold = !state.closed && is_delegated();
        let is_held = may_hold && state.files.hold_sized(inode, bytes, self.shared.clock.monotonic());
        let is_sooner = state.files.due() != before;
        drop(state);
        if is_sooner {
            self.shared.due.notify_all();
        }
        is_held
    }

    /// As [`DirtyFileQueue::hold`], and gives the content its place in `queue`. Waits briefly while too many files
    /// await write-back.
    pub(crate) fn hold_ordered(
        &self,
        queue: &SharedOpQueue,
        inode: InodeId,
        bytes: u64,
        is_delegated: impl FnOnce() -> bool,
    ) -> bool {
        let clock = &self.shared.clock;
        let mut state = self.shared.state.lock();
        let until = clock.monotonic() + PLACE_WAIT;
        while state.files.is_full_for(bytes) && !state.files.holds(inode) {
            queue.expedite(|_| true);
            let left = until.saturating_sub(clock.monotonic());
            let wait = self.shared.saved.wait_for(&mut state, left);
            if wait.timed_out() {
                break;
            }
        }
        // Checked under the lock, so that a later recall of the delegation finds the file here.
        !state.closed
            && is_delegated()
            && queue.closed(inode, bytes, |is_queued| match is_queued {
                true => state.files.hold_again(inode, bytes, clock.monotonic()),
                false => state.files.hold_ordered(inode, bytes, clock.monotonic()),
            })
    }

    /// As [`DirtyFiles::is_ordered`].
    pub(crate) fn is_ordered(&self, inode: InodeId) -> bool {
        self.shared.state.lock().files.is_ordered(inode)
    }

    /// As [`DirtyFiles::has_unordered`].
    pub(crate) fn has_unordered(&self) -> bool {
        self.shared.state.lock().files.has_unordered()
    }

    /// Whether this file awaits write-back.
    pub(crate) fn holds(&self, inode: InodeId) -> bool {
        self.shared.state.lock().files.holds(inode)
    }

    /// Returns all files awaiting write-back.
    pub(crate) fn list(&self) -> Vec<InodeId> {
        self.shared.state.lock().files.iter().collect()
    }

    /// Runs `ack` once none of these files awaits write-back.
    pub(crate) fn queue_ack(&self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, ack: Ack) {
        if self.shared.state.lock().files.queue_ack(number, inodes, ack) {
            self.shared.due.notify_all();
        }
        self.shared.send_ready_acks();
    }

    /// Stops accepting files and waits for write-back in progress.
    pub(crate) fn close(&self) {
        self.shared.close();
        self.threads.join();
        self.savers.close();
    }
}

impl Drop for DirtyFileQueue {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl DirtyFileState {
    fn close(&self) {
        self.state.lock().closed = true;
        self.due.notify_all();
    }

    /// Waits until files are due. Returns `None` once the queue is closed and empty.
    pub(crate) fn next(&self) -> Option<Vec<InodeId>> {
        let mut state = self.state.lock();
        loop {
            // Once the queue is closed, all files are due.
            let now = if state.closed { Duration::MAX } else { self.clock.monotonic() };
            let due = state.files.take(now);
            if !due.is_empty() {
                return Some(due);
            }
            if state.closed {
                return None;
            }
            let wait = state.files.due().map_or(Duration::MAX, |due| due.saturating_sub(now));
            // The wait is bounded in case the clock does not advance.
            self.due.wait_for(&mut state, wait.min(Duration::from_secs(1)));
        }
    }

    pub(crate) fn finish(&self, inodes: impl IntoIterator<Item = InodeId>) {
        {
            let mut state = self.state.lock();
            for inode in inodes {
                state.files.saved(inode);
            }
        }
        self.saved.notify_all();
        self.send_ready_acks();
    }

    /// Marks the write-back of this file as stalled.
    pub(crate) fn stall(&self, inode: InodeId) {
        self.state.lock().files.stall(inode);
    }

    /// Records that a closed file has lost data.
    pub(crate) fn record_loss(&self) {
        self.state.lock().files.lost(self.clock.monotonic());
    }

    /// Makes all unordered files except `except` due. Returns those files, which the caller must wait for, and the
    /// batch that it must now save itself.
    pub(crate) fn take_all_except(&self, except: Option<InodeId>) -> (Vec<InodeId>, Vec<InodeId>) {
        let mut state = self.state.lock();
        let mut earlier = state.files.expedite(|inode| Some(inode) != except);
        earlier.retain(|inode| !state.files.is_ordered(*inode));
        let due = if earlier.is_empty() { Vec::new() } else { state.files.take(self.clock.monotonic()) };
        (earlier, due)
    }

    /// Waits until these files are saved or stalled, for a limited time.
    pub(crate) fn await_saved(&self, earlier: &[InodeId]) {
        let until = self.clock.monotonic() + CONTENT_WAIT;
        let mut state = self.state.lock();
        while earlier.iter().any(|inode| state.files.holds(*inode) && !state.files.is_stalled(*inode)) {
            let left = until.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                tracing::warn!("timed out flushing closed files; the namespace change proceeds without them");
                return;
            }
            self.saved.wait_for(&mut state, left);
        }
    }

    fn send_ready_acks(&self) {
        let _sending = self.sending_acks.lock();
        let confirmed = self.state.lock().files.take_ready_acks();
        for ack in confirmed {
            ack();
        }
    }
}
