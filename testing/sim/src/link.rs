//! A chunkserver's link to a master: sends the messages that the production [`HeartbeatState`] produces and executes the master's
//! commands. It also reports its actions on copies to the simulator, which checks them against the repair invariants.

mod bugs;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use mooseng_chunkserver::{ChunkEngine, Deliveries, Fetch, HeartbeatState, MasterMessage, Request};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, ServerId};
use prost::Message as _;

use crate::bug::Bug;
use crate::clock::MachineClock;
use crate::invariants::{CopyEvent, Quarantined};
use crate::server::now;
use crate::task::{ChunkRequest, Port, Race};

const HEARTBEAT: Duration = Duration::from_millis(300);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// For an injected bug: a timeout that suffices only within a region.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(15);

/// Concurrent fetches in a stretched cluster.
const FETCHERS: usize = 4;

/// The fetches of a stretched cluster. They take too long to run between two heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Fetches {
    waiting: VecDeque<((u64, u32), Fetch)>,
    /// The chunk and shard index of every waiting or running fetch.
    accepted: BTreeSet<(u64, u32)>,
}

/// The chunkserver state that a link to a master needs.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) port: Port,
    pub(crate) engine: Rc<ChunkEngine>,
    pub(crate) clock: Rc<RefCell<MachineClock>>,
    pub(crate) master: u64,
    /// The region that the server reports, in a stretched cluster.
    pub(crate) region: Option<&'static str>,
    pub(crate) fetches: Rc<RefCell<Fetches>>,
    pub(crate) bug: Option<Bug>,
    /// For an injected bug: the first master that requested a copy of each chunk. Shared by all servers.
    pub(crate) first_requester: Rc<RefCell<BTreeMap<ChunkId, u64>>>,
    /// Shards that a server has encoded incorrectly, each at most once. Shared by all servers.
    pub(crate) misencoded: Rc<RefCell<BTreeSet<ReplicaId>>>,
}

impl Link {
    /// Sends pending messages and executes commands, forever.
    pub(crate) async fn run(self) {
        let mut tasks: Vec<Pin<Box<dyn Future<Output = ()>>>> = vec![Box::pin(self.clone().report())];
        for _ in self.region.iter().flat_map(|_| 0..FETCHERS) {
            tasks.push(Box::pin(self.clone().run_fetches()));
        }
        Race::new(tasks).await;
    }

    async fn run_fetches(self) {
        loop {
            let next = || self.fetches.borrow_mut().waiting.pop_front().map_or(Poll::Pending, Poll::Ready);
            let (replica, fetch) = std::future::poll_fn(|_| next()).await;
            self.fetch(fetch).await;
            self.fetches.borrow_mut().accepted.remove(&replica);
        }
    }

    /// Executes a command. In a stretched cluster, a fetch is queued unless it is already in progress.
    async fn handle_command(&self, server: ServerId, kind: u16, body: &Bytes) {
        let is_queued = self.region.is_some() && kind == pb::CopyChunk::KIND;
        let command = is_queued.then(|| pb::CopyChunk::decode(body.clone()).ok()).flatten();
        let replica = command.map(|command| (command.chunk, command.part));
        if replica.is_some_and(|replica| self.fetches.borrow().accepted.contains(&replica)) {
            return;
        }
        match (self.execute(server, kind, body), replica) {
            (Some(fetch), Some(replica)) => {
                let mut fetches = self.fetches.borrow_mut();
                fetches.accepted.insert(replica);
                fetches.waiting.push_back((replica, fetch));
            }
            (Some(fetch), None) => self.fetch(fetch).await,
            (None, _) => {}
        }
    }

    async fn report(self) {
        let mut heartbeat = HeartbeatState::default();
        let mut server = ServerId::from_raw(0);
        loop {
            if let Err(error) = self.send_pending(&mut heartbeat, &mut server).await {
                if matches!(error, CallError::Transport(_)) {
                    self.port.hang_up(self.master);
                }
                heartbeat = HeartbeatState::default();
            }
            self.port.sleep(HEARTBEAT).await;
            heartbeat.start_round();
        }
    }

    async fn send_pending(
        &self,
        heartbeat: &mut HeartbeatState,
        server: &mut ServerId,
    ) -> Result<(), CallError> {
        let (port, reporter) = (&self.port, self.engine.reporter());
        loop {
            while let Some((_, kind, body)) = port.next_push() {
                self.handle_command(*server, kind, &body).await;
            }
            match heartbeat.next(reporter) {
                MasterMessage::Register(mut request) => {
                    request.region = self.region.unwrap_or_default().into();
                    let reply = port.call_master(self.master, &request, CALL_TIMEOUT).await;
                    if let Ok(reply) = &reply {
                        *server = ServerId::from_raw(reply.server);
                    }
                    heartbeat.on_register_reply(reporter, reply)?;
                }
                MasterMessage::Beat(request) => {
                    heartbeat.on_heartbeat_reply(
                        reporter,
                        &port.call_master(self.master, &request, CALL_TIMEOUT).await?,
                    );
                }
                MasterMessage::Report(mut request) => {
                    self.hide_sketches(&mut request);
                    port.report_copy_event(CopyEvent::Verified(
                        ServerId::from_raw(request.server),
                        verified(&request),
                    ));
                    let request = heartbeat.extended_report(&request).unwrap_or_else(|| request.into());
                    let reported = port.call_master(self.master, &request, CALL_TIMEOUT).await;
                    heartbeat.on_report_result(reported.is_ok());
                    reported?;
                }
                MasterMessage::Wait => return Ok(()),
            }
        }
    }

