//! Writes back new files that were closed before their content reached the masters, in the background and many files
//! per request.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mooseng_env::{Clock, Signal, Threads};
use mooseng_protocol::pb;
use mooseng_types::{Attr, InodeId, SetAttr, SetTime, TimeNs};

use super::inode::Inode;
use super::operate::Patience;
use super::workers::Workers;
use crate::client::Client;
use crate::file::{At, Event, InlineJob};
use crate::session::HeldFiles;
use crate::{Result, interrupt, lock};

/// Number of threads that save files concurrently.
const SAVERS: usize = 8;
/// Queue length for those threads. When the queue is full, the submitter saves the file itself.
const SAVES_QUEUED: usize = 256;
/// How long a change waits for files closed before it. If servers do not reply, it proceeds without them.
const PATIENCE: Duration = Duration::from_secs(3);
/// Files per request; the masters limit the size of a log entry.
const FILES_MAX: usize = mooseng_protocol::limits::BATCH_MAX / 2;

/// Sends an acknowledgement to the masters.
type Confirm = Box<dyn FnOnce() + Send>;

/// Closed files awaiting write-back, and the threads that save them.
pub(crate) struct HeldBack {
    shared: Arc<Shared>,
    threads: Threads,
    savers: Workers,
}

struct Shared {
    state: Mutex<State>,
    /// Held while acknowledgements are sent, to keep them in order.
    saying: Mutex<()>,
    /// Wakes the thread that waits for files to become due.
    due: Signal,
    /// Wakes changes that wait for files to be saved.
    settled: Signal,
    clock: Arc<dyn Clock>,
}

struct State {
    files: HeldFiles<Confirm>,
    closed: bool,
}

impl std::fmt::Debug for HeldBack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HeldBack").finish_non_exhaustive()
    }
}

/// A pending inline write of a small file, with the attributes that programs see.
#[derive(Debug)]
pub(crate) struct SmallFile {
    pub(super) inode: InodeId,
    pub(super) job: InlineJob,
    /// The attributes that programs see.
    pub(super) seen: Attr,
    /// Further attribute changes not yet sent to the masters.
    pub(super) change: Option<SetAttr>,
}

impl SmallFile {
    /// Returns the attribute changes to send with the content. The write is dated with the file's last change.
    pub(super) fn attributes(&self) -> Option<SetAttr> {
        let mtime = Some(SetTime::At(self.seen.mtime)).filter(|_| self.seen.mtime != self.made());
        let change = SetAttr { mtime, ..self.change.unwrap_or_default() };
        (change != SetAttr::default()).then_some(change)
    }

    /// Returns the time of the last change.
    pub(super) fn made(&self) -> TimeNs {
        self.seen.ctime
    }
}

impl HeldBack {
    /// Creates the queue without its thread. A closed file waits at most `delay` to be batched with others.
    pub(crate) fn new(delay: Duration, clock: Arc<dyn Clock>) -> io::Result<Self> {
        let state = Mutex::new(State { files: HeldFiles::new(delay), closed: false });
        let savers = Workers::start("save", SAVERS, SAVES_QUEUED)?;
        let shared = Arc::new(Shared {
            state,
            saying: Mutex::default(),
            due: Signal::default(),
            settled: Signal::default(),
            clock,
        });
        Ok(Self { shared, threads: Threads::default(), savers })
    }

    /// Starts the thread.
    pub(crate) fn start(&self, client: &Arc<Client>) -> io::Result<()> {
        let (shared, client) = (Arc::clone(&self.shared), Arc::downgrade(client));
        self.threads.spawn("hold", move || work(&shared, &client))
    }

    /// Records the session's reservation.
    pub(crate) fn set_reserved(&self, bytes: Option<u64>) {
        lock(&self.shared.state).files.set_reserved(bytes);
    }

    /// Whether the write-back of this closed file has stalled.
    pub(super) fn is_stalled(&self, inode: InodeId) -> bool {
        lock(&self.shared.state).files.is_stalled(inode)
    }

    /// The inode numbers of all such files.
    pub(super) fn stalled(&self) -> Vec<u64> {
        lock(&self.shared.state).files.stalled().map(InodeId::raw).collect()
    }

