//! The client: state shared by its threads, startup and shutdown.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mooseng_env::{BufferPool, Clock, Entropy, SystemClock, SystemEntropy, Threads};
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::rpc_metrics::{ByteCounts, Snapshot};
use mooseng_types::{Attr, Consistency, InodeId};

use super::access_times::Relatime;
use super::inode::Inode;
use super::keepalive::{self, EventReceiver, Events};
use super::locks::LockService;
use super::{dirty_files, write_back};
use crate::cache::prefetch::DirPrefetch;
use crate::config::{ClientConfig, ClientOptions, FsyncMode};
use crate::file::write::buffer::PIECE_SIZE;
use crate::file::{File, FileOptions, KeptLosses};
use crate::lease::{OpenFiles, OpenList};
use crate::rpc::Timers;
use crate::runtime::budget::Budget;
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::data_cache::DataCache;
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::flusher::WriteBackQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::metrics::RpcMetrics;
use crate::runtime::op_queue::SharedOpQueue;
use crate::runtime::stale_pages::StalePages;
use crate::runtime::wire::Identity;
use crate::runtime::workers::Workers;
use crate::runtime::write_recalls::WriteRecallPool;
use crate::{ClientError, Result, lock};

/// How long to look for a leader at the start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Full pieces that wait for a flusher; the write buffer bounds them too.
const FLUSHES_QUEUED: usize = 256;
/// Pieces that wait to be read ahead.
const FETCHES_QUEUED: usize = 64;
/// Idle files cleaned up concurrently. Recalls are separate, because another client waits for them.
const CLEANERS: usize = 4;
/// Idle files queued for cleanup; the rest are found again at the next tick.
const CLEANUPS_QUEUED: usize = 1024;
/// Concurrent control connection attempts, so that an unresponsive minority of masters causes no delay.
const CONNECTORS: usize = 3;
/// Queued connection attempts; the rest are found again at the next check.
const CONNECTS_QUEUED: usize = 16;
/// The number of closed files that triggers an immediate release; fewer wait for the next tick.
const RELEASE_BATCH: usize = 256;
/// Closed files whose content version is remembered, to keep the kernel's cache of them.
const REMEMBERED_MAX: usize = 1 << 16;
/// How soon writes through a mapping are committed; their file may already be closed.
const MAPPED_DELAY: Duration = Duration::from_millis(300);

/// A client of a MooseNG file system. All methods are thread-safe and block until there is a reply; on a soft mount at
/// most for about `retry_ms`.
#[derive(Debug)]
pub struct Client {
    pub(crate) config: ClientConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) masters: Arc<MasterClient>,
    pub(crate) chunks: ChunkClient,
    pub(crate) write_budget: Arc<Budget>,
    /// Buffers for dirty data.
    pub(crate) write_memory: Arc<BufferPool>,
    pub(crate) cache: Arc<DataCache>,
    pub(crate) flushers: Workers,
    pub(crate) fetchers: Workers,
    pub(crate) write_recalls: WriteRecallPool,
    pub(crate) cleaners: Workers,
    pub(crate) dirty_files: Arc<DirtyFileQueue>,
    pub(crate) write_back: WriteBackQueue,
    pub(crate) connectors: Workers,
    pub(crate) stale_pages: Arc<StalePages>,
    pub(crate) meta_cache: Arc<SharedCache>,
    pub(crate) locks: Arc<LockService>,
    /// Locked after everything else.
    dir_prefetch: Mutex<DirPrefetch>,
    /// Locked before `inodes`, which is locked before a file.
    opens: Arc<Mutex<OpenFiles>>,
    inodes: Mutex<HashMap<InodeId, Arc<Inode>>>,
    /// Write-back errors of files not in `inodes`; locked after a file.
    pub(crate) kept_losses: Mutex<KeptLosses>,
    remembered: Mutex<HashMap<InodeId, u64>>,
    /// Files written through a mapping, and when to commit them.
    mapped: Mutex<BTreeMap<InodeId, Duration>>,
    /// The longest time for which the kernel caches a follower's answer.
    pub(crate) follower_ttl_max: Duration,
    /// Whether a mount supports ACLs.
    pub(crate) has_acls: bool,
    /// Whether a mount reports birth times.
    pub(crate) has_birth_times: bool,
    /// Present if reads update access times.
    pub(super) relatime: Option<Relatime>,
    /// Closed files are being released in the background.
    is_releasing: AtomicBool,
    /// The caller has asked for extra attributes.
    pub(super) reports_extra: AtomicBool,
    events: Events,
    threads: Threads,
}

