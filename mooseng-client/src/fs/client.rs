//! The client: state shared by its threads, startup and shutdown.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mooseng_env::{BufferPool, Clock, Entropy, SystemClock, SystemEntropy, Threads};
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::rpc_metrics::{ByteCounts, Snapshot};
use mooseng_types::{CellId, InodeId};

use super::access_times::Relatime;
use super::export::{Confined, root_in};
use super::inode::Inode;
use super::keepalive::{self, EventReceiver, Events};
use super::locks::LockService;
use super::{Resources, dirty_files, write_back};
use crate::cache::prefetch::DirPrefetch;
use crate::config::{ClientConfig, ClientOptions};
use crate::file::KeptLosses;
use crate::lease::OpenFiles;
use crate::rpc::Timers;
use crate::runtime::budget::SharedBudget;
use crate::runtime::cell_link::CellLink;
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::data_cache::{DataCache, FetchTime};
use crate::runtime::deferred_commits::SharedCommits;
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::flusher::WriteBackQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::op_queue::SharedOpQueue;
use crate::runtime::reservations::SharedReservations;
use crate::runtime::stale_pages::StalePages;
use crate::runtime::wire::Identity;
use crate::runtime::workers::Workers;
use crate::runtime::write_recalls::WriteRecallPool;
use crate::writeback::Needs;
use crate::{ClientError, Result, lock};

/// How long to look for a leader at the start.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(10);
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

/// A client of a MooseNG file system. All methods are thread-safe and block until there is a reply; on a soft mount at
/// most for about `retry_ms`.
///
/// A client serves one cell. One from [`Client::connect`] serves the root cell, and sees each junction as an empty
/// directory; [`Namespace`](crate::Namespace) serves all cells.
#[derive(Debug)]
pub struct Client {
    pub(crate) config: ClientConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) masters: Arc<MasterClient>,
    pub(crate) chunks: ChunkClient,
    pub(crate) reservations: Arc<SharedReservations>,
    pub(crate) write_budget: Arc<SharedBudget>,
    /// Buffers for dirty data.
    pub(crate) write_memory: Arc<BufferPool>,
    pub(crate) cache: Arc<DataCache>,
    pub(super) fetch_time: FetchTime,
    pub(crate) flushers: Workers,
    pub(crate) fetchers: Workers,
    pub(crate) write_recalls: WriteRecallPool,
    pub(crate) cleaners: Workers,
    pub(crate) dirty_files: Arc<DirtyFileQueue>,
    pub(super) deferred_commits: Arc<SharedCommits>,
    pub(crate) write_back: WriteBackQueue,
    pub(crate) connectors: Workers,
    pub(crate) stale_pages: Arc<StalePages>,
    pub(crate) meta_cache: Arc<SharedCache>,
    pub(crate) locks: Arc<LockService>,
    /// Locked after everything else.
    dir_prefetch: Mutex<DirPrefetch>,
    /// Locked before `inodes`, which is locked before a file.
    pub(super) opens: Arc<Mutex<OpenFiles>>,
    pub(super) inodes: Mutex<HashMap<InodeId, Arc<Inode>>>,
    /// Write-back errors of files not in `inodes`; locked after a file.
    pub(crate) kept_losses: Mutex<KeptLosses>,
    /// Files that are kept open for a request that is about to follow, and until when; oldest first.
    pub(super) retained: Mutex<VecDeque<(Duration, InodeId)>>,
    pub(super) remembered: Mutex<HashMap<InodeId, u64>>,
    /// Files written through a mapping, and when to commit them.
    pub(super) mapped: Mutex<BTreeMap<InodeId, Duration>>,
    pub(super) confined: Option<Confined>,
    /// The directory that callers mean by [`InodeId::ROOT`].
    pub(super) root: InodeId,
    /// Whether a mount supports ACLs.
    pub(crate) has_acls: bool,
    /// Present if reads update access times.
    pub(super) relatime: Option<Relatime>,
    /// Closed files are being released in the background.
    pub(super) is_releasing: AtomicBool,
    /// The caller has asked for extra attributes.
    pub(super) reports_extra: AtomicBool,
    events: Events,
    threads: Threads,
}

pub(crate) fn no_thread(error: std::io::Error) -> ClientError {
    ClientError::Rejected { what: "start a thread", message: error.to_string() }
}

fn with_masters(mut options: ClientOptions, masters: &[String]) -> ClientOptions {
    options.config.masters = masters.to_vec();
    options
}

impl Client {
    /// Finds the leader, within 10 s, and opens a session. `key` authenticates the client.
    pub fn connect(config: ClientConfig, key: PrincipalKey) -> Result<Arc<Self>> {
        Self::connect_with_options(config.into(), key)
    }

    /// Like [`Client::connect`], with all settings.
    pub fn connect_with_options(options: ClientOptions, key: PrincipalKey) -> Result<Arc<Self>> {
        Self::connect_as(options, Some(key))
    }

    /// Like [`Client::connect_with_options`], without the client key: [`ClientOptions::certificate_file`] authenticates
    /// the client.
    pub fn connect_with_certificate(options: ClientOptions) -> Result<Arc<Self>> {
        Self::connect_as(options, None)
    }

    fn connect_as(options: ClientOptions, key: Option<PrincipalKey>) -> Result<Arc<Self>> {
        Self::start_alone(&Resources::new(
            options,
            key,
            Arc::new(SystemClock::default()),
            Arc::new(SystemEntropy),
        )?)
    }

