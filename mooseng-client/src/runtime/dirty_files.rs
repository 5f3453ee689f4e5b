//! The queue of new files that were closed before their content reached the masters, and its threads.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mooseng_env::{Clock, Signal, Threads};
use mooseng_protocol::pb;
use mooseng_types::{Attr, InodeId, SetAttr, SetTime, TimeNs};

use super::Ack;
use super::workers::Workers;
use crate::file::InlineJob;
use crate::lock;
use crate::writeback::DirtyFiles;

/// Number of threads that save files concurrently.
const SAVERS: usize = 8;
/// Queue length for those threads. When the queue is full, the submitter saves the file itself.
const SAVES_QUEUED: usize = 256;
/// How long a change waits for files closed before it. If servers do not reply, it proceeds without them.
const WAIT_LIMIT: Duration = Duration::from_secs(3);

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
    due: Signal,
    /// Wakes changes that wait for files to be saved.
    saved: Signal,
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

/// A pending inline write of a small file, with the attributes that programs see.
#[derive(Debug)]
pub(crate) struct SmallFile {
    pub(crate) inode: InodeId,
    pub(crate) job: InlineJob,
    /// The attributes that programs see.
    pub(crate) visible: Attr,
    /// Further attribute changes not yet sent to the masters.
    pub(crate) change: Option<SetAttr>,
}

impl SmallFile {
    /// Returns the attribute changes to send with the content. The write is dated with the file's last change.
    pub(crate) fn attributes(&self) -> Option<SetAttr> {
        let mtime = Some(SetTime::At(self.visible.mtime)).filter(|_| self.visible.mtime != self.timestamp());
        let change = SetAttr { mtime, ..self.change.unwrap_or_default() };
        (change != SetAttr::default()).then_some(change)
    }

    /// Returns the time of the last change.
    pub(crate) fn timestamp(&self) -> TimeNs {
        self.visible.ctime
    }
}

impl DirtyFileQueue {
    /// Creates the queue without its thread. A closed file waits at most `delay` to be batched with others.
    pub(crate) fn new(delay: Duration, clock: Arc<dyn Clock>) -> io::Result<Self> {
        let state = Mutex::new(State { files: DirtyFiles::new(delay), closed: false });
        let savers = Workers::start("save", SAVERS, SAVES_QUEUED)?;
        let shared = Arc::new(DirtyFileState {
            state,
            sending_acks: Mutex::default(),
            due: Signal::default(),
            saved: Signal::default(),
            clock,
        });
        Ok(Self { shared, threads: Threads::default(), savers })
    }

    /// Starts the thread that runs `work`.
    pub(crate) fn start(&self, work: impl FnOnce(&Arc<DirtyFileState>) + Send + 'static) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        self.threads.spawn("dirty-files", move || work(&shared))
    }

    /// Records the session's reservation.
    pub(crate) fn set_reserved(&self, bytes: Option<u64>) {
        lock(&self.shared.state).files.set_reserved(bytes);
    }

    /// Whether the write-back of this closed file has stalled.
    pub(crate) fn is_stalled(&self, inode: InodeId) -> bool {
        lock(&self.shared.state).files.is_stalled(inode)
    }

    /// The inode numbers of all such files.
    pub(crate) fn stalled(&self) -> Vec<u64> {
        lock(&self.shared.state).files.stalled().map(InodeId::raw).collect()
    }

    /// Sends the acknowledgements that have waited long enough for stalled files.
    pub(crate) fn acknowledge_despite_stalls(&self) {
        lock(&self.shared.state).files.stop_awaiting_stalled(self.shared.clock.monotonic());
        self.shared.send_ready_acks();
    }

    /// Queues a closed file that needs `bytes` on chunkservers. Returns `false` if the close must wait for write-back,
    /// for example because the file is not delegated.
    pub(crate) fn hold(&self, inode: InodeId, bytes: u64, is_delegated: impl FnOnce() -> bool) -> bool {
        let mut state = lock(&self.shared.state);
        let before = state.files.due();
        // Checked under the lock, so that a later recall of the delegation finds the file here.
        let may = !state.closed && is_delegated();
        let is_held = may && state.files.hold_sized(inode, bytes, self.shared.clock.monotonic());
        let is_sooner = state.files.due() != before;
        drop(state);
        if is_sooner {
            self.shared.due.notify_all();
        }
        is_held
    }

