//! Tests the limits on connections and the order of eviction.

use mio::Poll;
use mooseng_protocol::handshake::HANDSHAKE_MAX;
use mooseng_protocol::tls::Peer;

use super::*;
use crate::server::stream::ReadState;

const UNAUTHENTICATED_MAX: usize = 64;
const UNAUTHENTICATED_PER_SOURCE_MAX: usize = 32;
const CAPACITY: Capacity = Capacity { clients: 4, admins: 1, unauthenticated: UNAUTHENTICATED_MAX };

/// Adds a connection that counts as coming from host number `source`.
fn add(all: &mut Connections, poll: &Poll, source: usize, at: Duration) -> Vec<Token> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(5)).unwrap();
    let peer = SocketAddr::from(([127, 0, 1, source as u8], 1));
    all.add((socket, peer), poll.registry(), Acceptor::new(at, [0; 32])).unwrap()
}

fn welcome(all: &mut Connections, token: Token, max: u32) -> Result<(), CallError> {
    let (role, region) = (Role::Client, String::new());
    let peer = Peer { role, certificate: None, address: None, tls: false, encrypted: false, region };
    all.welcome(
        token,
        (Arc::new(Principal::internal(role, "x")), Admitted::incoming(peer)),
        0,
        max,
        Duration::ZERO,
    )
}

#[test]
fn oldest_unauthenticated_connection_is_evicted() {
    let poll = Poll::new().unwrap();
    let mut all = Connections::new(2, CAPACITY);
    assert_eq!(add(&mut all, &poll, 0, Duration::ZERO), []);
    welcome(&mut all, Token(2), 0).unwrap();
    (1..UNAUTHENTICATED_MAX).for_each(|n| assert_eq!(add(&mut all, &poll, n % 8, Duration::ZERO), []));
    assert_eq!(add(&mut all, &poll, 9, HANDSHAKE_MAX), [], "the oldest is known");
    assert_eq!(add(&mut all, &poll, 9, HANDSHAKE_MAX), [Token(3)]);
    // The server closes it.
    assert!(all.remove(Token(3), poll.registry()).is_some());
    let overdue = all.take_overdue(HANDSHAKE_MAX);
    assert_eq!((overdue.len(), overdue.first()), (UNAUTHENTICATED_MAX - 2, Some(&Token(4))));
    assert!(all.take_overdue(HANDSHAKE_MAX).is_empty(), "the others have time left");
}

#[test]
fn flood_from_one_address_displaces_only_its_own() {
    let poll = Poll::new().unwrap();
    let mut all = Connections::new(2, CAPACITY);
    add(&mut all, &poll, 1, Duration::ZERO);
    (0..UNAUTHENTICATED_PER_SOURCE_MAX).for_each(|_| assert_eq!(add(&mut all, &poll, 2, Duration::ZERO), []));
    assert_eq!(add(&mut all, &poll, 2, Duration::ZERO), [Token(3)]);
}

#[test]
fn closing_a_connection_frees_its_principals_share() {
    let poll = Poll::new().unwrap();
    let mut all = Connections::new(2, CAPACITY);
    (0..3).for_each(|_| drop(add(&mut all, &poll, 1, Duration::ZERO)));
    welcome(&mut all, Token(2), 1).unwrap();
    assert!(welcome(&mut all, Token(3), 1).is_err());
    all.remove(Token(3), poll.registry());
    assert!(welcome(&mut all, Token(4), 1).is_err(), "a refused connection frees nothing");
    all.remove(Token(2), poll.registry());
    welcome(&mut all, Token(4), 1).unwrap();
}

/// Adds and authenticates a connection with an address of its own.
fn connect(all: &mut Connections, poll: &Poll, role: Role, session: u64) -> Result<Token, CallError> {
    let token = Token(all.next);
    add(all, poll, token.0, Duration::ZERO);
    let mut principal = Principal { node: session, ..Principal::internal(role, "x") };
    principal.credential.address = Some([127, 0, 1, token.0 as u8].into());
    let region = String::new();
    let peer = Peer { role, certificate: None, address: None, tls: false, encrypted: false, region };
    all.welcome(token, (Arc::new(principal), Admitted::incoming(peer)), 0, 0, Duration::ZERO).map(|()| token)
}