    /// Like [`Client::connect`], with the caller's clock and source of randomness.
    pub fn connect_with(
        config: ClientConfig,
        key: PrincipalKey,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Arc<Self>> {
        Self::start_alone(&Resources::new(config.into(), Some(key), clock, entropy)?)
    }

    fn start_alone(shared: &Resources) -> Result<Arc<Self>> {
        shared.load_export()?;
        if shared.export.get().is_some_and(|it| it.export().cell != CellId::ROOT) {
            let message = "the export is not in the root cell: connect with `Namespace`".into();
            return Err(ClientError::Rejected { what: "open a session", message });
        }
        Self::start(shared, CellLink::new(CellId::ROOT), &shared.options.config.masters, START_TIMEOUT)
    }

    /// Opens a session in a cell, trying its `masters` for at most `time_limit`.
    pub(crate) fn start(
        shared: &Resources,
        cell: Arc<CellLink>,
        masters: &[String],
        time_limit: Duration,
    ) -> Result<Arc<Self>> {
        let options = with_masters(shared.options.clone(), masters);
        let (config, clock) = (shared.options.config.clone(), Arc::clone(&shared.clock));
        let begun = clock.unsuspended();
        let (identity, metrics) = (Identity { cell, ..shared.identity.clone() }, Arc::clone(&shared.metrics));
        let meta_cache = Arc::new(SharedCache::new(config.cache_ttl(), Arc::clone(&clock)));
        let op_queue = SharedOpQueue::new(config.name_delay(), Arc::clone(&meta_cache), Arc::clone(&clock));
        let masters = Arc::new(MasterClient::connect(
            &options,
            identity.clone(),
            time_limit,
            Arc::clone(&metrics),
            op_queue,
            Arc::clone(&clock),
            Arc::clone(&shared.entropy),
        )?);
        meta_cache.begin(masters.session().read_lease, begun);
        let ((events, receiver), timers) = (Events::new(), masters.timers());
        let dirty_expire = Duration::from_millis(options.dirty_expire_ms);
        let dirty_files = DirtyFileQueue::new(config.close_delay(), Arc::clone(&clock));
        let client = Arc::new(Self {
            confined: Confined::of(shared),
            root: shared.export.get().map_or(InodeId::ROOT, |it| root_in(&it.export(), identity.cell.id)),
            chunks: ChunkClient::new(
                identity,
                metrics,
                Arc::clone(&clock),
                Arc::clone(&shared.read_memory),
                &config,
            ),
            reservations: SharedReservations::new(Arc::clone(&masters)),
            write_budget: Arc::clone(&shared.write_budget),
            write_memory: Arc::clone(&shared.write_memory),
            cache: Arc::clone(&shared.cache),
            fetch_time: FetchTime::default(),
            flushers: Workers::new("flush", timers.pieces_in_flight(), FLUSHES_QUEUED),
            fetchers: Workers::new("fetch", timers.pieces_in_flight(), FETCHES_QUEUED),
            write_recalls: WriteRecallPool::new(Arc::clone(&clock)),
            cleaners: Workers::new("clean", CLEANERS, CLEANUPS_QUEUED),
            dirty_files: Arc::new(dirty_files),
            deferred_commits: SharedCommits::new(Arc::clone(&clock)),
            write_back: WriteBackQueue::new(dirty_expire, Arc::clone(&clock)),
            connectors: Workers::new("connect", CONNECTORS, CONNECTS_QUEUED),
            stale_pages: Arc::default(),
            meta_cache,
            dir_prefetch: Mutex::default(),
            opens: Arc::default(),
            inodes: Mutex::default(),
            kept_losses: Mutex::default(),
            retained: Mutex::default(),
            remembered: Mutex::default(),
            mapped: Mutex::default(),
            has_acls: options.acl,
            relatime: (options.relatime && !config.read_only).then(Relatime::default),
            is_releasing: AtomicBool::new(false),
            reports_extra: AtomicBool::new(false),
            events,
            threads: Threads::default(),
            locks: LockService::new(Arc::clone(&masters), Arc::clone(&clock), config.retry_ms),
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
        masters.op_queue().set_host(Weak::<Self>::clone(&weak), self.config.close_delay());
        let run = move || keepalive::run(&weak, &masters, &events, &receiver);
        // Its other requests must not delay the keep-alives while operations wait for chunkservers.
        self.threads.spawn("session", move || MasterClient::passing(Needs::Nothing, run))?;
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
        self.flushers.grow_to(pieces);
        self.fetchers.grow_to(pieces);
    }

    /// Starts the threads that flush dirty data: for recalls of write leases, for closed files and for expired data.
    fn start_write_back(self: &Arc<Self>) -> std::io::Result<()> {
        self.dirty_files.set_reserved(self.masters.session().write_back_bytes);
        let client = Arc::downgrade(self);
        self.dirty_files.start(move |queue| dirty_files::work(queue, &client))?;
        let client = Arc::downgrade(self);
        self.write_recalls
            .start(move |what| client.upgrade().is_none_or(|it| it.serve_write_recall(what)))?;
        let client = Arc::downgrade(self);
        self.write_back.start(move |job| write_back::work(job, &client))
    }

    /// Returns the cell that this client serves.
    #[must_use]
    pub fn cell(&self) -> CellId {
        self.masters.cell().id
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
        // The files are flushed again below, which reports any error.
        drop(self.flush_contents(None));
        self.dirty_files.close();
        let mut outcome = Ok(());
        for inode in self.loaded_inodes() {
            // The leases of a client that is refused end with its session.
            let is_refused = || self.masters.credentials().lockout.is_refused();
            let release = |()| if is_refused() { Ok(()) } else { self.release_leases(&inode) };
            let written = self.flush_and_commit(&inode, true).and_then(release);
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
        self.reservations.workers.close();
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
}
