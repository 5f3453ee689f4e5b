//! Reads the cell map, which lists the cells, their junctions and their masters. Any master answers from its own copy,
//! without a session or a leader, so the newest answer counts.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, Condvar};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::{CellId, FormatVersion, FsError};
use parking_lot::Mutex;

use super::dial;
use crate::Result;
use crate::common::interrupt;
use crate::pure::cell_map::CellMap;
use crate::pure::rpc::{MASTERS_MAX, Timers};
use crate::runtime::metrics::RpcMetrics;
use crate::runtime::wire;
use crate::runtime::wire::Identity;
use crate::runtime::workers::Workers;

/// How long the nearest master may take before the others are asked too, in addition to twice its last latency.
const HEAD_START: Duration = Duration::from_millis(50);
/// How often a waiting thread checks for an interrupt or the end.
const SLICE: Duration = Duration::from_millis(50);
/// Masters that are asked at once.
const REQUESTS_MAX: usize = 16;

/// The newest known map, and the connections to the masters.
#[derive(Debug)]
pub(crate) struct MapReader {
    shared: Arc<Shared>,
    workers: Workers,
}

#[derive(Debug)]
struct Shared {
    identity: Identity,
    configured: Vec<String>,
    region: String,
    metrics: Arc<RpcMetrics>,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    answered: Condvar,
}

#[derive(Debug, Default)]
struct State {
    map: Arc<CellMap>,
    /// Nearest first.
    peers: Vec<Peer>,
    /// The number of the latest refresh.
    round: u64,
    /// The latest round in which a master sent its map.
    answered_round: u64,
    is_closed: bool,
}

#[derive(Debug, Default)]
struct Peer {
    address: String,
    /// Only the nearest master's connection is kept.
    stream: Option<FrameStream>,
    /// `None` unless it has answered the last request with a current map.
    latency: Option<Duration>,
    is_busy: bool,
    /// The round in which its last completed request began.
    round: u64,
}

impl MapReader {
    pub(crate) fn new(
        masters: &[String],
        region: &str,
        identity: Identity,
        metrics: Arc<RpcMetrics>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let mut state = State::default();
        state.list_peers(masters);
        let state = Mutex::new(state);
        let configured = masters.to_vec();
        let shared = Arc::new(Shared {
            identity,
            configured,
            region: region.to_owned(),
            metrics,
            clock,
            state,
            answered: Condvar::default(),
        });
        let workers = Workers::new("cell-map", REQUESTS_MAX, 2 * MASTERS_MAX, &shared.identity.failure);
        Self { shared, workers }
    }

    /// Returns the newest known map.
    pub(crate) fn map(&self) -> Arc<CellMap> {
        Arc::clone(&self.shared.state.lock().map)
    }

    /// Asks the nearest master, and then all others, until an answer satisfies `suffices`. Returns whether one did.
    pub(crate) fn refresh(&self, suffices: impl Fn(&CellMap) -> bool) -> Result<bool> {
        let mut state = self.shared.state.lock();
        state.round += 1;
        let round = state.round;
        let latency = state.peers.first().and_then(|nearest| nearest.latency).unwrap_or_default();
        let widen_at = self.shared.clock.monotonic() + HEAD_START + 2 * latency;
        loop {
            if state.answered_round >= round && suffices(&state.map) {
                return Ok(true);
            }
            if state.is_closed || state.peers.iter().all(|peer| peer.round >= round) {
                return Ok(false);
            }
            self.shared.identity.failure.check()?;
            interrupt::check()?;
            // All masters are asked once one has completed without a sufficient answer, or the head start is over.
            let is_wide = state.peers.iter().any(|peer| peer.round >= round)
                || self.shared.clock.monotonic() >= widen_at;
            let count = if is_wide { usize::MAX } else { 1 };
            let current = state.round;
            for peer in state.peers.iter_mut().take(count).filter(|peer| !peer.is_busy && peer.round < round)
            {
                let shared = Arc::clone(&self.shared);
                let address = peer.address.clone();
                let stream = peer.stream.take();
                peer.is_busy = self.workers.try_submit(move || shared.ask(&address, stream, current));
                if !peer.is_busy {
                    // The request could not be submitted. It counts as completed, so that this round can end.
                    peer.round = current;
                }
            }
            self.shared.answered.wait_for(&mut state, SLICE);
        }
    }

