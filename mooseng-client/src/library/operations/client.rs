//! The client: its parts, startup and shutdown.

mod keepalive;
mod operations;
mod pacing;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mooseng_env::{Clock, Entropy, SystemClock, SystemEntropy, Threads};
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::rpc_metrics::{ByteCounts, Snapshot};
use mooseng_types::CellId;

use super::access_times::AccessTimeWriter;
use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::attr_sender::AttrSender;
use super::attr_writer::AttrWriter;
use super::background::BackgroundWriter;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::data_sync::DataSync;
use super::dirs::Directories;
use super::executor::{Durability, Executor};
use super::file_requests::FileRequests;
use super::handles::Handles;
use super::inode_table::InodeTable;
use super::keepalive_events::{EventReceiver, Events};
use super::locks::LockService;
use super::locks::caches::LockCaches;
use super::names::Names;
use super::quotas::Quotas;
use super::ranges::Ranges;
use super::reader::Reader;
use super::services::Services;
use super::small_files::SmallFiles;
use super::syncer::Syncer;
use super::writer::Writer;
use super::{Resources, START_TIMEOUT};
use crate::common::config::{ClientConfig, ClientOptions};
use crate::common::error::no_thread;
use crate::pure::rpc::Timers;
use crate::pure::writeback::Needs;
use crate::runtime::cell_link::CellLink;
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::queues::Queues;
use crate::runtime::stale_pages::StalePages;
use crate::{ClientError, Result};

