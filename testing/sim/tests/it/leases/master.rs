//! The masters as one party: the production core, with a one-member group and an instantaneous disk. The next leader is
//! a new core with the log but none of its predecessor's memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mooseng_env::Entropy;
use mooseng_master::core::{ConnId, CoreConfig, Effect, GroupConfig, Limits, MasterCore, Now, ServiceConfig};
use mooseng_master::group::{self, Peer};
use mooseng_master::raft::Recovered;
use mooseng_master::service;
use mooseng_meta::{Member, Membership, MemoryStore, MetaState, MetaStore};
use mooseng_protocol::frame::{self, Header};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::token::TokenKey;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, ClusterId, FileKind, FileName, MasterId};
use prost::Message as _;

use super::actor::Actor;
use super::checker::Namespace;
use super::{DIRECTORIES, FIRST_MODE, NAME, wall};

/// Silent sessions end after this time: later than read leases do.
const SESSION: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(100);
/// The connection that creates the directories before there are clients.
const SETUP_CONN: usize = 2;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Event {
    /// A frame from this client.
    Request(usize, Bytes),
    /// The client's connection closed; it may open another.
    Closed(usize),
    /// Another master leads.
    Elected,
    /// So many milliseconds pass.
    Passed(u32),
}

/// The masters' output and state.
#[derive(PartialEq, Debug)]
pub(super) struct Output {
    /// Frames, each with its recipient.
    pub(super) messages: Vec<(usize, Bytes)>,
    pub(super) namespace: Namespace,
}

/// A constant entropy source.
#[derive(Debug)]
struct ConstantEntropy;

impl Entropy for ConstantEntropy {
    fn fill(&self, into: &mut [u8]) {
        into.fill(7);
    }
}

pub(super) struct Master {
    core: MasterCore,
    store: Arc<dyn MetaStore>,
    log: Recovered,
    now: Duration,
    /// Whether rows are written to the store. Otherwise they stay in memory and the next leader replays the whole log.
    writes_rows: bool,
    /// The numbers of the clients' connections rise by [`CONNS`] with each new one.
    conns: [usize; 3],
}

const CONNS: usize = 3;

fn lead(store: &Arc<dyn MetaStore>, log: &Recovered, now: Duration) -> MasterCore {
    let address = || "m1:1".to_owned();
    let id = MasterId::from_raw(1);
    let group = GroupConfig {
        region: String::new(),
        rtt_max: Duration::ZERO,
        id,
        name: address(),
        address: address(),
        peers: vec![Peer { id: 1, name: address(), address: address() }],
        heartbeat: Duration::from_millis(50),
        election: Duration::from_millis(250),
        log_keep_bytes: 1 << 20,
        levels: SUPPORTED,
        lost_group: false,
    };
    let cluster = ClusterId::from_bytes([1; 16]);
    let service = ServiceConfig { cluster, copies: 1, session_timeout: SESSION, repair: Limits::default() };
    let state = MetaState::open(Arc::clone(store), CellId::ROOT).unwrap();
    let entropy: Arc<dyn Entropy> = Arc::new(ConstantEntropy);
    let config = CoreConfig { group, desk: service };
    MasterCore::new(&config, TokenKey::new(&[0; 32]), (state, log.clone()), Vec::new(), now, &entropy)
}

/// A master's initial state: a one-member group and two empty directories.
pub(super) struct Bootstrap {
    store: Arc<dyn MetaStore>,
    log: Recovered,
}

impl Bootstrap {
    pub(super) fn new() -> Self {
        let store: Arc<dyn MetaStore> = Arc::new(MemoryStore::new());
        let mut state = MetaState::open(Arc::clone(&store), CellId::ROOT).unwrap();
        let (id, name, address) = (MasterId::from_raw(1), "m1".to_owned(), "m1:1".to_owned());
        let member = Member { id, name, address, voter: true, wants_vote: true };
        state.bootstrap(1, 1, Membership { epoch: 1, members: vec![member] });
        store.write(&state.freeze().unwrap());
        let log = Recovered { purged: (1, 1), ..Recovered::default() };
        let mut master = Master::new(&Self { store, log });
        master.make_directories();
        master.core.flush(master.now);
        master.perform();
        let last = master.log.entries.last().unwrap();
        let (purged, hard_state) = ((last.index, last.term), master.log.hard_state);
        assert_eq!(master.core.state().applied_index(), last.index);
        Self { store: master.store, log: Recovered { purged, hard_state, entries: Vec::new() } }
    }
}

impl Master {
    /// Returns a master that has led for a few seconds.
    pub(super) fn new(Bootstrap { store, log }: &Bootstrap) -> Self {
        let (core, now) = (lead(store, log, Duration::ZERO), Duration::ZERO);
        let (store, log) = (Arc::clone(store), log.clone());
        let mut master = Self { core, store, log, now, conns: [0, 1, SETUP_CONN], writes_rows: false };
        master.quiesce();
        master.pass(Duration::from_secs(2));
        master
    }

