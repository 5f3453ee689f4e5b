//! Runs the operations of a file's core on the caller's thread and performs the actions they request.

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
    Payload, Prepare, SmallContent, Step, SyncJob,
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

    /// Runs an operation until it completes or `time_limit` runs out.
    pub(crate) fn run_with<O: Operation>(
        &self,
        inode: &Inode,
        operation: O,
        time_limit: WaitLimit,
    ) -> Result<O::Output> {
        self.run_watched(inode, operation, time_limit, |_, _| {})
    }

    /// Like `run_with`, but calls `watch` with the operation and the file before each action.
    fn run_watched<O: Operation>(
        &self,
        inode: &Inode,
        operation: O,
        time_limit: WaitLimit,
        watch: impl FnMut(&O, &InodeGuard<'_>),
    ) -> Result<O::Output> {
        let steps = || self.run_steps(inode, operation, time_limit, watch);
        let run = || MasterClient::passing(Needs::File(inode.id), steps);
        self.masters.revocations.scope(Subject::Data(inode.id), run)
    }

    fn run_steps<O: Operation>(
        &self,
        inode: &Inode,
        mut operation: O,
        time_limit: WaitLimit,
        mut watch: impl FnMut(&O, &InodeGuard<'_>),
    ) -> Result<O::Output> {
        let mut core = inode.lock();
        if self.masters.supports_packed() {
            core.file.gather_writes();
        }
        let mut begun = None;
        loop {
            let now = self.clock.monotonic();
            let spent = now.saturating_sub(*begun.get_or_insert(now));
            if let Err(error) = self.masters.failure().check().and_then(|()| self.masters.revocations.check())
            {
                operation.abandon(&mut core.file);
                return Err(error);
            }
            match operation.next(&mut core.file, now) {
                Step::Done(result) => {
                    operation.abandon(&mut core.file);
                    return result;
                }
                Step::Wait(until) => {
                    let is_over = time_limit == WaitLimit::Slice && spent >= SLICE && core.file.is_stalled();
                    if let Err(error) = if is_over { Err(stalled(spent)) } else { self.masters.check_wait() }
                    {
                        operation.abandon(&mut core.file);
                        return Err(error);
                    }
                    // The operation may be waiting for the file's own content in the queue.
                    self.masters.op_queue().expedite(|queued| queued == inode.id);
                    core.wait(until.map_or(WAIT_MAX, |until| until.saturating_sub(now)).min(WAIT_MAX));
                }
                Step::Do(action) => {
                    watch(&operation, &core);
                    drop(core);
                    let outcome;
                    (core, outcome) = self.run_action(inode, action);
                    if let Err(error) = outcome {
                        operation.abandon(&mut core.file);
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Performs an action and reports the result to the core. Called without the core's lock; returns with it held.
    pub(crate) fn run_action<'a>(&'a self, inode: &'a Inode, action: Action) -> (InodeGuard<'a>, Result<()>) {
        let requested_at = self.meta_cache.next_stamp();
        let event = match is_interruptible(&action) {
            true => self.execute(inode.id, action),
            false => interrupt::masked(|| self.execute(inode.id, action)),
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
                let how = WriteOptions::of_write(&job);
                let done = match job.payload() {
                    Payload::Hole => self.chunks.punch(&job, how),
                    Payload::Extents(extents) => self.chunks.write_extents(&job.grant, &extents, how),
                    Payload::Piece(offset, data) => self.chunks.write(&job.grant, offset, data, how),
                };
                // The time of a sync or of a hole says nothing about transfers.
                if done.is_ok() && !job.sync && !job.piece.is_hole {
                    let bytes = job.pieces().map(|piece| piece.data.len()).sum();
                    self.flushers.completed(bytes, job.begun, self.clock.monotonic());
                }
                Event::Wrote(job, done)
            }
            Action::Adopt(job) => {
                let how = WriteOptions::of_adoption(&job);
                let done = self.chunks.write(&job.grant, 0, &[], how);
                Event::Synced(job, done)
            }
            Action::Sync(job) => self.execute_sync(job),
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
        let loaded = self.inodes.get(inode).filter(|_| job.first.raw() == 0)?;
        let attr = Some(loaded.lock()).filter(|core| core.is_evictable())?.visible()?;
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
        let done = match visible
            .filter(|visible| visible.content_version == 0 && self.masters.supports_deferred_changes())
        {
            Some(visible) if job.append.is_none() => {
                let content = SmallContent::Inline(InlineJob { piece: job.piece.clone(), append: None });
                let file =
                    SmallFile { change, fences: loaded.fences(), ..SmallFile::new(inode, content, visible) };
                let saved = self.masters.files().save_small(std::iter::once(&file));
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
        let together = {
            let mut core = loaded.lock();
            let is_new = core.file.attributes().is_some_and(|attr| attr.content_version == 0);
            let may = is_new && !core.attrs.is_sending() && self.masters.supports_deferred_changes();
            core.visible().filter(|_| may).map(|visible| (visible.ctime, core.attrs.begin()))
        };
        let Some((ctime, change)) = together else {
            self.attr_sender.send_attributes_once(&loaded)?;
            return self.masters.files().commit_write(inode, job);
        };
        let begun = self.meta_cache.stamp();
        let done = self.masters.files().commit_new(inode, job, ctime, change);
        if let Some(attr) = done.as_ref().ok().filter(|_| self.masters.supports_packed()) {
            // A delegated unlink or rename needs the current attributes.
            self.meta_cache.saved(*attr, begun);
        }
        if change.is_some() {
            loaded.lock().attrs.end(done.is_ok());
            loaded.wake();
        }
        done
    }

    fn execute_sync(&self, job: SyncJob) -> Event<Attributes> {
        let done = self.chunks.sync(&job.grant);
        Event::Synced(job, done)
    }

    /// Makes everything written before the call visible to all clients; with `durable`, with the guarantees of `fsync`.
    /// Helper threads sync several chunks in parallel.
    pub(crate) fn flush_and_commit(self: &Arc<Self>, inode: &Arc<Inode>, durable: bool) -> Result<()> {
        self.flush_with(inode, durable, WaitLimit::Call)
    }

    /// Flushes and commits with a limit on the wait.
    pub(crate) fn flush_with(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        durable: bool,
        time_limit: WaitLimit,
    ) -> Result<()> {
        let flush = Flush::new(&inode.lock().file, durable, self.clock.monotonic());
        self.run_flush(inode, flush, time_limit)
    }

    /// Runs a flush, and sends the file's deferred attributes.
    pub(super) fn run_flush(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        flush: Flush,
        time_limit: WaitLimit,
    ) -> Result<()> {
        let send_separately = {
            let mut core = inode.lock();
            core.attrs.publish();
            !core.attrs.is_sent() && !core.file.fits_inline() && !self.masters.supports_deferred_changes()
        };
        let mut is_sent = !send_separately;
        let mut helped = false;
        let flushed = self.run_watched(inode, flush, time_limit, |flush, core| {
            if !is_sent && core.file.has_servers() {
                is_sent = true;
                // Send the attributes while the content goes to the chunkservers. Any still unsent are sent before the
                // commit.
                let this = Arc::clone(self);
                let inode = Arc::clone(inode);
                self.flushers.workers.try_submit(move || drop(this.attr_sender.send_attributes_once(&inode)));
            }
            self.widen(inode, flush.sender(), &core.file);
            let helpers = flush.helpers(&core.file).min(self.flushers.in_flight_max() - 1);
            if helped || helpers == 0 {
                return;
            }
            helped = true;
            for _ in 0..helpers {
                let this = Arc::clone(self);
                let inode = Arc::clone(inode);
                let flush = flush.clone();
                // If the queue is full, the caller does the work alone. The caller also sees any error.
                self.flushers
                    .workers
                    .try_submit(move || drop(this.run_with(&inode, flush, WaitLimit::Slice)));
            }
        });
        flushed.and(self.attr_sender.send_attributes(inode))
    }

    /// Releases all write leases.
    pub(crate) fn release_leases(&self, inode: &Inode) -> Result<()> {
        self.release_leases_with(inode, WaitLimit::Call)
    }

    /// Releases all write leases, with a limit on the wait.
    pub(crate) fn release_leases_with(&self, inode: &Inode, time_limit: WaitLimit) -> Result<()> {
        let now = self.clock.monotonic();
        let release = LeaseRelease::new(&mut self.lock_between_records(inode).file, None, now);
        self.run_with(inode, release, time_limit)
    }

    /// Releases a recalled write lease. Returns `false` if that is not possible yet.
    pub(crate) fn release_recalled(&self, inode: &Inode, index: ChunkIndex) -> Result<bool> {
        let release =
            LeaseRelease::recalled(&mut self.lock_between_records(inode).file, index, self.clock.monotonic());
        release.map_or(Ok(false), |release| self.run_with(inode, release, WaitLimit::Slice).map(|()| true))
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
            // The masters record a lease that this client does not hold.
            drop(self.masters.files().release_leases(inode, &[index]));
            return true;
        };
        self.release_recalled(&inode, index).unwrap_or_else(|error| {
        tracing::debug!(inode = %inode.id, %error, "failed to release a recalled write lease; the leader will recall it again");
        true
    })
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