    /// Sends the acknowledgements that have waited long enough for stalled files.
    pub(super) fn acknowledge_despite_stalls(&self) {
        lock(&self.shared.state).files.stop_awaiting_stalled(self.shared.clock.monotonic());
        self.shared.say_confirmed();
    }

    /// Queues a closed file that needs `bytes` on chunkservers. Returns `false` if the close must wait for write-back,
    /// for example because the file is not delegated.
    fn hold(&self, inode: InodeId, bytes: u64, is_delegated: impl FnOnce() -> bool) -> bool {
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

    /// Runs `say` once none of these files awaits write-back.
    pub(crate) fn confirm(&self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, say: Confirm) {
        if lock(&self.shared.state).files.confirm(number, inodes, say) {
            self.shared.due.notify_all();
        }
        self.shared.say_confirmed();
    }

    /// Stops accepting files and waits for write-back in progress.
    pub(crate) fn close(&self) {
        self.shared.close();
        self.threads.join();
        self.savers.close();
    }
}

impl Drop for HeldBack {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Shared {
    fn close(&self) {
        lock(&self.state).closed = true;
        self.due.notify_all();
    }

    /// Waits until files are due. Returns `None` once the queue is closed and empty.
    fn next(&self) -> Option<Vec<InodeId>> {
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

    fn settle(&self, inodes: impl IntoIterator<Item = InodeId>) {
        {
            let mut state = lock(&self.state);
            inodes.into_iter().for_each(|inode| state.files.settled(inode));
        }
        self.settled.notify_all();
        self.say_confirmed();
    }

    fn say_confirmed(&self) {
        let _saying = lock(&self.saying);
        let confirmed = lock(&self.state).files.take_confirmed();
        confirmed.into_iter().for_each(|say| say());
    }
}

fn work(shared: &Arc<Shared>, client: &Weak<Client>) {
    while let Some(due) = shared.next() {
        let Some(client) = client.upgrade() else { return };
        sort_out(&client, shared, due, |files, _| submit(&client, shared, files));
    }
}

/// Distributes due files: small files in batches, which need only the masters (`true`), and the others singly.
fn sort_out(
    client: &Client,
    shared: &Shared,
    due: Vec<InodeId>,
    mut hand: impl FnMut(Vec<Arc<Inode>>, bool),
) {
    let mut small = Vec::new();
    for id in due {
        match client.known(id) {
            Some(inode) if inode.enter(client).file.goes_inline() => small.push(inode),
            Some(inode) => hand(vec![inode], false),
            None => shared.settle([id]),
        }
    }
    small.chunks(FILES_MAX).for_each(|files| hand(files.to_vec(), true));
}

fn submit(client: &Arc<Client>, shared: &Arc<Shared>, files: Vec<Arc<Inode>>) {
    let job = {
        let (client, shared, files) = (Arc::clone(client), Arc::clone(shared), files.clone());
        move || save(&client, &shared, &files)
    };
    if !client.held_back.savers.try_submit(job) {
        save(client, shared, &files);
    }
}

/// Writes back these files and commits them to the masters.
fn save(client: &Arc<Client>, shared: &Shared, files: &[Arc<Inode>]) {
    interrupt::masked(|| client.save_small(files));
    let mut saved = Vec::with_capacity(files.len());
    for inode in files {
        // Flush data that is too large to store inline or was written in the meantime.
        let flushed = client.flush_with(inode, false, Patience::Slice);
        if flushed.is_err() && !inode.enter(client).file.is_clean() {
            lock(&shared.state).files.stall(inode.id);
            client.write_back.retry(inode.id);
        } else {
            saved.push(inode.id);
        }
        if inode.enter(client).file.has_untold_losses() {
            lock(&shared.state).files.lost(shared.clock.monotonic());
        }
    }
    shared.settle(saved);
}

impl Client {
    /// Ends the delegation of a closed file whose write-back had stalled, if it is done now.
    pub(super) fn settle_stalled(&self, id: InodeId) {
        if self.held_back.is_stalled(id)
            && self.known(id).is_none_or(|inode| inode.enter(self).file.is_clean())
        {
            self.held_back.shared.settle([id]);
        }
    }