/// A client of a MooseNG file system. All methods are thread-safe and block until there is a reply; on a soft mount at
/// most for about `retry_ms`.
///
/// A client serves one cell. One from [`Client::connect`] serves the root cell, and sees each junction as an empty
/// directory; [`Namespace`](crate::Namespace) serves all cells.
///
/// After a panic in one of the client's threads, all calls end with [`ClientError::Failed`].
pub struct Client {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) masters: Arc<MasterClient>,
    pub(crate) chunks: Arc<ChunkClient>,
    pub(crate) meta_cache: Arc<SharedCache>,
    pub(crate) stale_pages: Arc<StalePages>,
    pub(crate) locks: Arc<LockService>,
    pub(crate) queues: Queues,
    pub(crate) admission: Arc<Admission>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) attrs: Arc<AttrReader>,
    pub(crate) dirs: Arc<Directories>,
    pub(crate) access_times: Arc<AccessTimeWriter>,
    pub(crate) file_requests: Arc<FileRequests>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) closed_files: Arc<ClosedFiles>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) data_sync: Arc<DataSync>,
    pub(crate) writer: Arc<Writer>,
    pub(crate) attr_writer: Arc<AttrWriter>,
    pub(crate) ranges: Arc<Ranges>,
    pub(crate) names: Arc<Names>,
    pub(crate) handles: Arc<Handles>,
    pub(crate) syncer: Arc<Syncer>,
    pub(super) background: Arc<BackgroundWriter>,
    pub(crate) lock_caches: Arc<LockCaches>,
    /// The caller has asked for extra attributes.
    reports_extra: AtomicBool,
    events: Events,
    threads: Threads,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("cell", &self.cell()).finish_non_exhaustive()
    }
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
        if shared.export.get().is_some_and(|export| export.export().cell != CellId::ROOT) {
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
        let (events, receiver) = Events::new();
        let client =
            Arc::new(Self::assemble(shared, Services::connect(shared, cell, masters, time_limit)?, events));
        client.start_write_back().and_then(|()| client.start_session(receiver)).map_err(no_thread)?;
        Ok(client)
    }

    /// Builds the parts. Each uses only those before it.
    fn assemble(shared: &Resources, services: Services, events: Events) -> Self {
        let admission = Admission::new(shared, &services);
        let inodes = InodeTable::new(shared, &services);
        let base = Base { shared, services, admission, inodes };
        let attrs = AttrReader::new(&base);
        let dirs = Directories::new(&base, &attrs);
        let access_times = AccessTimeWriter::new(&base, &attrs);
        let file_requests = FileRequests::new(&base, &attrs);
        let attr_sender = AttrSender::new(&base);
        let executor = Executor::new(&base, &attr_sender);
        let small_files = SmallFiles::new(&base);
        let closed_files = ClosedFiles::new(&base, &executor, &small_files);
        let reader = Reader::new(&base, &attrs, &executor);
        let quotas = Quotas::new(&base, &attrs, &executor, &closed_files, &reader);
        let data_sync = DataSync::new(&base, &executor);
        let writer = Writer::new(&base, &executor, &closed_files, &reader, &data_sync, &quotas);
        let attr_writer =
            AttrWriter::new(&base, &attrs, &access_times, &attr_sender, &executor, &closed_files, &quotas);
        let ranges = Ranges::new(&base, &attrs, &executor, &closed_files, &reader, &writer, &attr_writer);
        let names = Names::new(&base, &attrs, &dirs, &attr_sender, &executor, &closed_files, &quotas);
        let handles = Handles::new(&base, &dirs, &executor, &names, &events);
        let syncer = Syncer::new(&base, &access_times, &executor, &closed_files, &writer, &handles);
        let background =
            BackgroundWriter::new(&base, &attrs, &attr_sender, &executor, &closed_files, &syncer, &handles);
        let Services { masters, clock, config, .. } = &base.services;
        let locks = LockService::new(Arc::clone(masters), Arc::clone(clock), config.retry_ms);
        let lock_caches = LockCaches::new(&base, &locks, &attrs, &executor, &closed_files);
        let Base { services, admission, inodes, .. } = base;
        let Services { config, clock, masters, chunks, meta_cache, stale_pages, queues } = services;
        Self {
            config,
            clock,
            masters,
            chunks,
            meta_cache,
            stale_pages,
            locks,
            queues,
            admission,
            inodes,
            attrs,
            dirs,
            access_times,
            file_requests,
            executor,
            closed_files,
            quotas,
            reader,
            data_sync,
            writer,
            attr_writer,
            ranges,
            names,
            handles,
            syncer,
            background,
            lock_caches,
            reports_extra: AtomicBool::new(false),
            events,
            threads: shared.failure.threads(),
        }
    }

    /// Starts the threads that keep the session alive and send delegated operations.
    fn start_session(self: &Arc<Self>, receiver: EventReceiver) -> std::io::Result<()> {
        let weak = Arc::downgrade(self);
        let masters = Arc::clone(&self.masters);
        let events = self.events.clone();
        masters
            .op_queue()
            .set_host(Arc::<ClosedFiles>::downgrade(&self.closed_files), self.config.close_delay());
        self.threads.spawn("session", move || {
            let run = || keepalive::run(&weak, &masters, &events, &receiver);
            // Its other requests must not delay the keep-alives while operations wait for chunkservers.
            masters
                .failure()
                .threads()
                .contain(|| MasterClient::overtaking_unrelated_ops(Needs::Nothing, run));
            if let (Err(error), Some(client)) = (masters.failure().check(), weak.upgrade()) {
                client.abandon(&error);
            }
        })?;
        let masters = Arc::clone(&self.masters);
        let weak = Arc::downgrade(self);
        let is_alive = move || weak.strong_count() > 0;
        self.threads.spawn("flush-ops", move || masters.op_sender().run_op_flusher(is_alive))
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
        for inode in &self.inodes.all() {
            inode.lock().file.set_timers(timers);
        }
        self.queues.flushers.set_timers(timers);
        self.queues.fetchers.set_timers(timers);
    }

    /// Starts the threads that flush dirty data: for recalls of write leases, for closed files and for expired data.
    fn start_write_back(self: &Arc<Self>) -> std::io::Result<()> {
        self.queues.dirty_files.set_reserved(self.masters.session().write_back_bytes);
        let files = Arc::downgrade(&self.closed_files);
        self.queues.dirty_files.start(move |queue| {
            while let Some((due, files)) = queue.next().zip(files.upgrade()) {
                files.save_due(due);
            }
        })?;
        let executor = Arc::downgrade(&self.executor);
        self.queues
            .write_recalls
            .start(move |what| executor.upgrade().is_none_or(|executor| executor.serve_write_recall(what)))?;
        let background = Arc::downgrade(&self.background);
        self.queues.write_back.start(move |job| {
            if let Some(background) = background.upgrade() {
                background.run_job(job);
            }
        })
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
    /// files are attempted, and the first error is returned. A client that has failed only joins its threads.
    pub fn close(self: &Arc<Self>) -> Result<()> {
        let saved = self.call(|| self.save_for_close());
        self.shut_down();
        self.masters.failure().check()?;
        saved
    }

    fn save_for_close(&self) -> Result<()> {
        // The files are flushed again below, which reports any error.
        drop(self.closed_files.flush_contents(None));
        self.queues.dirty_files.close();
        let mut first_error = None;
        for inode in self.inodes.all() {
            // The leases of a client that is refused end with its session.
            let is_refused = || self.masters.credentials().lockout.is_refused();
            let release = |()| if is_refused() { Ok(()) } else { self.executor.release_leases(&inode) };
            let written = self.executor.flush_and_commit(&inode, Durability::Synced).and_then(release);
            if let Err(error) = written {
                tracing::error!(inode = %inode.id, %error, "failed to save written data at shutdown");
                first_error.get_or_insert(error);
            }
        }
        if let Err(error) = self.masters.flush_ops() {
            tracing::error!(%error, "failed to flush delegated operations at shutdown; they may be lost");
            first_error.get_or_insert(error);
        }
        if let Err(error) = self.access_times.send() {
            tracing::warn!(%error, "failed to send access times at shutdown; dropping them");
        }
        let losses = self.syncer.report_losses();
        first_error.map_or(losses, Err)
    }

    fn shut_down(&self) {
        self.masters.begin_closing();
        self.queues.dirty_files.close();
        self.locks.close();
        self.masters.op_queue().close();
        self.queues.write_back.close();
        self.queues.flushers.workers.close();
        self.queues.fetchers.workers.close();
        self.queues.reservations.workers.close();
        // Stop these while the session thread still accepts their events.
        self.queues.connectors.close();
        self.events.stop();
        self.threads.join();
        self.queues.write_recalls.close();
        self.queues.cleaners.close();
        self.meta_cache.close();
        // On failure the session expires by itself.
        if let Err(error) = self.masters.close_session() {
            tracing::warn!(%error, "failed to close the session; it will expire");
        }
        self.log_requests();
        self.inodes.clear();
    }

    /// Ends all waits and retries, without saving anything or waiting for threads.
    fn abandon(&self, error: &ClientError) {
        self.masters.abandon();
        self.queues.write_back.stop();
        self.locks.fail_calls(error);
    }

    /// Runs a program's call, unless the client has failed.
    pub(crate) fn call<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<T> {
        self.masters.failure().call(call)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Jobs and open files may keep parts of the client alive.
        self.abandon(&ClientError::Closed);
    }
}
