//! Saves the content of new files that were closed before the masters had it: many files with one request, in the background.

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

/// Threads that save files at the same time.
const SAVERS: usize = 8;
/// Files that wait for one of them. One more is saved by whoever finds no room.
const SAVES_QUEUED: usize = 256;
/// How long a change waits for the files that were closed before it. Where servers do not answer it goes on without them.
const PATIENCE: Duration = Duration::from_secs(3);
/// What one request takes: the masters' log has a bound for its entries.
const FILES_MAX: usize = mooseng_protocol::limits::BATCH_MAX / 2;

/// Says something to the masters.
type Confirm = Box<dyn FnOnce() + Send>;

/// The files that are held back, and who saves them.
pub(crate) struct HeldBack {
    shared: Arc<Shared>,
    threads: Threads,
    savers: Workers,
}

struct Shared {
    state: Mutex<State>,
    /// Held while something is said, so that nothing overtakes it.
    saying: Mutex<()>,
    /// For the thread that waits until something is due.
    due: Signal,
    /// For changes that wait for files.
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

/// The content of a small file on its way into the metadata, with the attributes that programs see.
#[derive(Debug)]
pub(crate) struct SmallFile {
    pub(super) inode: InodeId,
    pub(super) job: InlineJob,
    /// As programs see it.
    pub(super) seen: Attr,
    /// Further attributes that the masters do not know.
    pub(super) change: Option<SetAttr>,
}

impl SmallFile {
    /// What the masters are to be told beside the content. The time of the write is that of its last change.
    pub(super) fn attributes(&self) -> Option<SetAttr> {
        let mtime = Some(SetTime::At(self.seen.mtime)).filter(|_| self.seen.mtime != self.made());
        let change = SetAttr { mtime, ..self.change.unwrap_or_default() };
        (change != SetAttr::default()).then_some(change)
    }

    /// When it was changed last.
    pub(super) fn made(&self) -> TimeNs {
        self.seen.ctime
    }
}

impl HeldBack {
    /// Without the thread. What is closed waits for others for at most `delay`.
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

    /// A file is closed that needs `bytes` on chunkservers; `false` if its close has to wait for its content, because it is not delegated say.
    fn hold(&self, inode: InodeId, bytes: u64, is_delegated: impl FnOnce() -> bool) -> bool {
        let mut state = lock(&self.shared.state);
        let before = state.files.due();
        // Asked under the lock: whoever takes the delegation back finds the file here after that.
        let may = !state.closed && is_delegated();
        let is_held = may && state.files.hold_sized(inode, bytes, self.shared.clock.monotonic());
        let is_sooner = state.files.due() != before;
        drop(state);
        if is_sooner {
            self.shared.due.notify_all();
        }
        is_held
    }

    /// Whether the content of this file is held back.
    pub(crate) fn holds(&self, inode: InodeId) -> bool {
        lock(&self.shared.state).files.holds(inode)
    }

    /// All that are held back.
    pub(crate) fn list(&self) -> Vec<InodeId> {
        lock(&self.shared.state).files.iter().collect()
    }

    /// Says it when nothing is held back of these files.
    pub(crate) fn confirm(&self, number: (u64, u64), inodes: impl Iterator<Item = InodeId>, say: Confirm) {
        if lock(&self.shared.state).files.confirm(number, inodes, say) {
            self.shared.due.notify_all();
        }
        self.shared.say_confirmed();
    }

    /// Holds nothing back from here on, and waits for what is on its way.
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

    /// Waits until something is due. `None` at the end, when nothing is left.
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
            // A bound for the sake of clocks that do not run.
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

/// Hands out what is due: small files together, for which masters alone are needed (`true`), and each of the others by itself.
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

/// Has the masters take in what programs have written into these files.
fn save(client: &Arc<Client>, shared: &Shared, files: &[Arc<Inode>]) {
    interrupt::masked(|| client.save_small(files));
    let mut saved = Vec::with_capacity(files.len());
    for inode in files {
        // What does not fit into the metadata, and what came in between.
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

    /// Something is about to be taken away or moved: what was closed before has to be safe first, but for this file.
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
            // So does the change.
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

    /// Holds back what was written into a new file that is being closed. `false`: the close has to wait for it.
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

    /// Saves the contents of small new files with as few requests as possible. What is left to do a flush does.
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
            // Those behind the first that was refused have yet to be done.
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
        // What is lost is kept for programs that open the file.
        drop(core.file.happened(Event::WroteInline(file.job, answer), at));
        drop(core);
        inode.wake();
    }
}

impl SmallFile {
    /// The changes that a request makes for it.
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
        // Nobody else has written into it.
        [late(write, Some(self.seen.content_version))].into_iter().chain(set.map(|set| late(set, None)))
    }
}
