//! Runs fetches. Network threads read from the sources, and disk threads do the disk I/O as background work. A fetch
//! alternates between them piece by piece, so network threads never block on a disk.
//!
//! Imports for a replication round have their own queues and limits. Each waits for its piece on a thread of its own,
//! because their round trips are long. [Small](small) copies of either kind are fetched in batches.

mod progress;
mod small;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::handshake::Caller;
use mooseng_protocol::schema;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::ReplicaId;
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::progress::FetchProgress;
use self::small::Sources;
use crate::repair::fetch::{Fetch, FetchError, is_small, placed_like};
use crate::repair::queue::FetchQueue;
use crate::repair::throttle::{Throttle, ThrottleLimits};
use crate::runtime::connection::Service;
use crate::runtime::pipeline::{Piece, Pipeline};
use crate::service::completion::error_chain;
use mooseng_env::{BufferPool, Threads};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// In a cluster with regions, a server is distant if the handshake with it takes this long.
const DISTANT_FROM: Duration = Duration::from_millis(4);
/// Bytes that a fetch requests ahead from distant sources: 320 MiB/s at 100 ms.
const AHEAD_BYTES: usize = 32 << 20;
/// How long a connection to a distant server is kept for the next fetch. It is short, because one that has broken
/// meanwhile fails that fetch.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of such connections.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// Maximum concurrent imports of large chunks. They share one lane.
const IMPORTS_MAX: usize = 32;
/// Maximum concurrent batches of small imports.
const SMALL_IMPORTS_MAX: usize = 128;

/// The queue to which a fetch belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Repair,
    Import,
    SmallRepair,
    SmallImport,
}

impl Kind {
    fn of(command: &schema::CopyChunk) -> Self {
        match (is_small(command), command.is_import) {
            (false, false) => Self::Repair,
            (false, true) => Self::Import,
            (true, false) => Self::SmallRepair,
            (true, true) => Self::SmallImport,
        }
    }

    /// Returns the lane for a fetch to this disk.
    fn lane(self, disk: usize) -> usize {
        if matches!(self, Self::Repair | Self::SmallRepair) { disk } else { 0 }
    }
}

/// What a transfer uses a connection for: reading a chunk's copy or shard, or deliveries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Use {
    Read(u64, u32),
    Deliver,
}

/// A transfer's connections, by address and use.
type Pipelines = BTreeMap<(String, Use), Pipeline>;

/// Fetches copies for all disks.
#[derive(Debug)]
pub(crate) struct Fetcher {
    service: Arc<Service>,
    caller: Caller,
    state: Mutex<State>,
    /// Signalled when a transfer is ready or the server is stopping.
    work: Condvar,
    /// Maximum concurrent fetches per disk.
    limit: usize,
    /// The locally configured limit in bytes per second; 0 for unlimited.
    local_limit: u64,
    throttle: Mutex<Throttle>,
    pub(super) progress: FetchProgress,
    /// The connections and threads of batches.
    sources: Sources,
    small_threads: Threads,
}

#[derive(Debug)]
struct State {
    queue: FetchQueue<schema::CopyChunk>,
    imports: FetchQueue<schema::CopyChunk>,
    small_repairs: FetchQueue<schema::CopyChunk>,
    small_imports: FetchQueue<schema::CopyChunk>,
    /// Transfers ready to request their next piece.
    ready: VecDeque<Transfer>,
    /// Unused connections to distant servers, each with its address and the time of its last use.
    idle: Vec<(String, Duration, Pipeline)>,
    stopping: bool,
}

/// A fetch in progress.
#[derive(Debug)]
struct Transfer {
    fetch: Fetch,
    kind: Kind,
    /// The target disk, in whose lane it is counted unless it is an import.
    disk: usize,
    /// Connections to sources and targets, opened on first use.
    streams: Pipelines,
    /// The local copy is published; only deliveries remain.
    published: bool,
    /// The time before which an import's limit allows no further request.
    due: Duration,
    began_at: Duration,
}

impl State {
    fn queue_of(&mut self, kind: Kind) -> &mut FetchQueue<schema::CopyChunk> {
        match kind {
            Kind::Repair => &mut self.queue,
            Kind::Import => &mut self.imports,
            Kind::SmallRepair => &mut self.small_repairs,
            Kind::SmallImport => &mut self.small_imports,
        }
    }

    /// Frees the place of a fetch that has ended.
    fn finished(&mut self, kind: Kind, disk: usize, replica: ReplicaId) {
        self.queue_of(kind).finished(kind.lane(disk), replica);
    }
}

