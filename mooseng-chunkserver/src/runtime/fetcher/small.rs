//! Fetches small copies in batches. Alone, each would cost a connection, a round trip and a sync.
//!
//! A batch has one source and a thread of its own. It sends all its requests at once on the source's shared connection,
//! and then publishes the copies together. A copy that is longer than expected or needs a retry continues in further
//! rounds, after the others are published.
//!
//! Commands wait in a *lane*, the queue of one disk, until a batch takes them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::Mux;
use mooseng_protocol::{pb, schema, token};
use mooseng_types::ReplicaId;
use parking_lot::{Mutex, MutexGuard};

use super::{CONNECT_TIMEOUT, Fetcher, Kind};
use crate::repair::fetch::{Fetch, FetchError};
use crate::runtime::pipeline::CALL_TIMEOUT;
use crate::scheduler::{Owner, Ticket};
use crate::service::completion::error_chain;

/// The most copies of a batch, and the most bytes by their commands.
const BATCH_MAX: usize = 256;
const BATCH_BYTES_MAX: u32 = 4 << 20;
/// The most copies of a later round. Each may hold an open file.
const LATER_ROUND_MAX: usize = 16;
/// How long a lone command waits for the rest of its burst.
const GATHER: Duration = Duration::from_millis(2);
/// A connection is closed after this time without a request. It spans the default interval between rounds.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The outcome of one attempt to connect, which all batches that waited for it share.
type Connection = Arc<OnceLock<Result<Arc<Mux>, String>>>;

/// The connection to each source, with the time of its last use.
#[derive(Debug, Default)]
pub(super) struct Sources(Mutex<BTreeMap<String, (Connection, Duration)>>);

impl Sources {
    fn get(&self, address: &str, now: Duration) -> Connection {
        let mut all = self.prune(now);
        let (connection, used_at) = all.entry(address.to_owned()).or_default();
        *used_at = now;
        Arc::clone(connection)
    }

    /// Drops the connections that are unused, superseded or have failed.
    fn prune(&self, now: Duration) -> MutexGuard<'_, BTreeMap<String, (Connection, Duration)>> {
        let mut all = self.0.lock();
        all.retain(|_, (connection, used_at)| {
            let is_open = |outcome: &Result<Arc<Mux>, String>| {
                outcome.as_ref().is_ok_and(|mux| !mux.is_closed() && !mux.is_superseded())
            };
            now.saturating_sub(*used_at) < IDLE_MAX && connection.get().is_none_or(is_open)
        });
        all
    }

    /// Fails the requests in flight.
    pub(super) fn close(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        for mux in all.values().filter_map(|(connection, _)| connection.get()?.as_ref().ok()) {
            mux.close();
        }
    }
}

/// A fetch in a batch.
struct Member {
    fetch: Fetch,
    /// It is opened when its first piece arrives, so that waiting fetches hold no descriptors.
    is_open: bool,
}

type Piece = Result<(pb::ReadChunkReply, Vec<u8>), CallError>;

/// Returns the test of whether a command joins a batch. Copies that cannot be packed gain nothing from one.
fn joins(is_packing: bool) -> impl FnMut(&[(ReplicaId, schema::CopyChunk)], &schema::CopyChunk) -> bool {
    let may_be_packed = move |command: &schema::CopyChunk| {
        // A length of 0 is unknown. A copy whose token has an origin needs a sidecar to store that, and so is not
        // packed.
        is_packing && command.length > 0 && token::origin(&command.token) == 0
    };
    // The bytes of the commands that the test has accepted after the first. Each batch therefore needs a new test.
    let mut later_bytes = 0;
    move |batch, command| {
        let Some((_, first)) = batch.first() else { return true };
        let fits = batch.len() < BATCH_MAX && first.length + later_bytes + command.length <= BATCH_BYTES_MAX;
        let joins = fits && first.source == command.source && may_be_packed(first) && may_be_packed(command);
        later_bytes += if joins { command.length } else { 0 };
        joins
    }
}

impl Fetcher {
    /// Closes the connections that no batch has used for a while, which frees their threads on both servers.
    pub(crate) fn close_idle(&self) {
        drop(self.sources.prune(self.service.clock.monotonic()));
    }

    /// Starts batches of this kind, up to `limit` in each lane.
    pub(super) fn start_batches(self: &Arc<Self>, kind: Kind, limit: usize) {
        while let Some((lane, waiting)) = { self.lock().queue_of(kind).claim_batch(limit) } {
            let this = Arc::clone(self);
            let run = move || {
                // This is a pause that a shutdown cuts short. More commands may arrive for the batch meanwhile.
                if waiting == 1 {
                    this.service.events.wait_for_stop(GATHER);
                }
                let batch = this.take_batch(kind, lane);
                this.start_queued();
                this.fetch_batch(kind, batch);
                this.lock().queue_of(kind).batch_finished(lane);
                this.start_queued();
            };
            if let Err(error) = self.threads.spawn("fetch-batch", run) {
                tracing::warn!(%error, "failed to start a thread; dropped fetch commands that the leader will resend");
                let batch = self.take_batch(kind, lane);
                let mut state = self.lock();
                for (replica, _) in &batch {
                    state.queue_of(kind).left_batch(*replica);
                }
                state.queue_of(kind).batch_finished(lane);
            }
        }
    }

    fn take_batch(&self, kind: Kind, lane: usize) -> Vec<(ReplicaId, schema::CopyChunk)> {
        let joins = joins(self.service.store.is_packing());
        self.lock().queue_of(kind).take_batch(lane, joins)
    }

