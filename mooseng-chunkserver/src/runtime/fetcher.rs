//! Queues and starts fetches. Each runs as a [`transfer`] on a thread of its own, and takes turns at its disk, so that a slow
//! source or a hung disk holds up no other.
//!
//! A *fetch* gets a copy or shard from other servers on the leader's command. It serves repair, or is an *import*: a
//! copy that a replication round needs. Imports have their own queues and limits. [Small](small) copies of either kind
//! are fetched in batches. *The link* is this server's network link, whose capacity `repair/link.rs` estimates.

mod progress;
mod small;
mod transfer;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mooseng_env::Threads;
use mooseng_env::token_bucket::TokenBucket;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::schema;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::ReplicaId;
use parking_lot::{Mutex, MutexGuard};

use self::progress::FetchProgress;
use self::small::Sources;
use self::transfer::Transfer;
use crate::repair::fetch::{Fetch, FetchError, is_small, placed_like};
use crate::repair::link::Link;
use crate::repair::queue::{FetchQueue, Network};
use crate::runtime::connection::Service;
use crate::runtime::pipeline::Pipeline;
use crate::service::completion::error_chain;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// In a cluster with regions, a server is distant if the handshake with it takes this long.
const DISTANT_FROM: Duration = Duration::from_millis(4);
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

    /// Returns the lane of its queue in which a fetch to this disk waits. Repairs have one per disk; imports share one.
    fn lane(self, disk: usize) -> usize {
        if matches!(self, Self::Repair | Self::SmallRepair) { disk } else { 0 }
    }
}

/// Fetches copies for all disks.
#[derive(Debug)]
pub(crate) struct Fetcher {
    service: Arc<Service>,
    caller: Caller,
    state: Mutex<State>,
    /// Maximum concurrent fetches per disk.
    limit: usize,
    /// The locally configured limit in bytes per second; 0 for unlimited.
    local_limit: u64,
    rate_limit: Mutex<TokenBucket>,
    /// The single fetches for repair that are at their disk, and so leave the link to others.
    at_disk: AtomicUsize,
    pub(super) progress: FetchProgress,
    /// The connections of batches.
    sources: Sources,
    threads: Threads,
}

#[derive(Debug)]
struct State {
    /// The single fetches for repair.
    queue: FetchQueue<schema::CopyChunk>,
    imports: FetchQueue<schema::CopyChunk>,
    small_repairs: FetchQueue<schema::CopyChunk>,
    small_imports: FetchQueue<schema::CopyChunk>,
    link: Link,
    idle: Vec<IdleConnection>,
    stopping: bool,
}

/// An unused connection to a distant server.
#[derive(Debug)]
struct IdleConnection {
    address: String,
    last_used: Duration,
    pipeline: Pipeline,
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
    /// Creates a fetcher that runs up to `limit` fetches and batches per disk, at `bytes_per_s` in total (0 for
    /// unlimited). On a slow link, `limit` also bounds the fetches of all disks together.
    pub(crate) fn new(service: Arc<Service>, caller: Caller, limit: usize, bytes_per_s: u64) -> Arc<Self> {
        let limit = limit.max(1);
        let state = State {
            queue: FetchQueue::new(service.pools.len()),
            imports: FetchQueue::new(1),
            small_repairs: FetchQueue::new(service.pools.len()),
            small_imports: FetchQueue::new(1),
            link: Link::new(limit),
            idle: Vec::new(),
            stopping: false,
        };
        Arc::new(Self {
            service,
            caller,
            state: Mutex::new(state),
            limit,
            local_limit: bytes_per_s,
            rate_limit: Mutex::new(TokenBucket::new(bytes_per_s)),
            at_disk: AtomicUsize::new(0),
            progress: FetchProgress::default(),
            sources: Sources::default(),
            threads: Threads::default(),
        })
    }

    /// Applies the leader's limit in bytes per second, or the local one if that is lower. 0 stands for no limit.
    pub(crate) fn set_rate(&self, leader_limit: u64) {
        let limits = [self.local_limit, leader_limit].into_iter().filter(|limit| *limit > 0);
        self.rate_limit.lock().set(limits.min().unwrap_or(0));
    }

    /// Queues a command without blocking. If the queue is full it is dropped, and the leader resends it.
    pub(crate) fn enqueue(self: &Arc<Self>, replica: ReplicaId, command: schema::CopyChunk) {
        let disk =
            self.service.store.disk_for_fetch(replica, placed_like(replica, &command)).unwrap_or_default();
        let kind = Kind::of(&command);
        let awaited = command.awaited && !is_small(&command);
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
        let queued = counts.iter().map(|(queued, _)| queued).sum();
        let running = counts.iter().map(|(_, running)| running).sum();
        (queued, running)
    }