fn no_thread(error: std::io::Error) -> ClientError {
    ClientError::Rejected { what: "start a thread", message: error.to_string() }
}

impl Client {
    /// Finds the leader, within 10 s, and opens a session. `key` authenticates the client.
    pub fn connect(config: ClientConfig, key: PrincipalKey) -> Result<Arc<Self>> {
        Self::connect_with_options(config.into(), key)
    }

    /// Like [`Client::connect`], with all settings.
    pub fn connect_with_options(options: ClientOptions, key: PrincipalKey) -> Result<Arc<Self>> {
        Self::start(options, key, Arc::new(SystemClock::default()), Arc::new(SystemEntropy))
    }

    /// Like [`Client::connect`], with the caller's clock and source of randomness.
    pub fn connect_with(
        config: ClientConfig,
        key: PrincipalKey,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Arc<Self>> {
        Self::start(config.into(), key, clock, entropy)
    }

    fn start(
        mut options: ClientOptions,
        key: PrincipalKey,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Arc<Self>> {
        options
            .normalize()
            .and_then(|()| options.check())
            .map_err(|error| ClientError::Rejected { what: "configuration", message: error.to_string() })?;
        let config = options.config.clone();
        let begun = clock.unsuspended();
        let (identity, metrics) =
            (Identity::of(&options, key, &*entropy), RpcMetrics::new(Arc::clone(&clock)));
        let meta_cache = Arc::new(SharedCache::new(config.cache_ttl(), Arc::clone(&clock)));
        let op_queue = SharedOpQueue::new(config.name_delay(), Arc::clone(&meta_cache), Arc::clone(&clock));
        let masters = Arc::new(MasterClient::connect(
            &options,
            identity.clone(),
            START_TIMEOUT,
            Arc::clone(&metrics),
            op_queue,
            Arc::clone(&clock),
            entropy,
        )?);
        meta_cache.begin(masters.session().read_lease, begun);
        let ((events, receiver), timers) = (Events::new(), masters.timers());
        let is_cached = matches!(options.consistency, Consistency::Bounded | Consistency::Eventual);
        let client = Arc::new(Self {
            chunks: ChunkClient::new(identity, metrics, Arc::clone(&clock), &config),
            write_budget: Budget::new(config.write_buffer_bytes),
            // Partial pieces take as much memory as full ones.
            write_memory: BufferPool::new(2 * config.write_buffer_bytes),
            cache: DataCache::new(config.read_ahead_bytes),
            flushers: Workers::start("flush", timers.pieces_in_flight(), FLUSHES_QUEUED)
                .map_err(no_thread)?,
            fetchers: Workers::start("fetch", timers.pieces_in_flight(), FETCHES_QUEUED)
                .map_err(no_thread)?,
            write_recalls: WriteRecallPool::new(Arc::clone(&clock)),
            cleaners: Workers::start("clean", CLEANERS, CLEANUPS_QUEUED).map_err(no_thread)?,
            dirty_files: Arc::new(
                DirtyFileQueue::new(config.close_delay(), Arc::clone(&clock)).map_err(no_thread)?,
            ),
            write_back: WriteBackQueue::new(
                Duration::from_millis(options.dirty_expire_ms),
                Arc::clone(&clock),
            ),
            connectors: Workers::start("connect", CONNECTORS, CONNECTS_QUEUED).map_err(no_thread)?,
            stale_pages: Arc::default(),
            meta_cache,
            dir_prefetch: Mutex::default(),
            opens: Arc::default(),
            inodes: Mutex::default(),
            kept_losses: Mutex::default(),
            remembered: Mutex::default(),
            mapped: Mutex::default(),
            follower_ttl_max: Duration::from_millis(if is_cached { options.max_staleness_ms } else { 0 }),
            has_acls: options.acl,
            has_birth_times: options.birth_time,
            relatime: (options.relatime && !config.read_only).then(Relatime::default),
            is_releasing: AtomicBool::new(false),
            reports_extra: AtomicBool::new(false),
            events,
            threads: Threads::default(),
            locks: LockService::new(Arc::clone(&masters), Arc::clone(&clock), config.retry_ms)
                .map_err(no_thread)?,
            masters,
            config,
            clock,
        });
        client.chunks.set_timers(timers);
        client.start_write_back().and_then(|()| client.start_session(receiver)).map_err(no_thread)?;
        Ok(client)
    }

    /// Starts the threads that keep the session alive and send delegated operations.
    fn start_session(self: &Arc<Self>, receiver: EventReceiver) -> std::io::Result<()> {
        let weak = Arc::downgrade(self);
        let (masters, events) = (Arc::clone(&self.masters), self.events.clone());
        self.threads.spawn("session", move || keepalive::run(&weak, &masters, &events, &receiver))?;
        let (masters, weak) = (Arc::clone(&self.masters), Arc::downgrade(self));
        let is_alive = move || weak.strong_count() > 0;
        self.threads.spawn("flush-ops", move || masters.run_op_flusher(is_alive))
    }

    /// Adapts to the round-trip time that the leader has reported, if it has changed.
    pub(crate) fn set_timers(&self, timers: Timers) {
        if timers == self.masters.timers() {
            return;
        }
        tracing::info!(
            rtt_max_ms = timers.rtt_max().as_millis() as u64,
            "the cluster's round-trip time has changed"
        );
        self.masters.set_timers(timers);
        self.chunks.set_timers(timers);
        self.loaded_inodes().iter().for_each(|inode| inode.enter(self).file.set_timers(timers));
        let pieces = timers.pieces_in_flight();
        if let Err(error) = self.flushers.grow_to(pieces).and_then(|()| self.fetchers.grow_to(pieces)) {
            tracing::warn!(%error, "failed to start more threads; transfers between regions will be slower");
        }
    }

    /// Starts the threads that flush dirty data: for recalls of write leases, for closed files and for expired data.
    fn start_write_back(self: &Arc<Self>) -> std::io::Result<()> {
        let client = Arc::downgrade(self);
        self.write_recalls.start(move |what| Some(client.upgrade()?.serve_write_recall(what)))?;
        self.dirty_files.set_reserved(self.masters.session().write_back_bytes);
        let client = Arc::downgrade(self);
        self.dirty_files.start(move |queue| dirty_files::work(queue, &client))?;
        let client = Arc::downgrade(self);
        self.write_back.start(move |queue| write_back::work(queue, &client))
    }

    /// The settings.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.config
    }

    /// Returns the RPC metrics for masters and chunkservers by request kind: counts, outcomes and latency.
    #[must_use]
    pub fn requests(&self) -> Snapshot {
        self.masters.metrics().snapshot()
    }

    fn log_requests(&self) {
        let Snapshot { requests, moved, .. } = self.requests();
        let ByteCounts { received, sent, shortcut } = moved;
        tracing::debug!(received, sent, shortcut, "bytes");
        for row in requests {
            tracing::debug!(
                request = row.name(),
                requests = row.requests,
                errors = row.errors(),
                total_us = row.total_us,
                max_us = row.max_us,
                p50_us = row.percentile_us(50),
                p99_us = row.percentile_us(99),
                "requests"
            );
        }
    }

    /// Flushes and commits all dirty data, releases leases and open files, ends the session and joins the threads. All
    /// files are attempted, and the first error is returned.
    pub fn close(self: &Arc<Self>) -> Result<()> {
        self.dirty_files.close();
        let mut outcome = Ok(());
        for inode in self.loaded_inodes() {
            let written = self.flush_and_commit(&inode, true).and_then(|()| self.release_leases(&inode));
            if let Err(error) = written {
                tracing::error!(inode = %inode.id, %error, "failed to save written data at shutdown");
                outcome = outcome.and(Err(error));
            }
        }
        if let Err(error) = self.masters.flush_ops() {
            tracing::error!(%error, "failed to flush delegated operations at shutdown; they may be lost");
            outcome = outcome.and(Err(error));
        }
        if let Err(error) = self.send_access_times() {
            tracing::warn!(%error, "failed to send access times at shutdown; dropping them");
        }
        outcome = outcome.and(self.report_losses());
        self.masters.begin_closing();
        self.locks.close();
        self.masters.op_queue().close();
        self.write_back.close();
        self.flushers.close();
        self.fetchers.close();
        // Stop these while the session thread still accepts their events.
        self.connectors.close();
        self.events.stop();
        self.threads.join();
        self.write_recalls.close();
        self.cleaners.close();
        self.meta_cache.close();
        // On failure the session expires by itself.
        if let Err(error) = self.masters.close_session() {
            tracing::warn!(%error, "failed to close the session; it will expire");
        }
        self.log_requests();
        lock(&self.inodes).clear();
        outcome
    }

    /// Returns an increasing stamp, used to order attribute replies.
    pub(crate) fn next_stamp(&self) -> u64 {
        self.meta_cache.next_stamp()
    }

    /// Locks the lookup prefetch state.
    pub(crate) fn dir_prefetch(&self) -> std::sync::MutexGuard<'_, DirPrefetch> {
        lock(&self.dir_prefetch)
    }