    fn fetch_batch(&self, kind: Kind, commands: Vec<(ReplicaId, schema::CopyChunk)>) {
        let mut pending = VecDeque::new();
        for (replica, command) in commands {
            match self.prepare(replica, command) {
                Some(mut fetch) => {
                    fetch.join_batch();
                    // A fetch that produces a patch is opened at once, because opening may change its first request.
                    let is_open = fetch.is_patch();
                    let opened = if is_open { fetch.open() } else { Ok(()) };
                    match opened {
                        Ok(()) => pending.push_back(Member { fetch, is_open }),
                        Err(error) => self.leave_batch(kind, fetch, Err(error)),
                    }
                }
                None => self.lock().queue_of(kind).left_batch(replica),
            }
        }
        let mut round_max = BATCH_MAX;
        while let Some(source) = pending.front().map(|member| member.fetch.source().to_owned()) {
            let count =
                pending.iter().take(round_max).take_while(|member| member.fetch.source() == source).count();
            let unfinished = self.run_round(kind, &source, pending.drain(..count).collect());
            for member in unfinished.into_iter().rev() {
                pending.push_front(member);
            }
            round_max = LATER_ROUND_MAX;
        }
    }

    /// Reads one piece for each member, and publishes the complete copies. Returns the members that need more.
    fn run_round(&self, kind: Kind, source: &str, members: Vec<Member>) -> Vec<Member> {
        let pieces = self.read_pieces(source, &members);
        let bytes = pieces.iter().flatten().map(|(_, bytes)| bytes.len() as u64).sum();
        self.service.counters.fetched_bytes.add(bytes);
        let mut complete = Vec::new();
        let mut unfinished = Vec::new();
        for (mut member, piece) in members.into_iter().zip(pieces) {
            match member.take(piece) {
                Ok(true) => complete.push(member.fetch),
                Ok(false) => unfinished.push(member),
                Err(error) => self.leave_batch(kind, member.fetch, Err(error)),
            }
        }
        let results = self.publish(kind, &mut complete);
        for (fetch, result) in complete.into_iter().zip(results) {
            self.leave_batch(kind, fetch, result);
        }
        if kind == Kind::SmallRepair {
            self.pause(self.spend(bytes));
        }
        unfinished
    }

    /// Publishes complete copies together. Those of repair wait for one turn at their disk.
    fn publish(&self, kind: Kind, complete: &mut [Fetch]) -> Vec<Result<(), FetchError>> {
        let store = &self.service.store;
        let pool = complete.first().and_then(|first| self.service.pools.get(first.disk()));
        // The most urgent priority sorts first.
        let highest_priority = complete.iter().map(Fetch::priority).min();
        if let (Kind::SmallRepair, Some(pool), Some(priority)) = (kind, pool, highest_priority) {
            let ticket = Ticket::transfer(Owner::Background(priority));
            if let Ok(results) = pool.run_in_turn(ticket, || Fetch::publish_all(store, complete)) {
                return results;
            }
        }
        // Two cases take no turn: an import, whose copies may be on any disk, and a repair whose pool has stopped.
        Fetch::publish_all(store, complete)
    }

    fn read_pieces(&self, source: &str, members: &[Member]) -> Vec<Piece> {
        let mux = match self.connection(source) {
            Ok(mux) => mux,
            Err(why) => {
                // This makes the leader take the source for unreachable.
                let action = "connect to";
                let peer = || source.to_owned();
                let failed = || TransportError::Io {
                    action,
                    peer: peer(),
                    source: std::io::Error::other(why.clone()),
                };
                return members.iter().map(|_| Err(failed().into())).collect();
            }
        };
        // The source allows a connection only a few zero-copy replies in flight. With `verify`, it replies from memory.
        let request = |member: &Member| pb::ReadChunkRequest { verify: true, ..member.fetch.request() };
        let pieces = mux.call_all_for_payload(&members.iter().map(request).collect::<Vec<_>>(), CALL_TIMEOUT);
        if pieces.iter().any(|piece| matches!(piece, Err(CallError::Transport(_)))) {
            mux.close();
        }
        pieces
    }

    fn leave_batch(&self, kind: Kind, fetch: Fetch, ended: Result<(), FetchError>) {
        let copy = fetch.replica();
        let length = fetch.length();
        match ended {
            Ok(()) => {
                self.service.counters.fetches_done.add(1);
                tracing::debug!(%copy, length, source = fetch.source(), "copy fetched");
            }
            Err(error) => self.count_failure(copy, &error),
        }
        drop(fetch);
        self.lock().queue_of(kind).left_batch(copy);
    }

    fn connection(&self, address: &str) -> Result<Arc<Mux>, String> {
        if self.lock().stopping {
            return Err("this server is stopping".into());
        }
        let timeout = CONNECT_TIMEOUT + 2 * self.service.round_trip.get();
        let connect = || {
            let connected = Mux::connect(address, &self.caller, timeout, |_, _| ());
            connected.map(|(mux, _)| mux).map_err(|error| error_chain(&error))
        };
        let connection = self.sources.get(address, self.service.clock.monotonic());
        connection.get_or_init(connect).clone()
    }
}

impl Member {
    /// Processes the reply to its request. Returns whether the copy is complete.
    fn take(&mut self, piece: Piece) -> Result<bool, FetchError> {
        let (reply, bytes) = match piece {
            Ok(piece) => piece,
            Err(error) if self.fetch.fall_back(&error) => return Ok(false),
            Err(error) => return Err(self.fetch.source_failed(error)),
        };
        if !self.is_open {
            self.is_open = true;
            self.fetch.open()?;
        }
        self.fetch.take(&reply, &bytes)
    }
}