    /// Whether this file awaits write-back.
    pub(crate) fn holds(&self, inode: InodeId) -> bool {
        lock(&self.shared.state).files.holds(inode)
    }

    /// Returns all files awaiting write-back.
    pub(crate) fn list(&self) -> Vec<InodeId> {
        lock(&self.shared.state).files.iter().collect()
    }

    /// Runs `ack` once none of these files awaits write-back.
    pub(crate) fn queue_ack(&self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, ack: Ack) {
        if lock(&self.shared.state).files.queue_ack(number, inodes, ack) {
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
        lock(&self.state).closed = true;
        self.due.notify_all();
    }

    /// Waits until files are due. Returns `None` once the queue is closed and empty.
    pub(crate) fn next(&self) -> Option<Vec<InodeId>> {
        let mut state = lock(&self.state);
        loop {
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
            let waited = self.due.wait_timeout(state, wait.min(Duration::from_secs(1)));
            state = waited.unwrap_or_else(std::sync::PoisonError::into_inner).0;
        }
    }

    pub(crate) fn finish(&self, inodes: impl IntoIterator<Item = InodeId>) {
        {
            let mut state = lock(&self.state);
            inodes.into_iter().for_each(|inode| state.files.saved(inode));
        }
        self.saved.notify_all();
        self.send_ready_acks();
    }

    /// Marks the write-back of this file as stalled.
    pub(crate) fn stall(&self, inode: InodeId) {
        lock(&self.state).files.stall(inode);
    }

    /// Records that a closed file has lost data.
    pub(crate) fn record_loss(&self) {
        lock(&self.state).files.lost(self.clock.monotonic());
    }

    /// Makes all files except `except` due. Returns those files, and the files that the caller must now save.
    pub(crate) fn take_all_except(&self, except: Option<InodeId>) -> (Vec<InodeId>, Vec<InodeId>) {
        let mut state = lock(&self.state);
        let earlier = state.files.expedite(|inode| Some(inode) != except);
        let due = if earlier.is_empty() { Vec::new() } else { state.files.take(self.clock.monotonic()) };
        (earlier, due)
    }

    /// Waits until these files are saved or stalled, for a limited time.
    pub(crate) fn await_saved(&self, earlier: &[InodeId]) {
        let until = self.clock.monotonic() + WAIT_LIMIT;
        let mut state = lock(&self.state);
        while earlier.iter().any(|inode| state.files.holds(*inode) && !state.files.is_stalled(*inode)) {
            let left = until.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                tracing::warn!("timed out flushing closed files; the namespace change proceeds without them");
                return;
            }
            let waited = self.saved.wait_timeout(state, left);
            state = waited.unwrap_or_else(std::sync::PoisonError::into_inner).0;
        }
    }

    fn send_ready_acks(&self) {
        let _sending = lock(&self.sending_acks);
        let confirmed = lock(&self.state).files.take_ready_acks();
        confirmed.into_iter().for_each(|ack| ack());
    }
}

impl SmallFile {
    /// Returns this file's entries of a batch request.
    pub(crate) fn changes(&self, meta: pb::RequestMeta) -> impl Iterator<Item = pb::BatchChange> {
        use pb::batch_change::Change;
        let late = |change, content_version| pb::BatchChange {
            change: Some(change),
            made_ns: Some(self.timestamp().raw()),
            content_version,
            ..Default::default()
        };
        let write = Change::WriteInline(super::messages::write_inline(meta, self.inode, &self.job));
        let set =
            self.attributes().map(|set| Change::SetAttr(pb::SetAttrRequest::new(meta, self.inode, set)));
        // The expected content version ensures that no other client has written to the file.
        [late(write, Some(self.visible.content_version))].into_iter().chain(set.map(|set| late(set, None)))
    }
}
