//! A master fixture for unit tests.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mooseng_env::{Entropy, SystemEntropy};
use mooseng_meta::{MemoryStore, MetaState};
use mooseng_protocol::frame::{self, FLAG_ERROR, Header};
use mooseng_protocol::health::{self, Finding, Replies};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, ClusterId, FormatVersions, TimeNs};
use prost::Message as _;

use super::{ConnId, CoreConfig, Effect, GroupConfig, Limits, MasterCore, Now, ServiceConfig};
use crate::group::testing::{NOW, config};
use crate::raft::{HardState, Recovered};
use crate::{group, service};

/// Returns the service configuration for tests.
pub(crate) fn service_config() -> ServiceConfig {
    let cluster = ClusterId::from_bytes([1; 16]);
    ServiceConfig { cluster, copies: 2, session_timeout: Duration::from_secs(5), repair: Limits::default() }
}

/// Returns a core with an empty store.
pub(crate) fn core(group: GroupConfig, recovered: Recovered) -> MasterCore {
    let state = MetaState::open(Arc::new(MemoryStore::new()), CellId::ROOT).unwrap();
    core_of(group, (state, recovered), NOW.mono)
}

fn core_of(group: GroupConfig, root: (MetaState, Recovered), now: Duration) -> MasterCore {
    let key = TokenKey::new(&[0; 32]);
    let entropy: Arc<dyn Entropy> = Arc::new(SystemEntropy);
    let config = CoreConfig { group, desk: service_config() };
    MasterCore::new(&config, key, root, Vec::new(), now, &entropy)
}

/// Returns the frame that an effect sends, if any.
pub(crate) fn frame_of(effect: Effect) -> Option<(ConnId, frame::Frame)> {
    let Effect::Desk(service::Effect::Frame(conn, bytes)) = effect else { return None };
    Some((conn, frame::decode(&mut BytesMut::from(&bytes[..])).unwrap().unwrap()))
}

/// Returns a principal with this role.
pub(crate) fn principal(role: Role) -> Principal {
    Principal::internal(role, role.name())
}

/// Returns the connection with this number.
pub(crate) fn framed(number: u64) -> ConnId {
    ConnId::Framed(usize::try_from(number).unwrap())
}

/// Returns the number of a connection.
pub(crate) fn number(conn: ConnId) -> u64 {
    match conn {
        ConnId::Framed(number) => number as u64,
        ConnId::Facade(number) => panic!("request {number} of the facade"),
    }
}

/// The serving leader of a single-master group, with disk I/O that completes immediately.
pub(crate) struct Leader {
    pub(crate) core: MasterCore,
    pub(crate) now: Now,
    /// How far the wall clock is ahead, in seconds.
    pub(crate) ahead_s: i64,
    /// Frames that were not replies.
    pub(crate) pushed: Vec<(ConnId, frame::Frame)>,
    /// Connections that it has closed.
    pub(crate) cut: Vec<ConnId>,
    /// The writes to its log, each of which is a sync.
    pub(crate) appends: u64,
}

impl Leader {
    pub(crate) fn new() -> Self {
        Self::with(core(config(1), Recovered::default()))
    }

    /// Creates a leader whose cluster was bootstrapped by a master with these format versions.
    pub(crate) fn bootstrapped_by(levels: FormatVersions) -> Self {
        Self::with(core(GroupConfig { levels, ..config(1) }, Recovered::default()))
    }

    /// Creates a leader from a core, which may have a recovered log.
    pub(crate) fn with(core: MasterCore) -> Self {
        let mut leader = Self { core, now: NOW, ahead_s: 0, pushed: Vec::new(), cut: Vec::new(), appends: 0 };
        while leader.core.groups.root().must_serve_reads(leader.now.mono).is_err() {
            leader.pass(MasterCore::next_tick());
            assert!(leader.now.mono < Duration::from_secs(60), "it does not serve");
        }
        // Let the workers finish their initial work.
        leader.pass(Duration::from_millis(200));
        leader
    }

    /// Restarts this leader from its store, which must have been flushed. It serves once time has passed.
    pub(crate) fn restarted(self) -> Self {
        let config = self.core.groups.root().config().clone();
        self.restarted_with(config)
    }

    /// Like [`Leader::restarted`], with another configuration.
    pub(crate) fn restarted_with(self, config: GroupConfig) -> Self {
        let state = MetaState::open(Arc::clone(self.core.state().store()), CellId::ROOT).unwrap();
        let commit = state.applied_index();
        let term = self.core.node().term();
        let hard_state = HardState { term, vote: 0, commit };
        let recovered = Recovered { hard_state, purged: (commit, term), entries: Vec::new() };
        let core = core_of(config, (state, recovered), self.now.mono);
        Self { core, ..self }
    }

    /// Advances time tick by tick. Returns the replies sent meanwhile.
    pub(crate) fn pass(&mut self, time: Duration) -> Vec<(ConnId, frame::Frame)> {
        let until = self.now.mono + time;
        let mut replies = Vec::new();
        while self.now.mono < until {
            self.now.mono += MasterCore::next_tick();
            let passed = i64::try_from((self.now.mono - NOW.mono).as_nanos()).unwrap();
            self.now.wall = TimeNs::from_raw(NOW.wall.raw() + passed + self.ahead_s * 1_000_000_000);
            self.core.tick(self.now);
            self.core.catch_up(self.now);
            replies.extend(self.perform());
        }
        replies
    }