    /// Ends all requests and joins the threads.
    pub(crate) fn close(&self) {
        self.shared.state.lock().is_closed = true;
        self.workers.close();
    }
}

impl Shared {
    /// Asks one master for its map, merges the answer into the state, and wakes the waiting callers.
    fn ask(&self, address: &str, kept: Option<FrameStream>, round: u64) {
        // A master that has restarted has closed the kept connection, so a failure on it is retried on a new one.
        let reused = kept.and_then(|stream| self.request(address, Some(stream)).ok());
        let answer = reused.map_or_else(|| self.request(address, None), Ok);
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        let mut stream = None;
        let mut latency = None;
        match answer
            .map(|(stream, reply, took)| (stream, CellMap::from_wire(reply, now.saturating_sub(took)), took))
        {
            Ok((used, Ok(mut map), took)) if map.supersedes(&state.map) => {
                map.absorb(&state.map);
                let known = |other: &str| state.peers.iter().find(|peer| peer.address == other)?.latency;
                map.choose_members(&state.map, &self.region, |master| {
                    if master == address { Some(took) } else { known(master) }
                });
                stream = if map.has_cells() { Some(used) } else { None };
                latency = Some(took);
                state.map = Arc::new(map);
                state.answered_round = state.answered_round.max(round);
            }
            Ok((_, Ok(map), _)) => {
                tracing::debug!(address, "taking only the reports of an outdated cell map");
                Arc::make_mut(&mut state.map).absorb(&map);
            }
            Ok((_, Err(error), _)) => tracing::warn!(address, %error, "ignoring a malformed cell map"),
            // A master of an earlier release refuses the request. It cannot be in a cluster with cells, so its refusal
            // confirms a map without any.
            Err(CallError::Refused(_)) if !state.map.has_cells() => {
                state.answered_round = state.answered_round.max(round)
            }
            Err(error) => tracing::debug!(address, %error, "failed to read the cell map"),
        }
        if let Some(peer) = state.peers.iter_mut().find(|peer| peer.address == address) {
            *peer = Peer { address: address.to_owned(), stream, latency, is_busy: false, round };
        }
        state.list_peers(&[self.configured.clone(), self.identity.credentials.remembered.learned()].concat());
        drop(state);
        self.answered.notify_all();
    }

    /// Returns the connection, the reply and the round-trip time.
    fn request(
        &self,
        address: &str,
        stream: Option<FrameStream>,
    ) -> std::result::Result<(FrameStream, pb::CellMap, Duration), CallError> {
        let deadline = self.clock.monotonic() + Timers::FIRST_CONTACT.connect();
        let keep_waiting = || self.clock.monotonic() < deadline && !self.state.lock().is_closed;
        let mut stream = if let Some(stream) = stream {
            stream
        } else {
            let caller = self.identity.caller_of_masters(0, 0);
            let (stream, hello) = self
                .metrics
                .pass::<pb::Hello, _>(address, || dial::dial(address, &caller, SLICE, keep_waiting))?;
            if hello.level_highest < FormatVersion::CELLS.raw().into() {
                return Err(FsError::NotSupported.into());
            }
            stream
        };
        let sent = self.clock.monotonic();
        let reply =
            wire::call(&self.metrics, &mut stream, &pb::ListCellsRequest::default(), SLICE, keep_waiting)?;
        Ok((stream, reply, self.clock.monotonic().saturating_sub(sent)))
    }
}

impl State {
    /// Lists the configured masters and those of the root cell, nearest first.
    fn list_peers(&mut self, configured: &[String]) {
        let members = self.map.cell(CellId::ROOT).into_iter().flat_map(|root| &root.masters);
        let addresses: Vec<&String> =
            configured.iter().chain(members.take(MASTERS_MAX).map(|master| &master.address)).collect();
        self.peers.retain(|peer| addresses.contains(&&peer.address));
        for address in addresses {
            if !self.peers.iter().any(|peer| peer.address == *address) {
                self.peers.push(Peer { address: address.clone(), ..Peer::default() });
            }
        }
        self.peers.sort_by_key(|peer| peer.latency.unwrap_or(Duration::MAX));
        for peer in self.peers.iter_mut().skip(1) {
            peer.stream = None;
        }
    }
}
