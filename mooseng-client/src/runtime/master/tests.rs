//! Tests of the master client against mock masters, with real sockets and scripted replies.

use std::cell::Cell;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use mooseng_env::stoppable_clock::StoppableClock;
use mooseng_env::{SystemEntropy, nonce};
use mooseng_protocol::frame::{FLAG_ERROR, FLAG_REPLY, Header};
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Mux, Socket};

use super::attempts::CallOutcome;
use super::*;
use crate::common::config::ClientConfig;
use crate::pure::rpc::Kind;
use crate::runtime::meta_cache::SharedCache;

const CLUSTER_KEY: [u8; 32] = [7; 32];
/// Only a step that hangs takes this long.
const LIMIT: Duration = Duration::from_secs(30);
/// Long enough for the next round of probes, and far below the timeout of an attempt.
const PROBE_STEP: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    Target,
    /// Replies without a leader hint.
    Follows,
    /// Names another leader in its handshakes.
    Redirects,
    /// Accepts requests and never replies.
    Frozen,
}

/// A mock master that replies by a rule and stops when dropped.
struct MockMaster {
    address: String,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    rule: Mutex<Rule>,
    open: Mutex<Vec<Arc<Socket>>>,
    stopped: std::sync::atomic::AtomicBool,
    requested_at: SyncSender<u16>,
}

impl MockMaster {
    /// Also returns a channel that receives the kind of each request.
    fn start(rule: Rule) -> (Self, Receiver<u16>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (requested_at, responded) = sync_channel(1000);
        let shared = Arc::new(Shared {
            rule: Mutex::new(rule),
            open: Mutex::default(),
            stopped: false.into(),
            requested_at,
        });
        let attr_reply = Arc::clone(&shared);
        let thread = std::thread::spawn(move || accept(&listener, &attr_reply));
        (Self { address, shared, thread: Some(thread) }, responded)
    }

    fn set(&self, rule: Rule) {
        *self.shared.rule.lock() = rule;
    }
}

impl Drop for MockMaster {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        drop(TcpStream::connect(&self.address));
        self.shared.open.lock().drain(..).for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
        self.thread.take().unwrap().join().unwrap();
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    let mut threads = Vec::new();
    for socket in listener.incoming() {
        if shared.stopped.load(Ordering::SeqCst) {
            break;
        }
        let socket = Arc::new(Socket::accepted(socket.unwrap()));
        shared.open.lock().push(Arc::clone(&socket));
        let shared = Arc::clone(shared);
        threads.push(std::thread::spawn(move || serve(socket, &shared)));
    }
    shared.open.lock().drain(..).for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
    threads.into_iter().for_each(|thread| thread.join().unwrap());
}

