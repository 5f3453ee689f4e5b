//! Runs the operations of a file's core on the caller's thread and performs the actions they request.
//!
//! A file's *core* is its locked state, with the pure state machine `File`. An *operation*, such as a flush, is polled
//! for steps. An *action* is a step that needs a server, and its result returns to the core as an *event*.

mod senders;

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::recall::Recalled;
use mooseng_types::{Attributes, ChunkIndex, FsError, InodeId};

use super::attr_sender::AttrSender;
use super::base::Base;
use super::inode::{Inode, InodeGuard, WAIT_MAX};
use super::inode_table::InodeTable;
use crate::common::interrupt;
use crate::pure::cache::inline::Content;
use crate::pure::file::write::append;
use crate::pure::file::{
    Action, CommitJob, Event, EventTime, Flush, GrantParams, InlineJob, LeaseRelease, LocateJob, Operation,
    Payload, Prepare, SmallContent, Step,
};
use crate::pure::writeback::Needs;
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::held_slot::SmallFile;
use crate::runtime::master::MasterClient;
use crate::runtime::messages::WriteOptions;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::revocations::Subject;
use crate::runtime::transfers::Transfers;
use crate::{ClientError, Result};

/// How long a background thread works on a file whose servers do not reply.
const SLICE: Duration = Duration::from_secs(1);
/// How often the release of a lease checks whether a split append has ended.
const REST_POLL: Duration = Duration::from_micros(500);

/// How long an operation may wait for servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitLimit {
    /// As long as the mount allows, or until the call is interrupted.
    Call,
    /// For a short time, after which a stalled operation fails and keeps its dirty data. Other files need the thread
    /// too.
    Slice,
}

/// What a flush guarantees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Durability {
    /// All clients see the data, as after `close`. It may not be on the chunkservers' disks yet.
    Visible,
    /// The data also has the guarantees of `fsync`.
    Synced,
}

/// Whether an action may be abandoned halfway. Any other action could take effect unnoticed, and repeating it would
/// look like a conflict.
fn is_interruptible(action: &Action) -> bool {
    matches!(action, Action::Locate(_) | Action::Grant(_, GrantParams { nothing_written: true, .. }))
}

/// Runs the operations of files' state machines.
#[derive(Debug)]
pub(crate) struct Executor {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    chunks: Arc<ChunkClient>,
    meta_cache: Arc<SharedCache>,
    flushers: Arc<Transfers>,
    dirty_files: Arc<DirtyFileQueue>,
    inodes: Arc<InodeTable>,
    attr_sender: Arc<AttrSender>,
}