    /// Executes a command from a master.
    fn execute(&self, server: ServerId, kind: u16, body: &Bytes) -> Option<Fetch> {
        let time = now(&self.clock, self.port.now());
        let quarantine = (kind == pb::QuarantineChunks::KIND)
            .then(|| pb::QuarantineChunks::decode(body.clone()).ok())
            .flatten();
        let before = quarantine.as_ref().map(|_| (self.engine.copies(), self.engine.packed_copies()));
        let (kind, body) = self.distort_command(server, kind, body)?;
        let in_doubt = || self.engine.copies().iter().filter(|(.., in_doubt)| *in_doubt).count();
        let doubted = if kind == pb::SettleChunk::KIND { in_doubt() } else { 0 };
        let fetch = self.engine.execute_command(time, kind, &body);
        if doubted > 0 && in_doubt() < doubted {
            self.port.report_copy_event(CopyEvent::ReconciledInDoubt);
        }
        if let (Some(command), Some((before, packed))) = (quarantine, before) {
            let after = self.engine.copies();
            let gone = before.into_iter().filter(|(part, ..)| after.iter().all(|(left, ..)| left != part));
            let copies: Vec<_> = gone.map(|(part, version, _)| (part, version)).collect();
            if !copies.is_empty() {
                let kept = self.in_quarantine(time.unix_s + command.keep_s);
                self.port.report_copy_event(CopyEvent::Quarantined(Quarantined {
                    server,
                    copies,
                    keep_s: command.keep_s,
                    kept,
                    packed: packed.iter().map(|copy| copy.replica).collect(),
                }));
            }
        }
        fetch
    }

    /// Returns the copies that stay in quarantine at least until this second.
    fn in_quarantine(&self, until_unix_s: u64) -> Vec<(ReplicaId, ChunkVersion)> {
        let time = now(&self.clock, self.port.now());
        let mut request = pb::ListQuarantineRequest::default();
        let mut kept = Vec::new();
        loop {
            let body = request.encode_to_vec().into();
            let reply = self.engine.administer(time, pb::ListQuarantineRequest::KIND, &body).ok();
            let Some(reply) = reply.and_then(|body| pb::ListQuarantineReply::decode(body).ok()) else {
                return kept;
            };
            let long = reply.copies.iter().filter(|copy| copy.until_unix_s >= until_unix_s);
            kept.extend(long.filter_map(|copy| {
                let index = u8::try_from(copy.index).ok()?;
                let part = ReplicaId::new(ChunkId::from_raw(copy.chunk), index)?;
                Some((part, ChunkVersion::from_raw(copy.version)))
            }));
            request.after = reply.copies.last().cloned();
            if !reply.more {
                return kept;
            }
        }
    }

    /// Fetches a copy. If the fetch fails, the master requests it again.
    async fn fetch(&self, mut fetch: Fetch) {
        let stale = self.find_stale_source(&fetch).await;
        let is_misencoded = self.misencodes(&fetch);
        loop {
            let mut request = fetch.request();
            let mut source = fetch.source().to_owned();
            if let Some((address, token)) = &stale {
                (request.token, request.version, request.whole) = (token.clone(), 0, false);
                source.clone_from(address);
            }
            if is_misencoded {
                request.made_length = request.made_length.min(1 << 20);
            }
            // The shard that the fetched one is mistaken for.
            let taken_for =
                (self.bug == Some(Bug::WrongShard) && request.data_parts > 0 && request.part == 1)
                    .then(|| ReplicaId::new(ChunkId::from_raw(request.chunk), 1))
                    .flatten();
            request.part += u32::from(taken_for.is_some());
            let wanted = fetch.request().version;
            let request = ChunkRequest::new(Request::Read(request));
            let timeout = if self.bug == Some(Bug::LocalFetchTimeout) { LOCAL_TIMEOUT } else { CALL_TIMEOUT };
            let answer = self.port.call_server(&source, request, timeout).await;
            let read = match answer {
                Ok(Some(read)) => read,
                Ok(None) => return,
                Err(error) if fetch.fall_back(&error) => continue,
                Err(error) => {
                    fetch.source_failed(error);
                    return;
                }
            };
            let small = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
            let reply = pb::ReadChunkReply {
                version: if stale.is_some() { wanted } else { read.version },
                copy_length: small(read.copy_length),
                offset: small(read.offset),
                checksums: match taken_for {
                    Some(part) => checksum::of_range(part, read.offset, &read.bytes),
                    None => read.checksums,
                },
            };
            let before = fetch.received_bytes();
            let Ok(is_whole) = fetch.take(&reply, &read.bytes) else { return };
            self.deliver(fetch.deliveries()).await;
            if is_whole {
                return;
            }
            let pause = fetch.time_for(fetch.received_bytes() - before);
            if !pause.is_zero() {
                self.port.sleep(pause).await;
            }
        }
    }

    async fn deliver(&self, deliveries: &mut Deliveries) {
        while let Some(delivery) = deliveries.pop() {
            let request = ChunkRequest {
                what: Request::Deliver(delivery.request.clone()),
                payload: delivery.bytes.clone(),
            };
            if let Err(error) = self.port.call_server(&delivery.address, request, CALL_TIMEOUT).await {
                deliveries.failed(&delivery, &error);
            }
        }
    }
}

/// Returns the copies that a report marks as verified.
fn verified(report: &pb::ChunkReportRequest) -> Vec<(ReplicaId, ChunkVersion)> {
    let verified = report.chunks.iter().filter(|copy| copy.verified);
    let copy = |copy: &pb::CopyStatus| {
        let part = ReplicaId::new(ChunkId::from_raw(copy.chunk), u8::try_from(copy.part).ok()?)?;
        Some((part, ChunkVersion::from_raw(copy.version)))
    };
    verified.filter_map(copy).collect()
}