impl Fetcher {
    /// Creates a fetcher that runs up to `limit` fetches and batches per disk, or one each while clients are active,
    /// at `bytes_per_s` in total (0 for unlimited).
    pub(crate) fn new(service: Arc<Service>, caller: Caller, limit: usize, bytes_per_s: u64) -> Arc<Self> {
        let queue = FetchQueue::new(service.pools.len());
        let state = State {
            queue,
            imports: FetchQueue::new(1),
            small_repairs: FetchQueue::new(service.pools.len()),
            small_imports: FetchQueue::new(1),
            ready: VecDeque::new(),
            idle: Vec::new(),
            stopping: false,
        };
        Arc::new(Self {
            service,
            caller,
            state: Mutex::new(state),
            work: Condvar::new(),
            limit: limit.max(1),
            local_limit: bytes_per_s,
            throttle: Mutex::new(Throttle::new(ThrottleLimits { bytes_per_s, adaptive: false })),
            progress: FetchProgress::default(),
            sources: Sources::default(),
            small_threads: Threads::default(),
        })
    }

    /// Applies the leader's limit, or the local one if that is lower.
    pub(crate) fn set_limits(&self, leader_limits: ThrottleLimits) {
        let limits = [self.local_limit, leader_limits.bytes_per_s].into_iter().filter(|limit| *limit > 0);
        let limits_in_force = ThrottleLimits { bytes_per_s: limits.min().unwrap_or(0), ..leader_limits };
        self.lock_throttle().set_limits(limits_in_force);
    }

    /// Queues a command without blocking. If the queue is full it is dropped, and the leader resends it.
    pub(crate) fn enqueue(self: &Arc<Self>, replica: ReplicaId, command: schema::CopyChunk) {
        let disk =
            self.service.store.disk_for_fetch(replica, placed_like(replica, &command)).unwrap_or_default();
        let (kind, awaited) = (Kind::of(&command), command.awaited && !is_small(&command));
        let queued = self.lock().queue_of(kind).push(kind.lane(disk), replica, command, awaited);
        if let Err(error) = queued {
            return tracing::warn!(copy = %replica, %error, "dropped a fetch command; the leader will resend it");
        }
        self.start_queued();
    }

    /// Returns the numbers of queued and of running fetches.
    pub(crate) fn pending(&self) -> (usize, usize) {
        let state = self.lock();
        let counts = [&state.queue, &state.imports, &state.small_repairs, &state.small_imports]
            .map(FetchQueue::counts);
        (counts.iter().map(|it| it.0).sum(), counts.iter().map(|it| it.1).sum())
    }

    /// Runs a network thread until [`Self::stop`].
    pub(crate) fn work(self: &Arc<Self>) {
        std::thread::scope(|scope| {
            loop {
                let idle = |state: &mut State| state.ready.is_empty() && !state.stopping;
                let mut state = self.lock();
                self.work.wait_while(&mut state, idle);
                if state.stopping {
                    return;
                }
                let Some(transfer) = state.ready.pop_front() else { continue };
                drop(state);
                if transfer.fetch.is_import() {
                    self.import_piece(scope, transfer);
                } else {
                    self.fetch_piece(transfer);
                }
            }
        });
    }

