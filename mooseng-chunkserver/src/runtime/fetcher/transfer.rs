//! Runs one fetch on the calling thread. The sources read the next pieces while this server writes the last one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_protocol::frame::PAYLOAD_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;

use super::Fetcher;
use crate::repair::fetch::{Fetch, FetchError};
use crate::runtime::io_pool::{IoPool, QueueError};
use crate::runtime::pipeline::{Piece, Pipeline};
use crate::scheduler::{Owner, Ticket};

/// Bytes that a fetch requests ahead from distant sources: 320 MiB/s at 100 ms.
const DISTANT_AHEAD_BYTES: usize = 32 << 20;
/// Bytes that it requests ahead from each near source. They wait in the source's memory while this server's disk is busy.
const NEAR_AHEAD_BYTES: usize = 1 << 20;

/// What a transfer uses a connection for: reading a chunk's copy or shard, or deliveries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Purpose {
    Read { chunk: u64, index: u32 },
    Deliver,
}

/// Why a transfer has ended without a copy.
enum Interruption {
    Failed(FetchError),
    ServerStops,
}

/// A fetch in progress.
pub(super) struct Transfer<'a> {
    fetcher: &'a Arc<Fetcher>,
    fetch: Fetch,
    /// Connections to sources and targets, by address and use. They are opened on first use.
    connections: BTreeMap<(String, Purpose), Pipeline>,
    began_at: Duration,
    /// Whether the link has proved fast, so that the transfer uses long pieces and requests ahead.
    is_pipelined: bool,
}

impl From<FetchError> for Interruption {
    fn from(error: FetchError) -> Self {
        Self::Failed(error)
    }
}

impl From<QueueError> for Interruption {
    fn from(_: QueueError) -> Self {
        Self::ServerStops
    }
}

impl<'a> Transfer<'a> {
    pub(super) fn new(fetcher: &'a Arc<Fetcher>, fetch: Fetch) -> Self {
        let began_at = fetcher.service.clock.monotonic();
        Self { fetcher, fetch, connections: BTreeMap::new(), began_at, is_pipelined: false }
    }

    /// Fetches the copy, and counts the outcome.
    pub(super) fn run(mut self) {
        let outcome = self.copy();
        let Self { fetcher, fetch, connections, .. } = self;
        let copy = fetch.replica();
        fetcher.progress.ended(copy);
        match outcome {
            Ok(()) => {
                fetcher.service.counters.fetches_done.add(1);
                for ((address, _), pipeline) in connections {
                    fetcher.keep_idle(address, pipeline);
                }
                tracing::info!(%copy, length = fetch.length(), source = fetch.source(), "copy fetched");
            }
            Err(Interruption::Failed(error)) => fetcher.count_failure(copy, &error),
            Err(Interruption::ServerStops) => {
                tracing::debug!(%copy, "cancelled a fetch because the server is stopping");
            }
        }
        // This removes the files of an incomplete copy, and so may wait for a hung disk.
        fetcher.off_link(fetch.is_import(), || drop(fetch));
    }

    /// Requests and stores pieces until [`Fetch::take`] has published the copy.
    fn copy(&mut self) -> Result<(), Interruption> {
        let service = &*self.fetcher.service;
        let pool = service.pools.get(self.fetch.disk()).ok_or(Interruption::ServerStops)?;
        self.on_disk(pool, Fetch::open)??;
        while !service.events.stopping() {
            let requested_at = service.clock.monotonic();
            let received_before = self.fetch.received_bytes();
            let piece = match self.receive(pool) {
                Ok(piece) => piece,
                Err(error) if self.fetch.fall_back(&error) => continue,
                Err(error) => return Err(self.fetch.source_failed(error).into()),
            };
            let repair_due = self.account_for(&piece);

            let is_complete = if self.fetch.writes_next_piece() {
                self.on_disk(pool, |fetch| fetch.take(&piece.reply, &piece.bytes))??
            } else {
                self.fetch.take(&piece.reply, &piece.bytes)?
            };
            // The clients' writes draw on the same buffers, so this one is freed before the deliveries and the pause.
            drop(piece);
            self.deliver();

            // The limit of repair requires a pause after the last piece too, or short copies would escape it. An import
            // has its own limit instead, which requires none after the last piece.
            let import_due =
                requested_at + self.fetch.time_for(self.fetch.received_bytes() - received_before);
            let due = if is_complete { repair_due } else { repair_due.max(import_due) };
            self.fetcher.pause(due.saturating_sub(service.clock.monotonic()));
            if is_complete {
                return Ok(());
            }
        }
        Err(Interruption::ServerStops)
    }

    /// Runs a step in its turn at the disk.
    fn on_disk<T>(&mut self, pool: &IoPool, step: impl FnOnce(&mut Fetch) -> T) -> Result<T, QueueError> {
        let ticket = Ticket::transfer(Owner::Background(self.fetch.priority()));
        let is_import = self.fetch.is_import();
        self.fetcher.off_link(is_import, || pool.run_in_turn(ticket, || step(&mut self.fetch)))
    }