    /// Saves all files closed so far, except `but`. Called before a removal or rename.
    pub(crate) fn settle_closed(self: &Arc<Self>, but: Option<InodeId>) {
        let shared = &self.held_back.shared;
        let (earlier, due) = {
            let mut state = lock(&shared.state);
            let earlier = state.files.hurry(|inode| Some(inode) != but);
            let due =
                if earlier.is_empty() { Vec::new() } else { state.files.take(shared.clock.monotonic()) };
            (earlier, due)
        };
        sort_out(self, shared, due, |files, needs_masters_alone| match needs_masters_alone {
            // The change itself also needs only the masters.
            true => save(self, shared, &files),
            false => submit(self, shared, files),
        });
        let until = shared.clock.monotonic() + PATIENCE;
        let mut state = lock(&shared.state);
        while earlier.iter().any(|inode| state.files.holds(*inode) && !state.files.is_stalled(*inode)) {
            let left = until.saturating_sub(shared.clock.monotonic());
            if left.is_zero() {
                tracing::warn!(
                    "a change did not wait any longer for the content of files that were closed before it"
                );
                return;
            }
            let waited = shared.settled.wait_timeout(state, left);
            state = waited.unwrap_or_else(std::sync::PoisonError::into_inner).0;
        }
    }

    /// Defers write-back of a new file that is being closed. Returns `false` if the close must wait for it.
    pub(crate) fn hold_back(&self, inode: &Inode) -> bool {
        let bytes = {
            let core = inode.enter(self);
            if !core.file.is_untold() || core.may_be_forgotten() {
                return false;
            }
            if core.file.goes_inline() { 0 } else { core.file.buffered() as u64 }
        };
        let is_held = self.held_back.hold(inode.id, bytes, || self.is_delegated(inode.id));
        if is_held {
            inode.enter(self).file.fence();
        }
        is_held
    }

    fn is_delegated(&self, inode: InodeId) -> bool {
        let now = self.beliefs.now();
        self.beliefs.enter().is_delegated(inode, now)
    }

    /// Saves small new files with as few requests as possible. A flush handles the remainder.
    fn save_small(&self, files: &[Arc<Inode>]) {
        let begun = self.beliefs.ask();
        let mut waiting: Vec<(&Arc<Inode>, SmallFile)> =
            files.iter().filter_map(|inode| Some((inode, self.begin_small(inode)?))).collect();
        while !waiting.is_empty() {
            let saved = self.masters.save_small(waiting.iter().map(|(_, file)| file));
            let answers = match saved {
                Ok(answers) => answers,
                Err(error) => waiting.iter().map(|_| Err(error.clone())).collect(),
            };
            // Files after the first refused one stay in `waiting` for the next request.
            for ((inode, file), answer) in waiting.drain(..answers.len()).zip(answers) {
                if let Ok(attr) = &answer {
                    self.beliefs.saved(*attr, begun);
                }
                self.end_small(inode, file, answer, begun.stamp);
            }
        }
    }

    fn begin_small(&self, inode: &Inode) -> Option<SmallFile> {
        let mut core = inode.enter(self);
        let seen = core.seen()?;
        let job = core.file.begin_inline()?;
        Some(SmallFile { inode: inode.id, job, seen, change: core.new.begin() })
    }

    fn end_small(&self, inode: &Inode, file: SmallFile, answer: Result<Attr>, asked: u64) {
        let mut core = inode.enter(self);
        if file.change.is_some() {
            core.new.end(answer.is_ok());
        }
        let at = At { now: self.clock.monotonic(), asked, told: self.next_stamp() };
        // A data loss is recorded for programs that open the file later.
        drop(core.file.happened(Event::WroteInline(file.job, answer), at));
        drop(core);
        inode.wake();
    }
}

impl SmallFile {
    /// Returns this file's entries of a batch request.
    pub(super) fn changes(&self, meta: pb::RequestMeta) -> impl Iterator<Item = pb::BatchChange> {
        use pb::batch_change::Change;
        let late = |change, content_version| pb::BatchChange {
            change: Some(change),
            made_ns: Some(self.made().raw()),
            content_version,
            ..Default::default()
        };
        let write = Change::WriteInline(super::messages::write_inline(meta, self.inode, &self.job));
        let set =
            self.attributes().map(|set| Change::SetAttr(pb::SetAttrRequest::new(meta, self.inode, set)));
        // The expected content version ensures that no other client has written to the file.
        [late(write, Some(self.seen.content_version))].into_iter().chain(set.map(|set| late(set, None)))
    }
}