    /// Fetches an import's next piece on a new thread, or on this one if none can be started.
    fn import_piece<'s>(self: &'s Arc<Self>, scope: &'s std::thread::Scope<'s, '_>, transfer: Transfer) {
        let slot = Arc::new(Mutex::new(Some(transfer)));
        let run = move || {
            let transfer = slot.lock().take();
            transfer.into_iter().for_each(|transfer| self.fetch_piece(transfer));
        };
        if std::thread::Builder::new().name("import".into()).spawn_scoped(scope, run.clone()).is_err() {
            run();
        }
    }

    /// Stops the network threads after their current piece.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.stopping = true;
        state.queue.clear();
        state.imports.clear();
        state.small_repairs.clear();
        state.small_imports.clear();
        drop(state);
        self.sources.close();
        self.work.notify_all();
    }

    /// Drops unfinished transfers. Call after the disk threads have stopped.
    pub(crate) fn clear(&self) {
        self.small_threads.join();
        self.sources.close();
        let ready = std::mem::take(&mut self.lock().ready);
        drop(ready);
    }

    /// Starts queued fetches up to the limit.
    fn start_queued(self: &Arc<Self>) {
        let limit = {
            let (throttle, clients) = (self.lock_throttle(), self.service.clients.sample());
            if throttle.must_serialize(clients) { 1 } else { self.limit }
        };
        self.start_batches(Kind::SmallRepair, limit);
        self.start_batches(Kind::SmallImport, SMALL_IMPORTS_MAX);
        loop {
            let mut state = self.lock();
            let next = state.queue.start(limit).or_else(|| state.imports.start(IMPORTS_MAX));
            drop(state);
            let Some((lane, replica, command)) = next else { return };
            let kind = Kind::of(&command);
            let Some(fetch) = self.prepare(replica, command) else {
                self.lock().finished(kind, lane, replica);
                continue;
            };
            let disk = fetch.disk();
            if disk != lane && kind == Kind::Repair {
                self.lock().queue.moved(lane, disk);
            }
            let (streams, began_at) = (BTreeMap::new(), self.service.clock.monotonic());
            self.open(Transfer {
                fetch,
                kind,
                disk,
                streams,
                published: false,
                due: Duration::ZERO,
                began_at,
            });
        }
    }

    /// Returns the fetch for a command, unless the copy is present or has no place.
    fn prepare(&self, replica: ReplicaId, command: schema::CopyChunk) -> Option<Fetch> {
        let Service { store, events, .. } = &*self.service;
        Fetch::prepare(store, events, replica, command, self.service.now().unix_s).unwrap_or_else(|error| {
            self.count_failure(replica, &error);
            None
        })
    }

    fn count_failure(&self, copy: ReplicaId, error: &FetchError) {
        self.service.counters.fetches_failed.add(1);
        tracing::warn!(%copy, error = error_chain(error), "failed to fetch a copy; the leader will schedule it again");
    }

    fn open(self: &Arc<Self>, transfer: Transfer) {
        self.on_disk(transfer, |this, mut transfer| match transfer.fetch.open() {
            Ok(()) => this.requeue(transfer),
            Err(error) => this.end(transfer, Err(error)),
        });
    }

    /// Sends pending deliveries, reads the next piece and passes it to the disk.
    fn fetch_piece(self: &Arc<Self>, mut transfer: Transfer) {
        self.deliver(&mut transfer);
        if transfer.published {
            return self.on_disk(transfer, |this, transfer| this.end(transfer, Ok(())));
        }
        let Some(pool) = self.service.pools.get(transfer.disk) else { return };
        let delay = transfer.due.saturating_sub(self.service.clock.monotonic());
        if !delay.is_zero() {
            self.service.events.wait_for_stop(delay);
        }
        let begun = self.service.clock.monotonic();
        match self.receive(&mut transfer, &pool.write_buffers) {
            Ok(piece) => {
                let is_import = transfer.fetch.is_import();
                if !is_import {
                    self.progress.received(transfer.fetch.replica(), self.service.clock.monotonic());
                }
                let before = transfer.fetch.received_bytes();
                let (bytes, awaited) = (piece.bytes.len() as u64, transfer.fetch.is_awaited());
                self.service.counters.fetched_bytes.add(bytes);
                self.on_disk(transfer, move |this, mut transfer| {
                    match transfer.fetch.take(&piece.reply, &piece.bytes) {
                        Ok(false) => {
                            let due =
                                begun + transfer.fetch.time_for(transfer.fetch.received_bytes() - before);
                            this.requeue(Transfer { due, ..transfer });
                        }
                        Ok(true) if !transfer.fetch.deliveries().is_empty() => {
                            this.requeue(Transfer { published: true, ..transfer })
                        }
                        ended => this.end(transfer, ended.map(drop)),
                    }
                });
                if !is_import {
                    self.throttle_after(bytes, awaited);
                }
            }
            Err(error) => {
                if transfer.fetch.fall_back(&error) {
                    return self.requeue(transfer);
                }
                let error = transfer.fetch.source_failed(error);
                // The disk's threads remove the files.
                self.on_disk(transfer, move |this, transfer| this.end(transfer, Err(error)));
            }
        }
    }

    /// Sleeps as the throttle requires, unless writers are waiting for the copy.
    fn throttle_after(&self, bytes: u64, awaited: bool) {
        let now = self.service.clock.monotonic();
        let clients = self.service.clients.sample();
        let delay = self.lock_throttle().spend(now, bytes, clients);
        if !delay.is_zero() && !awaited {
            self.service.events.wait_for_stop(delay);
        }
    }

    /// Runs a step of a transfer on its disk's threads.
    fn on_disk(
        self: &Arc<Self>,
        transfer: Transfer,
        step: impl FnOnce(&Arc<Self>, Transfer) + Send + 'static,
    ) {
        let Some(pool) = self.service.pools.get(transfer.disk) else { return };
        let this = Arc::clone(self);
        // The lane has already admitted the job. A stopped pool drops it, which ends the fetch.
        if let Err(error) = pool.continue_background(move || step(&this, transfer)) {
            tracing::debug!(%error, "cancelled a fetch because the server is stopping");
        }
    }

    /// Queues the transfer to request its next piece.
    fn requeue(&self, transfer: Transfer) {
        self.lock().ready.push_back(transfer);
        self.work.notify_one();
    }

    fn end(self: &Arc<Self>, transfer: Transfer, ended: Result<(), FetchError>) {
        let Transfer { fetch, kind, disk, streams, .. } = transfer;
        let (copy, length, source) = (fetch.replica(), fetch.length(), fetch.source().to_owned());
        drop(fetch);
        self.progress.ended(copy);
        match ended {
            Ok(()) => {
                self.service.counters.fetches_done.add(1);
                self.keep_idle(streams);
                tracing::info!(%copy, length, source, "copy fetched");
            }
            Err(error) => self.count_failure(copy, &error),
        }
        self.lock().finished(kind, disk, copy);
        self.start_queued();
    }

    fn lock_throttle(&self) -> MutexGuard<'_, Throttle> {
        self.throttle.lock()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the transfer's connection to a server, opening it on first use.
    fn pipeline<'a>(
        &self,
        open: &'a mut Pipelines,
        key: (String, Use),
    ) -> Result<&'a mut Pipeline, CallError> {
        Ok(match open.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let pipeline = self.connect(&new.key().0)?;
                new.insert(pipeline)
            }
        })
    }

    /// Takes an idle connection to a server, or opens one.
    fn connect(&self, address: &str) -> Result<Pipeline, CallError> {
        let (clock, rtt) = (&self.service.clock, self.service.round_trip.get());
        let begun = clock.monotonic();
        let mut state = self.lock();
        state.idle.retain(|(_, since, _)| begun.saturating_sub(*since) < IDLE_MAX);
        if let Some(at) = state.idle.iter().position(|(other, ..)| other == address) {
            return Ok(state.idle.remove(at).2);
        }
        drop(state);
        let (stream, _) = FrameStream::connect(address, &self.caller, CONNECT_TIMEOUT + 2 * rtt)?;
        let is_distant = !rtt.is_zero() && clock.monotonic().saturating_sub(begun) >= DISTANT_FROM;
        Ok(Pipeline::new(stream, is_distant))
    }

    /// Keeps a finished transfer's connections to distant servers for the next one.
    fn keep_idle(&self, pipelines: Pipelines) {
        let (now, mut state) = (self.service.clock.monotonic(), self.lock());
        for ((address, _), mut pipeline) in pipelines {
            if pipeline.is_distant && state.idle.len() < IDLE_CONNECTIONS_MAX {
                pipeline.reset();
                state.idle.push((address, now, pipeline));
            }
        }
    }

    fn deliver(&self, transfer: &mut Transfer) {
        let deliveries = transfer.fetch.deliveries();
        while let Some(delivery) = deliveries.pop() {
            let key = (delivery.address.clone(), Use::Deliver);
            let pipeline = self.pipeline(&mut transfer.streams, key.clone());
            if let Err(error) = pipeline.and_then(|to| to.deliver(&delivery.request, &delivery.bytes)) {
                transfer.streams.remove(&key);
                deliveries.failed(&delivery, &error);
            }
        }
    }

    fn receive(&self, transfer: &mut Transfer, buffers: &Arc<BufferPool>) -> Result<Piece, CallError> {
        let request = transfer.fetch.request();
        let key = (transfer.fetch.source().to_owned(), Use::Read(request.chunk, request.part));
        let elapsed = self.service.clock.monotonic().saturating_sub(transfer.began_at);
        let ahead_bytes = AHEAD_BYTES.min(transfer.fetch.ahead_max(elapsed));
        let pipeline = self.pipeline(&mut transfer.streams, key.clone())?;
        let piece = match transfer.fetch.following(ahead_bytes) {
            Some(following) => pipeline.read_before(&request, following, buffers),
            None => {
                let sources = transfer.fetch.sequential_sources(&request);
                pipeline.read(&request, sources.map_or(0, |sources| ahead_bytes / sources), buffers)
            }
        };
        if matches!(piece, Err(CallError::Transport(_))) {
            transfer.streams.remove(&key);
        }
        piece
    }
}