    /// Returns how long operations are retried.
    pub(crate) fn time_limit(&self) -> Duration {
        Duration::from_millis(self.config.retry_ms)
    }

    /// Returns the file's local state, if any.
    pub(crate) fn loaded_inode(&self, inode: InodeId) -> Option<Arc<Inode>> {
        lock(&self.inodes).get(&inode).cloned()
    }

    /// Whether no file can have dirty data or a write-back error.
    pub(crate) fn has_no_inodes(&self) -> bool {
        let is_empty = lock(&self.inodes).is_empty();
        is_empty && lock(&self.kept_losses).is_empty()
    }

    /// Returns all files with local state.
    pub(crate) fn loaded_inodes(&self) -> Vec<Arc<Inode>> {
        lock(&self.inodes).values().cloned().collect()
    }

    /// Locks the table of open files.
    pub(crate) fn opens(&self) -> std::sync::MutexGuard<'_, OpenFiles> {
        lock(&self.opens)
    }

    /// Returns the table of open files for code without a client reference.
    pub(crate) fn shared_opens(&self) -> Arc<Mutex<OpenFiles>> {
        Arc::clone(&self.opens)
    }

    /// Returns the files that the masters should record as open.
    pub(crate) fn list_open(&self) -> OpenList {
        self.opens().list()
    }

    /// Returns the file's local state, creating it if needed. Its open must have begun.
    pub(crate) fn load_inode(&self, inode: InodeId) -> Arc<Inode> {
        let mut inodes = lock(&self.inodes);
        let held = inodes.entry(inode).or_insert_with(|| {
            let options = FileOptions {
                patience: self.time_limit(),
                durable: self.config.fsync == FsyncMode::Disk,
                parts_from: PIECE_SIZE as usize,
            };
            let seed = self.next_stamp() as u32;
            let mut file = File::new(inode, options, seed, self.masters.sessions_lost());
            file.set_timers(self.masters.timers());
            file.set_buffer_pool(Arc::clone(&self.write_memory));
            lock(&self.kept_losses).restore(&mut file);
            Inode::new(file, self.write_budget.empty_permit())
        });
        Arc::clone(held)
    }

    /// Releases a handle. The masters are notified at the next tick, unless leases are retained for a while.
    pub(crate) fn release_handle(self: &Arc<Self>, inode: &Arc<Inode>) {
        let unclean = {
            let mut core = inode.enter(self);
            core.last_used = self.clock.monotonic();
            !core.file.is_clean() || !core.attrs.is_sent()
        };
        let (many, last) = {
            let mut opens = self.opens();
            opens.closed(inode.id);
            let many = opens.idle() >= RELEASE_BATCH && opens.idle().is_multiple_of(RELEASE_BATCH);
            (many, !opens.is_open(inode.id))
        };
        if unclean && last && !self.dirty_files.holds(inode.id) {
            // Commit data written through a mapping after the close.
            lock(&self.mapped).insert(inode.id, Duration::ZERO);
        }
        if many {
            self.release_closed();
        }
    }

    /// Schedules a commit after a write through a mapping, since the file may already be closed. Returns whether it is
    /// the first such write since the last commit.
    pub(crate) fn written_by_mapping(&self, inode: InodeId) -> bool {
        let due = self.clock.monotonic() + MAPPED_DELAY;
        let mut mapped = lock(&self.mapped);
        let is_first = !mapped.contains_key(&inode);
        if is_first {
            mapped.insert(inode, due);
        }
        is_first
    }

    /// Takes the files whose mapped writes are due for commit.
    pub(crate) fn take_mapped(&self, now: Duration) -> Vec<Arc<Inode>> {
        let mut mapped = lock(&self.mapped);
        let due: Vec<InodeId> =
            mapped.iter().filter(|(_, due)| **due <= now).map(|(inode, _)| *inode).collect();
        mapped.retain(|inode, _| !due.contains(inode));
        drop(mapped);
        due.into_iter().filter_map(|inode| self.loaded_inode(inode)).collect()
    }

    /// Releases closed files. Across regions another thread does it, because its round trips would delay keep-alives.
    pub(crate) fn release_closed_soon(self: &Arc<Self>) {
        if !self.masters.timers().is_wan() {
            return self.release_closed();
        }
        if self.opens().idle() == 0 || self.is_releasing.swap(true, Ordering::AcqRel) {
            return;
        }
        let client = Arc::clone(self);
        let release = move || {
            client.release_closed();
            client.is_releasing.store(false, Ordering::Release);
        };
        if !self.cleaners.try_submit(release) {
            self.is_releasing.store(false, Ordering::Release);
        }
    }

    /// Releases all closed files that hold nothing any more in one request, and drops their state.
    pub(crate) fn release_closed(&self) {
        let may_go = |inode| {
            // Undelegate before the check, so that later closes are not deferred.
            self.meta_cache.enter().undelegate(inode);
            self.loaded_inode(inode).is_none_or(|inode| inode.enter(self).is_evictable())
        };
        let Some(closed) = self.opens().take_closed(may_go) else { return };
        if let Some((number, reported)) = closed.release
            && let Err(error) = self.masters.release(&reported, number)
        {
            // The complete list sent to a new leader makes up for this.
            tracing::debug!(%error, "failed to report closed files; the next full list corrects this");
        }
        for inode in closed.inodes {
            self.evict(inode);
        }
    }

    /// Drops a file that no program has open and that holds nothing any more.
    fn evict(&self, id: InodeId) {
        let opens = self.opens();
        let mut inodes = lock(&self.inodes);
        let Some(inode) = inodes.get(&id) else { return };
        let (pages, attr) = {
            let mut core = inode.enter(self);
            // The file may have been reopened: an open begins before it takes a reference.
            if opens.is_known(id) || !core.is_evictable() {
                return;
            }
            if core.file.has_unreported_losses() {
                self.masters.op_queue().incidents.add(self.clock.monotonic());
            }
            lock(&self.kept_losses).keep(&mut core.file);
            (core.file.pages(), core.visible())
        };
        // From here on, only the metadata cache reflects what was written.
        self.meta_cache.evict(id, attr);
        inodes.remove(&id);
        drop((inodes, opens));
        let mut remembered = lock(&self.remembered);
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        if let Some(pages) = pages {
            remembered.insert(id, pages);
        }
    }

    /// Returns the content version of the kernel's cached pages for a previously open file.
    pub(crate) fn remembered(&self, inode: InodeId) -> Option<u64> {
        lock(&self.remembered).get(&inode).copied()
    }

    /// Returns attributes requested at stamp `requested_at` as local programs should see them: including uncommitted
    /// local writes, and never older than what the client has learned since.
    pub(crate) fn visible(&self, attr: Attr, requested_at: u64) -> Attr {
        let Some(inode) = self.loaded_inode(attr.inode) else { return attr };
        let mut core = inode.enter(self);
        core.file.apply_attr(attr, requested_at, self.next_stamp());
        let (is_changed, visible) = (core.file.take_foreign_change(), core.visible());
        drop(core);
        // Invalidate only when needed: the kernel then ignores attributes in flight, and ends a read at the old length.
        if is_changed && self.opens().may_have_pages(attr.inode) {
            self.stale_pages.note(attr.inode);
        }
        visible.unwrap_or(attr)
    }
}