    fn make_directories(&mut self) {
        self.writes_rows = true;
        let open = pb::OpenSessionRequest { client_id: vec![9; 16].into(), ..Default::default() };
        let session = self.setup_call(&open).session;
        for (seq, inode) in (1..).zip(DIRECTORIES) {
            let create = pb::CreateRequest {
                meta: Some(pb::RequestMeta { session, seq, acked_below: seq }),
                parent: 1,
                name: seq.to_string().into(),
                kind: FileKind::Directory.raw().into(),
                mode: FIRST_MODE.into(),
                ..Default::default()
            };
            assert_eq!(self.setup_call(&create).attr.unwrap().inode, inode.raw());
        }
        let meta = Some(pb::RequestMeta { session, seq: 3, acked_below: 3 });
        self.setup_call(&pb::CloseSessionRequest { meta });
    }

    fn setup_call<R: Rpc>(&mut self, request: &R) -> R::Reply {
        let header = Header { kind: R::KIND, ..Header::default() };
        let messages = self.request(SETUP_CONN, header, request.encode_to_vec().into());
        let [(SETUP_CONN, frame)] = &messages[..] else {
            panic!("{} answers to {}", messages.len(), R::NAME)
        };
        let frame = frame::decode(&mut BytesMut::from(&frame[..])).unwrap().unwrap();
        assert_eq!(frame.header.flags, frame::FLAG_REPLY, "{}", R::NAME);
        R::Reply::decode(frame.body).unwrap()
    }

    fn time(&self) -> Now {
        Now { mono: self.now, wall: wall(self.now) }
    }

    fn pass(&mut self, time: Duration) -> Vec<(usize, Bytes)> {
        self.now += time;
        self.core.tick(self.time());
        self.perform()
    }

    /// Lets time pass until it serves.
    fn quiesce(&mut self) {
        while !self.core.node().may_serve_reads(self.now) || self.core.state().settings().is_none() {
            self.pass(TICK);
            assert!(self.now < Duration::from_secs(60), "the master does not start serving");
        }
        // It accepts changes once a tick has begun its timeline.
        self.pass(Duration::ZERO);
    }

    fn request(&mut self, client: usize, header: Header, body: Bytes) -> Vec<(usize, Bytes)> {
        let id = [client as u8 + 1; 16];
        let client_id = (client != SETUP_CONN).then_some(id);
        let from = Principal { client: client_id, ..Principal::internal(Role::Client, &client.to_string()) };
        self.core.request(self.time(), &from, ConnId::Framed(self.conns[client]), header, body);
        self.perform()
    }

    fn perform(&mut self) -> Vec<(usize, Bytes)> {
        let mut messages = Vec::new();
        loop {
            self.core.end_turn(self.time());
            let effects = self.core.take_effects();
            if effects.is_empty() {
                return messages;
            }
            for effect in effects {
                match effect {
                    Effect::Group(cell, group::Effect::Persist(batch)) => {
                        self.log.hard_state = batch.hard_state;
                        self.log.entries.extend(batch.entries);
                        self.core.persisted(cell, batch.number);
                    }
                    Effect::Desk(service::Effect::Frame(ConnId::Framed(conn), bytes))
                        if self.conns.contains(&conn) =>
                    {
                        messages.push((conn % CONNS, Bytes::copy_from_slice(&bytes)));
                    }
                    Effect::Group(cell, group::Effect::Flush(store, batch)) if self.writes_rows => {
                        store.write(&batch);
                        self.core.flushed(self.time(), cell);
                    }
                    _ => {}
                }
            }
        }
    }

    fn namespace(&self) -> Namespace {
        let (state, name) = (self.core.state(), FileName::parse(NAME).unwrap());
        let name_in =
            |directory| state.namespace().lookup(directory, &name).ok().map(|attr| attr.inode.raw());
        Namespace {
            names: DIRECTORIES.map(name_in),
            modes: DIRECTORIES.map(|directory| state.namespace().getattr(directory).unwrap().mode),
        }
    }
}

impl Actor for Master {
    type Event = Event;
    type Output = Output;

    fn handle(&mut self, event: &Event) -> Output {
        let messages = match event {
            Event::Request(client, frame) => {
                let frame = frame::decode(&mut BytesMut::from(&frame[..])).unwrap().unwrap();
                self.request(*client, frame.header, frame.body)
            }
            Event::Closed(client) => {
                self.core.closed(self.time(), ConnId::Framed(self.conns[*client]));
                self.conns[*client] += CONNS;
                self.perform()
            }
            Event::Elected => {
                self.core = lead(&self.store, &self.log, self.now);
                self.conns = self.conns.map(|conn| conn + CONNS);
                self.quiesce();
                Vec::new()
            }
            Event::Passed(ms) => self.pass(Duration::from_millis((*ms).into())),
        };
        Output { messages, namespace: self.namespace() }
    }
}