impl Executor {
    pub(super) fn new(base: &Base<'_>, attr_sender: &Arc<AttrSender>) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            chunks: Arc::clone(&base.services.chunks),
            meta_cache: Arc::clone(&base.services.meta_cache),
            flushers: Arc::clone(&base.services.queues.flushers),
            dirty_files: Arc::clone(&base.services.queues.dirty_files),
            inodes: Arc::clone(&base.inodes),
            attr_sender: Arc::clone(attr_sender),
        })
    }

    /// Runs an operation to completion.
    pub(crate) fn run<O: Operation>(&self, inode: &Inode, operation: O) -> Result<O::Output> {
        self.run_with(inode, operation, WaitLimit::Call)
    }

    /// Runs an operation until it completes or `wait_limit` runs out.
    pub(crate) fn run_with<O: Operation>(
        &self,
        inode: &Inode,
        operation: O,
        wait_limit: WaitLimit,
    ) -> Result<O::Output> {
        self.run_watched(inode, operation, wait_limit, |_, _| {})
    }

    /// Like `run_with`, but calls `watch` with the operation and the file before each action.
    fn run_watched<O: Operation>(
        &self,
        inode: &Inode,
        operation: O,
        wait_limit: WaitLimit,
        watch: impl FnMut(&O, &InodeGuard<'_>),
    ) -> Result<O::Output> {
        let steps = || self.run_steps(inode, operation, wait_limit, watch);
        let run = || MasterClient::overtaking_unrelated_ops(Needs::File(inode.id), steps);
        self.masters.revocations.scope(Subject::Data(inode.id), run)
    }

    fn run_steps<O: Operation>(
        &self,
        inode: &Inode,
        mut operation: O,
        wait_limit: WaitLimit,
        mut watch: impl FnMut(&O, &InodeGuard<'_>),
    ) -> Result<O::Output> {
        let mut core = inode.lock();
        if self.masters.supports_packed() {
            core.file.gather_writes();
        }

        let mut begun = None;
        let result = loop {
            let now = self.clock.monotonic();
            let spent = now.saturating_sub(*begun.get_or_insert(now));
            if let Err(error) = self.masters.failure().check().and_then(|()| self.masters.revocations.check())
            {
                break Err(error);
            }

            match operation.next(&mut core.file, now) {
                Step::Done(result) => break result,
                Step::Wait(until) => {
                    if wait_limit == WaitLimit::Slice && spent >= SLICE && core.file.is_stalled() {
                        break Err(stalled(spent));
                    }
                    if let Err(error) = self.masters.check_wait() {
                        break Err(error);
                    }
                    // The operation may be waiting for the file's own content in the queue.
                    self.masters.op_queue().expedite(|queued| queued == inode.id);
                    let wait = until.map_or(WAIT_MAX, |until| until.saturating_sub(now));
                    core.wait(wait.min(WAIT_MAX));
                }
                Step::Do(action) => {
                    watch(&operation, &core);
                    // Under the lock, a slow server would block every other use of the file.
                    drop(core);
                    let outcome;
                    (core, outcome) = self.run_action(inode, action);
                    if let Err(error) = outcome {
                        break Err(error);
                    }
                }
            }
        };

        // Without this, other operations would go on waiting for one that has ended early.
        operation.abandon(&mut core.file);
        result
    }

    /// Performs an action and reports the result to the core. Called without the core's lock; returns with it held.
    pub(crate) fn run_action<'a>(&'a self, inode: &'a Inode, action: Action) -> (InodeGuard<'a>, Result<()>) {
        let requested_at = self.meta_cache.next_stamp();
        let event = if is_interruptible(&action) {
            self.execute(inode.id, action)
        } else {
            interrupt::masked(|| self.execute(inode.id, action))
        };

        let mut core = inode.lock();
        let at = EventTime::new(self.clock.monotonic(), requested_at, self.meta_cache.next_stamp());
        let outcome = core.file.apply_event(event, at);
        (core, outcome)
    }

    /// Performs an action. Blocks on servers and holds no lock.
    pub(crate) fn execute(&self, inode: InodeId, action: Action) -> Event<Attributes> {
        match action {
            Action::Grant(key, params) => {
                let report = self.inodes.get(inode).map(|open| open.lock().file.chain_report(key));
                let report = report.unwrap_or_default();
                let mut granted = self.masters.files().grant_write(inode, key.index, &params, &report);
                if let Ok(granted) = &mut granted {
                    self.chunks.order_chain(&mut granted.grant);
                }
                Event::Granted(key, granted)
            }
            Action::Prepare(key, grant, step) => {
                let done = match &step {
                    Prepare::Cut(length) => self.chunks.truncate(&grant, *length),
                    Prepare::Fill(content) => self.chunks.write(&grant, 0, content, WriteOptions::default()),
                };
                Event::Prepared(key, grant, done)
            }
            Action::Write(job) => {
                let options = WriteOptions::of_write(&job);
                let done = match job.payload() {
                    Payload::Hole => self.chunks.punch(&job, options),
                    Payload::Extents(extents) => self.chunks.write_extents(&job.grant, &extents, options),
                    Payload::Piece(offset, data) => self.chunks.write(&job.grant, offset, data, options),
                };
                // The time of a sync or of a hole says nothing about transfers.
                if done.is_ok() && !job.sync && !job.piece.is_hole {
                    let bytes = job.pieces().map(|piece| piece.data.len()).sum();
                    self.flushers.completed(bytes, job.begun, self.clock.monotonic());
                }
                Event::Wrote(job, done)
            }
            Action::Adopt(job) => {
                let options = WriteOptions::of_adoption(&job);
                let done = self.chunks.write(&job.grant, 0, &[], options);
                Event::Synced(job, done)
            }
            Action::Sync(job) => {
                let done = self.chunks.sync(&job.grant);
                Event::Synced(job, done)
            }
            Action::WriteInline(job) => self.write_inline(inode, job),
            Action::Commit(mut job) => {
                let done = self.commit(inode, &mut job);
                Event::Committed(job, done)
            }
            Action::ReleaseLeases(job) => {
                let indexes = job.indexes();
                Event::Released(job, self.masters.files().release_leases(inode, &indexes))
            }
            Action::Locate(job) => {
                let found = self
                    .prefetched_content(inode, &job)
                    .map_or_else(|| self.masters.files().locate(inode, &job), Ok);
                Event::Located(job, found)
            }
            Action::SetSize(change) => {
                Event::SizeSet(self.masters.namespace().set_attr(inode, change).map(|reply| reply.attr))
            }
        }
    }

    /// Returns the content that arrived with the file's name, if the file has not changed since.
    fn prefetched_content(&self, inode: InodeId, job: &LocateJob) -> Option<Content> {
        if job.first.raw() != 0 {
            return None;
        }
        let loaded = self.inodes.get(inode)?;
        let attr = {
            let core = loaded.lock();
            if !core.is_evictable() {
                return None;
            }
            core.visible()?
        };
        self.masters.contents.lock().take(&attr, self.clock.monotonic())
    }

    /// Writes inline, together with any attributes that wait for the content.
    fn write_inline(&self, inode: InodeId, job: InlineJob) -> Event<Attributes> {
        let Some(loaded) = self.inodes.get(inode) else {
            let done = self.masters.files().write_inline(inode, &job, None, || None);
            return Event::WroteInline(job, done);
        };
        let change = loaded.lock().attrs.begin();
        let visible = loaded.lock().visible();
        // Evaluated for each attempt, because the session may lapse while the request waits.
        let expected = || loaded.lock().file.expected_version();
        // Content version 0 is a new file. Its first content is sent as that of a small file, together with its
        // attributes.
        let done = match visible
            .filter(|visible| visible.content_version == 0 && self.masters.supports_deferred_changes())
        {
            Some(visible) if job.append.is_none() => {
                let content = SmallContent::Inline(InlineJob { piece: job.piece.clone(), append: None });
                let file =
                    SmallFile { change, fences: loaded.fences(), ..SmallFile::new(inode, content, visible) };
                let saved = self.masters.files().save_small(std::iter::once(&file));
                // There is one result for each file, and only one file was sent.
                match saved.and_then(|mut results| results.swap_remove(0)) {
                    // Another client wrote first. A program is still waiting for this write, so it is ordered after
                    // that one.
                    Err(error) if error.is(FsError::Stale) && !self.dirty_files.holds(inode) => {
                        self.masters.files().write_inline(inode, &job, change, expected)
                    }
                    done => done,
                }
            }
            _ => self.masters.files().write_inline(inode, &job, change, expected),
        };
        if change.is_some() {
            loaded.lock().attrs.end(done.is_ok());
            loaded.wake();
        }
        Event::WroteInline(job, done)
    }

    /// Commits data that the chunkservers have. The new content must never be visible with the old attributes.
    fn commit(&self, inode: InodeId, job: &mut CommitJob) -> Result<Attributes> {
        let Some(loaded) = self.inodes.get(inode) else {
            return self.masters.files().commit_write(inode, job);
        };

        // The first commit of a new file carries its deferred attributes in the same request.
        let first_commit = {
            let mut core = loaded.lock();
            let is_new = core.file.attributes().is_some_and(|attr| attr.content_version == 0);
            let may_combine = is_new && !core.attrs.is_sending() && self.masters.supports_deferred_changes();
            if may_combine && let Some(visible) = core.visible() {
                Some((visible.ctime, core.attrs.begin()))
            } else {
                None
            }
        };
        let Some((ctime, attr_change)) = first_commit else {
            self.attr_sender.send_attributes_ignoring_refusal(&loaded)?;
            return self.masters.files().commit_write(inode, job);
        };

        let begun = self.meta_cache.stamp();
        let committed = self.masters.files().commit_new(inode, job, ctime, attr_change);
        if let Ok(attr) = &committed
            && self.masters.supports_packed()
        {
            // A delegated unlink or rename needs the current attributes.
            self.meta_cache.saved(*attr, begun);
        }
        if attr_change.is_some() {
            loaded.lock().attrs.end(committed.is_ok());
            loaded.wake();
        }
        committed
    }

    /// Makes everything written before the call visible to all clients. Helper threads sync several chunks in parallel.
    pub(crate) fn flush_and_commit(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        durability: Durability,
    ) -> Result<()> {
        self.flush_with(inode, durability, WaitLimit::Call)
    }

    /// Flushes and commits with a limit on the wait.
    pub(crate) fn flush_with(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        durability: Durability,
        wait_limit: WaitLimit,
    ) -> Result<()> {
        let must_sync = durability == Durability::Synced;
        let flush = Flush::new(&inode.lock().file, must_sync, self.clock.monotonic());
        self.run_flush(inode, flush, wait_limit)
    }

    /// Runs a flush, and sends the file's deferred attributes.
    pub(super) fn run_flush(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        flush: Flush,
        wait_limit: WaitLimit,
    ) -> Result<()> {
        // An inline write carries the deferred attributes, and so does a first commit if the masters support that.
        // Otherwise they need a request of their own, which runs while the data is sent.
        let mut must_send_attributes = {
            let mut core = inode.lock();
            core.attrs.publish();
            !core.attrs.is_sent() && !core.file.fits_inline() && !self.masters.supports_deferred_changes()
        };
        let mut has_helpers = false;

        let flushed = self.run_watched(inode, flush, wait_limit, |flush, core| {
            if must_send_attributes && core.file.has_servers() {
                must_send_attributes = false;
                self.send_attributes_in_background(inode);
            }
            self.add_sender(inode, flush.sender(), &core.file);

            let helpers = flush.helpers(&core.file).min(self.flushers.in_flight_max() - 1);
            if helpers > 0 && !has_helpers {
                has_helpers = true;
                self.start_sync_helpers(inode, flush, helpers);
            }
        });

        // The attributes are sent even if the data has failed.
        let attributes_sent = self.attr_sender.send_attributes(inode);
        flushed?;
        attributes_sent
    }

    /// Sends the attributes while the content goes to the chunkservers. Any still unsent are sent before the commit.
    fn send_attributes_in_background(self: &Arc<Self>, inode: &Arc<Inode>) {
        let this = Arc::clone(self);
        let inode = Arc::clone(inode);
        self.flushers
            .workers
            .try_submit(move || drop(this.attr_sender.send_attributes_ignoring_refusal(&inode)));
    }

    /// Runs copies of a flush on other threads, so that its chunks are synced in parallel.
    fn start_sync_helpers(self: &Arc<Self>, inode: &Arc<Inode>, flush: &Flush, count: usize) {
        for _ in 0..count {
            let this = Arc::clone(self);
            let inode = Arc::clone(inode);
            let flush = flush.clone();
            // If the queue is full, the caller does the work alone. The caller also sees any error.
            self.flushers.workers.try_submit(move || drop(this.run_with(&inode, flush, WaitLimit::Slice)));
        }
    }

    /// Releases all write leases.
    pub(crate) fn release_leases(&self, inode: &Inode) -> Result<()> {
        self.release_leases_with(inode, WaitLimit::Call)
    }

    /// Releases all write leases, with a limit on the wait.
    pub(crate) fn release_leases_with(&self, inode: &Inode, wait_limit: WaitLimit) -> Result<()> {
        let now = self.clock.monotonic();
        let release = LeaseRelease::new(&mut self.lock_between_records(inode).file, None, now);
        self.run_with(inode, release, wait_limit)
    }

    /// Releases a recalled write lease. Returns `false` if that is not possible yet.
    pub(crate) fn release_recalled(&self, inode: &Inode, index: ChunkIndex) -> Result<bool> {
        let release =
            LeaseRelease::recalled(&mut self.lock_between_records(inode).file, index, self.clock.monotonic());
        let Some(release) = release else { return Ok(false) };
        self.run_with(inode, release, WaitLimit::Slice)?;
        Ok(true)
    }

    /// Locks a file once no append waits for the rest of its record.
    fn lock_between_records<'a>(&self, inode: &'a Inode) -> InodeGuard<'a> {
        loop {
            let core = inode.lock();
            if !append::awaits_rest(&core.file, self.clock.monotonic()) {
                return core;
            }
            drop(core);
            mooseng_env::waits::begin();
            self.clock.sleep(REST_POLL);
        }
    }

    /// Releases the recalled lease. Returns `false` if that is not possible yet.
    pub(crate) fn serve_write_recall(&self, what: Recalled) -> bool {
        let Recalled::Chunk { inode, index } = what;
        let Some(inode) = self.inodes.get(inode) else {
            // The masters record a lease that this client does not hold. If the release fails, they recall it again.
            drop(self.masters.files().release_leases(inode, &[index]));
            return true;
        };
        match self.release_recalled(&inode, index) {
            Ok(is_released) => is_released,
            Err(error) => {
                tracing::debug!(inode = %inode.id, %error, "failed to release a recalled write lease; the leader will recall it again");
                true
            }
        }
    }
}

fn stalled(spent: Duration) -> ClientError {
    let after_ms = u64::try_from(spent.as_millis()).unwrap_or(u64::MAX);
    ClientError::GaveUp {
        what: "write-back",
        after_ms,
        last: "a server does not answer, or another client holds the lease".into(),
    }
}