    /// Counts a piece, and returns the time before which the limit of repair allows no further one.
    fn account_for(&self, piece: &Piece) -> Duration {
        let fetcher = self.fetcher;
        let bytes = piece.bytes.len();
        fetcher.service.counters.fetched_bytes.add(bytes as u64);
        if self.fetch.is_import() {
            return Duration::ZERO;
        }
        let now = fetcher.service.clock.monotonic();
        fetcher.progress.received(self.fetch.replica(), now);
        if let Some(time) = piece.receive_time {
            fetcher.record_arrival(bytes, time);
        }
        let delay = fetcher.spend(bytes as u64);
        // A fetch for which writers wait counts against the limit, but does not pause for it.
        if self.fetch.is_awaited() { Duration::ZERO } else { now + delay }
    }

    /// Returns the next piece.
    fn receive(&mut self, pool: &IoPool) -> Result<Piece, CallError> {
        self.adapt_to_link();
        let request = self.fetch.request();
        let address = self.fetch.source().to_owned();
        let key = (address.clone(), Purpose::Read { chunk: request.chunk, index: request.part });
        let requested = self.request(address, &request);
        if requested.is_ok() && self.is_pipelined {
            self.request_other_shards(&request);
        }

        let piece =
            requested.and_then(|()| self.connection(key.clone())?.read(pool.write_buffers(0, PAYLOAD_MAX)));
        // A retry on a broken connection would fail too.
        if matches!(piece, Err(CallError::Transport(_))) {
            self.connections.remove(&key);
        }
        piece
    }

    /// Changes to long pieces once the link has proved fast. On a slow link they would take too long to show progress.
    fn adapt_to_link(&mut self) {
        // A change of the length abandons the pieces that are requested already, which would then cross the link twice.
        let is_between_ranges = !self.connections.values().any(Pipeline::has_requests);
        if !self.is_pipelined
            && is_between_ranges
            && !self.fetch.is_import()
            && self.fetcher.lock().link.is_fast()
        {
            self.is_pipelined = self.fetch.use_long_pieces();
        }
    }

    /// Starts the reads of a range's other shards, so that all sources work at once.
    fn request_other_shards(&mut self, first: &pb::ReadChunkRequest) {
        for (address, request) in self.fetch.parallel_requests(first) {
            if self.request(address.clone(), &request).is_err() {
                // The shard's own turn tries again, and reports the failure with the right source.
                self.connections
                    .remove(&(address, Purpose::Read { chunk: request.chunk, index: request.part }));
            }
        }
    }

    /// Sends a request, and those that are likely to follow it.
    fn request(&mut self, address: String, request: &pb::ReadChunkRequest) -> Result<(), CallError> {
        let elapsed = self.fetcher.service.clock.monotonic().saturating_sub(self.began_at);
        let distant_bytes = DISTANT_AHEAD_BYTES.min(self.fetch.ahead_max(elapsed));
        let near_bytes = if self.is_pipelined { NEAR_AHEAD_BYTES.min(distant_bytes) } else { 0 };
        let sources = self.fetch.sequential_sources(request);
        let following = self.fetch.following(distant_bytes);
        let pipeline =
            self.connection((address, Purpose::Read { chunk: request.chunk, index: request.part }))?;
        // `following` is `Some` for a delta, which reads only selected ranges and lists its next requests. `sources` is
        // `Some` if the adjacent pieces are likely to be wanted next, and counts the sources that are read in turn.
        match (following, sources) {
            (Some(following), _) if pipeline.is_distant => pipeline.request_before(request, following),
            (Some(_), _) | (None, None) => pipeline.request(request, 0),
            (None, Some(sources)) if pipeline.is_distant => {
                pipeline.request(request, distant_bytes / sources)
            }
            (None, Some(_)) => pipeline.request(request, near_bytes),
        }
    }

    /// Sends the pieces that were rebuilt for other servers.
    fn deliver(&mut self) {
        while let Some(delivery) = self.fetch.deliveries().pop() {
            let key = (delivery.address.clone(), Purpose::Deliver);
            let sent = self
                .connection(key.clone())
                .and_then(|target| target.deliver(&delivery.request, &delivery.bytes));
            if let Err(error) = sent {
                self.connections.remove(&key);
                self.fetch.deliveries().failed(&delivery, &error);
            }
        }
    }

    fn connection(&mut self, key: (String, Purpose)) -> Result<&mut Pipeline, CallError> {
        match self.connections.entry(key) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(new) => {
                let (address, _) = new.key();
                let pipeline = self.fetcher.connect(address)?;
                Ok(new.insert(pipeline))
            }
        }
    }
}

impl Fetcher {
    /// Runs a step during which a fetch does not count against the link. Imports never do.
    fn off_link<T>(&self, is_import: bool, step: impl FnOnce() -> T) -> T {
        if is_import {
            return step();
        }
        self.at_disk.fetch_add(1, Ordering::Relaxed);
        let result = step();
        self.at_disk.fetch_sub(1, Ordering::Relaxed);
        result
    }
}