fn serve(socket: Arc<Socket>, shared: &Shared) {
    let mut stream = FrameStream::new(socket).unwrap();
    shared.requested_at.try_send(pb::Hello::KIND).ok();
    if *shared.rule.lock() == Rule::Frozen {
        // Block until the peer disconnects.
        drop(stream.reader().receive().and_then(|_| stream.reader().receive()));
        return;
    }
    let keys = Keyring::derive(&CLUSTER_KEY);
    let leader_address = if *shared.rule.lock() == Rule::Redirects { "dead" } else { "" }.to_owned();
    let reply = pb::HelloReply { leader_address, ..Default::default() };
    if stream.welcome(&keys, nonce(), |_| Ok(reply.clone())).is_err() {
        return;
    }
    let (mut reader, mut writer) = stream.split();
    while let Ok(frame) = reader.receive() {
        shared.requested_at.try_send(frame.header.kind).ok();
        let rule = *shared.rule.lock();
        let header = Header { flags: FLAG_REPLY, ..frame.header };
        let sent = match (rule, frame.header.kind) {
            (Rule::Frozen, _) => continue,
            (Rule::Target, pb::OpenSessionRequest::KIND) => {
                let reply = pb::OpenSessionReply {
                    write_back_bytes: None,
                    regions: None,
                    session: 7,
                    timeout_ms: 10_000,
                    copies: 2,
                    ..Default::default()
                };
                writer.send(header, &reply, &[])
            }
            (Rule::Target, _) => {
                writer.send(header, &pb::ResumeSessionReply { timeout_ms: 5, ..Default::default() }, &[])
            }
            (Rule::Follows | Rule::Redirects, _) => {
                let reply = CallError::NotLeader { leader: None }.to_reply();
                writer.send(Header { flags: FLAG_REPLY | FLAG_ERROR, ..header }, &reply, &[])
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

fn client(masters: &[&MockMaster]) -> Arc<MasterClient> {
    client_and_clock(masters).0
}

fn client_and_clock(masters: &[&MockMaster]) -> (Arc<MasterClient>, Arc<StoppableClock>) {
    let config = ClientConfig {
        masters: masters.iter().map(|master| master.address.clone()).collect(),
        retry_ms: 30_000,
        ..ClientConfig::default()
    };
    let options = ClientOptions::from(config.clone());
    let stoppable = Arc::<StoppableClock>::default();
    let clock: Arc<dyn Clock> = Arc::clone(&stoppable) as _;
    let identity = Identity::of(
        &options,
        Credentials::open(&options, Some(Keyring::derive(&CLUSTER_KEY).of(Role::Client).clone())).unwrap(),
        &SystemEntropy,
        Arc::clone(&clock),
    );
    let metrics = RpcMetrics::new(Arc::clone(&clock));
    let meta_cache = Arc::new(SharedCache::new(config.cache_ttl(), Arc::clone(&clock)));
    let op_queue = SharedOpQueue::new(
        config.name_delay(),
        meta_cache,
        Arc::clone(&identity.throttle),
        Arc::clone(&clock),
    );
    let client =
        MasterClient::connect(&options, identity, LIMIT, metrics, op_queue, clock, Arc::new(SystemEntropy));
    (Arc::new(client.unwrap()), stoppable)
}

/// Returns the number of attempts that a query takes.
fn query(client: &MasterClient) -> u32 {
    let attempts = Cell::new(0);
    let make = |session| {
        attempts.set(attempts.get() + 1);
        pb::ResumeSessionRequest { session, ..Default::default() }
    };
    assert_eq!(client.query("query", make).unwrap().timeout_ms, 5);
    attempts.get()
}

/// Sends a request from a new thread, and returns once `responded` has received it.
fn request_unanswered(client: &Arc<MasterClient>, responded: &Receiver<u16>) -> JoinHandle<u32> {
    responded.try_iter().for_each(drop);
    let querying = Arc::clone(client);
    let caller = std::thread::spawn(move || query(&querying));
    while responded.recv().unwrap() != pb::ResumeSessionRequest::KIND {}
    caller
}

#[test]
fn client_finds_leader_at_any_position() {
    let ((a, _a), (b, _b), (c, _c)) =
        (MockMaster::start(Rule::Follows), MockMaster::start(Rule::Follows), MockMaster::start(Rule::Target));
    let client = client(&[&a, &b, &c]);
    assert_eq!(query(&client), 1, "the client has forgotten the leader");
    assert_eq!(*client.leader().0, *c.address);
}

#[test]
fn leader_crash_stalls_only_until_election() {
    let ((a, _a), (b, responded)) = (MockMaster::start(Rule::Target), MockMaster::start(Rule::Follows));
    let (client, clock) = client_and_clock(&[&a, &b]);
    query(&client);
    drop(a);
    clock.while_stopped(|| {
        let caller = request_unanswered(&client, &responded);
        b.set(Rule::Target);
        caller.join().unwrap();
    });
}

#[test]
fn restarted_leader_is_retried_at_once() {
    let (a, _a) = MockMaster::start(Rule::Target);
    let (b, _b) = MockMaster::start(Rule::Follows);
    let (client, clock) = client_and_clock(&[&a, &b]);
    query(&client);
    // Reset the connections but keep listening, which is how a restart looks to an idle client.
    a.shared.open.lock().drain(..).for_each(|socket| socket.shutdown(Shutdown::Both).unwrap());
    let term = client.leader().1;
    assert_eq!(clock.while_stopped(|| query(&client)), 2);
    assert_eq!(client.leader().1, term, "the client switched to another master");
}

#[test]
fn connection_closed_while_idle_leaves_no_request_in_doubt() {
    let (a, _a) = MockMaster::start(Rule::Target);
    let client = client(&[&a]);
    client.close_idle_connections(client.now());
    a.shared.open.lock().drain(..).for_each(|socket| socket.shutdown(Shutdown::Both).unwrap());
    // Without time for a retry, the first attempt must succeed.
    let CallOutcome { result: reply, is_in_doubt } =
        client.attempts(Duration::ZERO.into(), "query", pb::ResumeSessionRequest::default);
    assert_eq!((reply.unwrap().timeout_ms, is_in_doubt), (5, false));
}

#[test]
fn follower_that_names_a_dead_leader_is_asked_again_without_a_handshake() {
    let (a, responded) = MockMaster::start(Rule::Target);
    let client = client(&[&a]);
    client.pool.retain(|_| false);
    a.set(Rule::Redirects);
    responded.try_iter().for_each(drop);
    for _ in 0..10 {
        assert!(
            client
                .attempts(Duration::ZERO.into(), "query", pb::ResumeSessionRequest::default)
                .result
                .is_err()
        );
    }
    assert_eq!(responded.try_iter().filter(|kind| *kind == pb::Hello::KIND).count(), 1);
}

#[test]
fn leader_announcement_wakes_caller_of_frozen_leader() {
    let ((a, responded), (b, _b)) = (MockMaster::start(Rule::Target), MockMaster::start(Rule::Target));
    let (client, clock) = client_and_clock(&[&a, &b]);
    query(&client);
    a.set(Rule::Frozen);
    clock.while_stopped(|| {
        let caller = request_unanswered(&client, &responded);
        client.watch().claimed(&b.address);
        assert_eq!(caller.join().unwrap(), 2);
    });
}

#[test]
fn probe_finds_leader_after_missed_announcement() {
    let ((a, responded), (b, _b)) = (MockMaster::start(Rule::Target), MockMaster::start(Rule::Follows));
    let (client, clock) = client_and_clock(&[&a, &b]);
    let (mux, _) = Mux::connect(&b.address, &client.control_caller(), LIMIT, |_, _| {}).unwrap();
    client.watch().add_link(&b.address, 0, &mux);
    a.set(Rule::Frozen);
    clock.while_stopped(|| {
        clock.advance(PROBE_STEP);
        let caller = request_unanswered(&client, &responded);
        // The first probe comes before the election.
        while client.watch().probe_replies() == 0 && !caller.is_finished() {
            clock.sleep(Duration::from_millis(1));
        }
        b.set(Rule::Target);
        clock.advance(PROBE_STEP);
        assert_eq!(caller.join().unwrap(), 2);
    });
}

#[test]
fn leader_is_not_probed_under_its_second_address() {
    let ((first, _first), (second, _second)) =
        (MockMaster::start(Rule::Target), MockMaster::start(Rule::Target));
    let (client, _clock) = client_and_clock(&[&first, &second]);
    let links = [&first, &second].map(|master| {
        let (mux, _) = Mux::connect(&master.address, &client.control_caller(), LIMIT, |_, _| {}).unwrap();
        client.watch().add_link(&master.address, 7, &mux);
        mux
    });
    let watch = client.watch();
    watch.claimed(&first.address);
    watch.probe_others(client.session().id, watch.term(), LIMIT, LIMIT);
    // Replies arrive in order, so a probe would have been answered before this call.
    drop(links[1].call(&pb::StatFsRequest::default(), &[], LIMIT));
    assert_eq!((watch.probe_replies(), &*watch.view().leader), (0, &*first.address));
}

#[test]
fn leader_announcement_wakes_dialling_caller() {
    let ((a, responded), (b, _b)) = (MockMaster::start(Rule::Target), MockMaster::start(Rule::Target));
    let (client, clock) = client_and_clock(&[&a, &b]);
    client.pool.retain(|_| false);
    a.set(Rule::Frozen);
    responded.try_iter().for_each(drop);
    let querying = Arc::clone(&client);
    clock.while_stopped(|| {
        let caller = std::thread::spawn(move || query(&querying));
        assert_eq!(responded.recv().unwrap(), pb::Hello::KIND);
        client.watch().claimed(&b.address);
        assert_eq!(caller.join().unwrap(), 2);
    });
}

#[test]
fn burst_of_calls_shares_connections() {
    const CALLERS: usize = 200;
    let (a, responded) = MockMaster::start(Rule::Target);
    let client = client(&[&a]);
    std::thread::scope(|scope| {
        // The master answers nothing until all calls have begun.
        let _paused = a.shared.rule.lock();
        (0..CALLERS).for_each(|_| drop(scope.spawn(|| query(&client))));
        while client.pending_since.lock().len() < CALLERS {
            std::thread::yield_now();
        }
    });
    let handshakes = responded.try_iter().filter(|kind| *kind == pb::Hello::KIND).count();
    assert!(handshakes < CALLERS * 3 / 4, "{handshakes} handshakes");
}

#[test]
fn interrupt_cancels_only_unsent_mutation() {
    let ((a, responded), (b, _b)) = (MockMaster::start(Rule::Target), MockMaster::start(Rule::Target));
    let client = client(&[&a, &b]);
    let change = |client: &MasterClient| {
        let request = |_| pb::ResumeSessionRequest::default();
        interrupt::within(Duration::ZERO, || client.numbered(Kind::Change, "change", request))
    };
    query(&client);
    a.set(Rule::Frozen);
    responded.try_iter().for_each(drop);
    std::thread::scope(|scope| {
        let caller = scope.spawn(|| change(&client));
        while responded.recv().unwrap() != pb::ResumeSessionRequest::KIND {}
        client.watch().claimed(&b.address);
        assert_eq!(caller.join().unwrap().unwrap().timeout_ms, 5);
    });
    a.set(Rule::Follows);
    b.set(Rule::Follows);
    assert!(matches!(change(&client), Err(ClientError::Interrupted)));
}