    /// Ends the fetches after their current piece.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.stopping = true;
        state.queue.clear();
        state.imports.clear();
        state.small_repairs.clear();
        state.small_imports.clear();
        drop(state);
        self.sources.close();
    }

    /// Waits for the fetches to end. Call after the disk threads have stopped.
    pub(crate) fn clear(&self) {
        self.threads.join();
        self.sources.close();
    }

    /// Starts queued fetches, as far as their disks and the link have room.
    pub(crate) fn start_queued(self: &Arc<Self>) {
        self.start_batches(Kind::SmallRepair, self.limit);
        self.start_batches(Kind::SmallImport, SMALL_IMPORTS_MAX);
        while let Some((lane, replica, command)) = self.next_command() {
            self.start_transfer(lane, replica, command);
        }
    }

    /// Runs the fetch for a command on a new thread. Its place in the queue is freed however it ends.
    fn start_transfer(self: &Arc<Self>, lane: usize, replica: ReplicaId, command: schema::CopyChunk) {
        let kind = Kind::of(&command);
        let Some(fetch) = self.prepare(replica, command) else {
            return self.lock().finished(kind, lane, replica);
        };

        // The disk may differ from the one that was expected when the command was queued.
        let disk = fetch.disk();
        if disk != lane && kind == Kind::Repair {
            self.lock().queue.moved(lane, disk);
        }

        let fetcher = Arc::clone(self);
        let run = move || {
            Transfer::new(&fetcher, fetch).run();
            fetcher.lock().finished(kind, disk, replica);
            fetcher.start_queued();
        };
        if let Err(error) = self.threads.spawn("fetch", run) {
            tracing::warn!(%error, "failed to start a thread; dropped a fetch command that the leader will resend");
            self.lock().finished(kind, disk, replica);
        }
    }

    /// Takes the next command that may start, with its lane.
    fn next_command(&self) -> Option<(usize, ReplicaId, schema::CopyChunk)> {
        let mut state = self.lock();
        let network =
            if self.on_link(&state) < state.link.fetches_max() { Network::Free } else { Network::Full };
        state.queue.start(self.limit, network).or_else(|| state.imports.start(IMPORTS_MAX, Network::Free))
    }

    /// Returns the number of single fetches for repair that are using the link.
    fn on_link(&self, state: &State) -> usize {
        let (_, running) = state.queue.counts();
        running.saturating_sub(self.at_disk.load(Ordering::Relaxed))
    }

    /// Records how long a piece took to arrive, and starts another fetch if the link has gained room.
    fn record_arrival(self: &Arc<Self>, bytes: usize, time: Duration) {
        let mut state = self.lock();
        let before = state.link.fetches_max();
        let on_link = self.on_link(&state);
        state.link.record(self.service.clock.monotonic(), bytes, time, on_link);
        let has_grown = state.link.fetches_max() > before;
        drop(state);
        if has_grown {
            self.start_queued();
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

    /// Counts bytes against the administrator's limit, and returns how long to pause for it.
    fn spend(&self, bytes: u64) -> Duration {
        self.rate_limit.lock().spend(self.service.clock.monotonic(), bytes)
    }

    /// Sleeps, unless the server stops.
    fn pause(&self, time: Duration) {
        if !time.is_zero() {
            self.service.events.wait_for_stop(time);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Takes an idle connection to a server, or opens one.
    fn connect(&self, address: &str) -> Result<Pipeline, CallError> {
        let clock = &self.service.clock;
        let rtt = self.service.round_trip.get();
        let begun = clock.monotonic();
        let mut state = self.lock();
        state.idle.retain(|idle| begun.saturating_sub(idle.last_used) < IDLE_MAX);
        if let Some(at) = state.idle.iter().position(|idle| idle.address == address) {
            return Ok(state.idle.remove(at).pipeline);
        }
        drop(state);
        let (stream, _) = FrameStream::connect(address, &self.caller, CONNECT_TIMEOUT + 2 * rtt)?;
        let is_distant = !rtt.is_zero() && clock.monotonic().saturating_sub(begun) >= DISTANT_FROM;
        Ok(Pipeline::new(stream, is_distant))
    }

    /// Keeps a finished transfer's connection to a distant server for the next one.
    fn keep_idle(&self, address: String, mut pipeline: Pipeline) {
        let mut state = self.lock();
        if pipeline.is_distant && state.idle.len() < IDLE_CONNECTIONS_MAX {
            pipeline.reset();
            state.idle.push(IdleConnection { address, last_used: self.service.clock.monotonic(), pipeline });
        }
    }
}