#[test]
fn only_idle_connections_without_a_session_are_evicted() {
    let (poll, metrics) = (Poll::new().unwrap(), mooseng_protocol::rpc_metrics::RpcMetrics::default());
    let mut all = Connections::new(2, Capacity { clients: 8, ..CAPACITY });
    for (role, session) in [(Role::Client, 7), (Role::Admin, 0), (Role::Chunkserver, 0), (Role::Master, 0)] {
        connect(&mut all, &poll, role, session).unwrap();
    }
    let [waiting, unread, queued, recent, idle] =
        [0; 5].map(|_| connect(&mut all, &poll, Role::Client, 0).unwrap());
    let opener = connect(&mut all, &poll, Role::Client, 0).unwrap();
    all.pin(opener);
    let header = mooseng_protocol::frame::Header::default();
    all.get(waiting).unwrap().in_flight().enter(&metrics, header, Duration::ZERO);
    all.get(unread).unwrap().send(b"reply");
    all.enqueue(queued);
    all.get(recent).unwrap().record_use(IDLE_MIN);
    assert_eq!(all.take_idle(IDLE_MAX - IDLE_MIN), []);
    assert_eq!(all.take_idle(IDLE_MAX), [idle]);
    assert_eq!(all.take_idle(100 * IDLE_MAX), [recent]);
    assert_eq!(all.dequeue_client().map(|next| next.item), Some(queued));
    all.get(queued).unwrap().record_use(100 * IDLE_MAX);
    assert_eq!(all.take_idle(101 * IDLE_MAX), [queued]);
}

#[test]
fn keep_alives_do_not_queue_behind_requests() {
    let (poll, mut all) = (Poll::new().unwrap(), Connections::new(2, CAPACITY));
    let tokens = [0, 0, 7].map(|session| connect(&mut all, &poll, Role::Client, session).unwrap());
    tokens.into_iter().for_each(|token| all.enqueue(token));
    assert_eq!((all.dequeue(Lane::Sessions), all.ready().len(Lane::Clients)), (Some(tokens[2]), 2));
}

#[test]
fn full_master_admits_servers_and_evicts_the_least_recently_used() {
    let poll = Poll::new().unwrap();
    let mut all = Connections::new(2, CAPACITY);
    let clients = [0; 4].map(|_| connect(&mut all, &poll, Role::Client, 0).unwrap());
    for (token, ms) in clients.into_iter().zip([30, 10, 40, 20]) {
        all.get(token).unwrap().record_use(Duration::from_millis(ms));
    }
    assert_eq!(all.evict_for(Role::Client, IDLE_MIN), None, "all have just been used");
    assert!(connect(&mut all, &poll, Role::Client, 0).unwrap_err().is_retryable());
    for role in [Role::Master, Role::Chunkserver, Role::Admin] {
        assert_eq!(all.evict_for(role, IDLE_MAX), None);
        connect(&mut all, &poll, role, 0).unwrap();
    }
    for expected in [1, 3, 0, 2] {
        assert_eq!(all.evict_for(Role::Client, 2 * IDLE_MIN), Some(clients[expected]));
        all.remove(clients[expected], poll.registry());
        connect(&mut all, &poll, Role::Client, 7).unwrap();
    }
    assert!(all.evictable.is_empty() && all.evict_for(Role::Client, IDLE_MAX).is_none());
}

#[test]
fn postponed_frames_are_handled_before_more_is_read() {
    use std::io::Write as _;

    let (poll, listener) = (Poll::new().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let ((socket, address), opening) = (listener.accept().unwrap(), Acceptor::new(Duration::ZERO, [0; 32]));
    let mut connection =
        Connection::new(Socket::accepted(socket), address, poll.registry(), Token(2), opening).unwrap();
    let frame = mooseng_protocol::frame::encode(Default::default(), b"", 0).unwrap();
    peer.write_all(&frame.repeat(2)).unwrap();
    let rest = connection.fill(&mut [0; 4096], 4096);
    assert!(connection.next_frame().is_some() && connection.postpone_frames(rest));
    peer.write_all(&frame).unwrap();
    for expected in [ReadState::More, ReadState::Nothing] {
        assert_eq!(connection.fill(&mut [0; 4096], 4096), expected);
        assert_eq!(std::iter::from_fn(|| connection.next_frame()).count(), 1);
    }
}