    fn perform(&mut self) -> Vec<(ConnId, frame::Frame)> {
        let mut replies = Vec::new();
        loop {
            self.core.end_turn(self.now);
            let effects = self.core.take_effects();
            if effects.is_empty() {
                return replies;
            }
            for effect in effects {
                match effect {
                    Effect::Group(_, group::Effect::Persist(batch)) => {
                        self.appends += u64::from(!batch.entries.is_empty());
                        self.core.persisted(CellId::ROOT, batch.number)
                    }
                    Effect::Group(_, group::Effect::Flush(store, batch)) => {
                        store.write(&batch);
                        self.core.flushed(self.now, CellId::ROOT);
                    }
                    Effect::Desk(service::Effect::Cut(conn)) => self.cut.push(conn),
                    effect => {
                        let Some((conn, frame)) = frame_of(effect) else { continue };
                        let pushed = frame.header.flags & frame::FLAG_PUSH != 0;
                        if pushed { self.pushed.push((conn, frame)) } else { replies.push((conn, frame)) }
                    }
                }
            }
        }
    }

    /// Sends a request over connection `conn` and waits for the reply.
    pub(crate) fn call<R: Rpc>(&mut self, conn: u64, request: &R) -> Result<R::Reply, CallError> {
        let mut replies = self.send(conn, 1, request);
        for _ in 0..200 {
            if replies.is_empty() {
                replies = self.pass(MasterCore::next_tick());
            }
        }
        let [(_, frame)] = &replies[..] else { panic!("{} replies to {}", replies.len(), R::NAME) };
        Self::read::<R>(frame)
    }

    /// Sends a request with this number over connection `conn`. Returns the immediate replies to it and to other
    /// requests.
    pub(crate) fn send<R: Rpc>(
        &mut self,
        conn: u64,
        number: u64,
        request: &R,
    ) -> Vec<(ConnId, frame::Frame)> {
        self.send_with(conn, Header { kind: R::KIND, request: number, ..Header::default() }, request)
    }

    /// Sends a request with this header.
    pub(crate) fn send_with<R: Rpc>(
        &mut self,
        conn: u64,
        header: Header,
        request: &R,
    ) -> Vec<(ConnId, frame::Frame)> {
        self.send_as(&principal(R::SENDERS[0]), conn, header, request)
    }

    /// Sends a request as this principal. The other methods use a role that may send the request.
    pub(crate) fn send_as<R: Rpc>(
        &mut self,
        from: &Principal,
        conn: u64,
        header: Header,
        request: &R,
    ) -> Vec<(ConnId, frame::Frame)> {
        self.core.request(self.now, from, framed(conn), header, request.encode_to_vec().into());
        self.perform()
    }

    /// Decodes a reply.
    pub(crate) fn read<R: Rpc>(frame: &frame::Frame) -> Result<R::Reply, CallError> {
        if frame.header.flags & FLAG_ERROR != 0 {
            return Err(CallError::from_reply(pb::ErrorReply::decode(frame.body.clone()).unwrap()));
        }
        Ok(R::Reply::decode(frame.body.clone()).unwrap())
    }

    /// Returns what `mooseng health` would report.
    pub(crate) fn health(&mut self) -> Vec<Finding> {
        let status = self.call(99, &pb::ClusterStatusRequest {}).unwrap();
        let chunks = self.call(99, &schema::ChunkHealthRequest {}).unwrap();
        findings(&status, &chunks, &self.call(99, &pb::ListRegionsRequest {}).unwrap())
    }

    /// Returns the messages of the events of one kind.
    pub(crate) fn events(&mut self, kind: &str) -> Vec<String> {
        let events = self.call(99, &pb::ListEventsRequest::default()).unwrap().events;
        events.into_iter().filter(|event| event.kind == kind).map(|event| event.message).collect()
    }

    /// Opens a session over the connection numbered `client`.
    pub(crate) fn open(&mut self, client: u8) -> u64 {
        let request = pb::OpenSessionRequest { client_id: vec![client; 16].into(), ..Default::default() };
        self.call(client.into(), &request).unwrap().session
    }

    /// Registers a chunkserver over connection `100 + number`.
    pub(crate) fn serve_chunks(&mut self, number: u8) -> u32 {
        let disk = pb::DiskStatus { total_bytes: 1 << 40, free_bytes: 1 << 40, ..Default::default() };
        let request = pb::RegisterServerRequest {
            uuid: vec![number; 16].into(),
            address: format!("s{number}:1"),
            disks: vec![disk],
            ..Default::default()
        };
        self.call(100 + u64::from(number), &request).unwrap().server
    }
}

/// Returns what `mooseng health` makes of a leader's replies.
pub(crate) fn findings(
    status: &pb::ClusterStatusReply,
    totals: &schema::ChunkHealthReply,
    regions: &pb::RegionsReply,
) -> Vec<Finding> {
    let chunks = &totals.clone().into();
    let replies = Replies {
        status,
        chunks: Some(chunks),
        classes: None,
        cells: None,
        regions: Some(regions),
        now_unix_s: 0,
    };
    health::findings_with(&replies, Some(totals))
}

/// Asserts that a condition has appeared. The suite `health` counts the conditions that are named in calls of this
/// function as tested.
#[track_caller]
pub(crate) fn assert_provoked(id: &str, before: &[Finding], after: &[Finding]) {
    assert!(health::condition(id).is_some(), "{id} is not in the catalogue");
    assert!(before.iter().all(|finding| finding.id != id), "{id} was reported before: {before:?}");
    assert!(after.iter().any(|finding| finding.id == id), "{id} is not reported: {after:?}");
    assert!(
        after.iter().all(|finding| health::condition(&finding.id).is_some()),
        "one is not in the catalogue: {after:?}"
    );
}
