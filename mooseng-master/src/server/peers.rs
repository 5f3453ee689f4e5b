//! The connections to the other masters: each master dials every other it knows of and sends its messages there.
//!
//! A message is dropped if the peer is unreachable or too many bytes are queued. Raft resends what matters, and a late
//! heartbeat is useless.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::{Registry, Token};
use mooseng_env::nonce;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::NodeTls;
use mooseng_types::MasterId;

use super::link::{Link, LocalState};
use super::security::Security;
use crate::config::Config;
use crate::group::PeerHello;

/// Tokens of peers begin here, far above those of accepted connections.
const FIRST_TOKEN: usize = 1 << 48;
/// The interval for checking whether a link has a better path.
const REVIEW_EVERY: Duration = Duration::from_secs(1);

/// Returns the handshake identity with which incarnation `id` connects to other masters.
pub(super) fn caller(config: &Config, id: MasterId, security: &Security) -> Caller {
    let hello = pb::Hello::new(pb::Role::Master, &config.name, Some(config.cluster), config.levels);
    Caller::with_endpoint(
        pb::Hello {
            node_id: id.raw(),
            region: config.region.clone(),
            version: mooseng_env::version::text().into(),
            host: mooseng_env::host::name(),
            ..hello
        },
        Some(security.keys.of(Role::Master).clone()),
        Arc::clone(&security.endpoint),
        nonce,
    )
}

#[derive(Debug)]
pub(super) struct Peers {
    /// The links by configured number, since a new incarnation of a master has the address of the old one.
    links: BTreeMap<u64, Link>,
    /// Links that test the addresses which masters claim to have. They end after the handshake, and carry no message.
    probes: BTreeMap<u64, Link>,
    /// Links on better paths. Each replaces its link once it is connected, so that the change costs no election.
    successors: BTreeMap<u64, Link>,
    review_due: Duration,
    caller: Caller,
    next_token: usize,
    /// The longest round-trip time to a peer.
    rtt: Duration,
}

impl Peers {
    pub(super) fn new(caller: Caller) -> Self {
        Self {
            links: BTreeMap::new(),
            probes: BTreeMap::new(),
            successors: BTreeMap::new(),
            review_due: Duration::ZERO,
            caller,
            next_token: FIRST_TOKEN,
            rtt: Duration::ZERO,
        }
    }

    /// Sets the round-trip time that later connections allow for.
    pub(super) fn set_rtt(&mut self, rtt: Duration) {
        self.rtt = rtt;
    }

    /// Keeps links to exactly these masters.
    pub(super) fn relink(&mut self, wanted: &BTreeMap<MasterId, String>, registry: &Registry) {
        keep(&mut self.links, wanted, &mut self.next_token, &self.caller, registry);
    }

    /// Tries exactly these addresses. Returns those at which the master has answered since the last call.
    pub(super) fn probe(
        &mut self,
        wanted: &BTreeMap<MasterId, String>,
        registry: &Registry,
    ) -> Vec<(MasterId, String)> {
        keep(&mut self.probes, wanted, &mut self.next_token, &self.caller, registry);
        let answered = self.probes.extract_if(.., |_, link| link.peer_hello.is_some());
        answered
            .map(|(_, mut link)| {
                link.close(registry);
                (link.id, link.address)
            })
            .collect()
    }

    pub(super) fn owns(&self, token: Token) -> bool {
        token.0 >= FIRST_TOKEN
    }

    pub(super) fn event(&mut self, event: &Event, registry: &Registry, own: impl Fn() -> LocalState) {
        let mut links =
            self.links.values_mut().chain(self.probes.values_mut()).chain(self.successors.values_mut());
        if let Some(link) = links.find(|link| link.token == event.token()) {
            link.event(event, registry, &own);
        }
    }

    /// Dials those that are not connected; returns those that were lost since the last call.
    pub(super) fn turn(&mut self, now: Duration, registry: &Registry) -> Vec<MasterId> {
        self.follow_paths(now, registry);
        let mut lost = Vec::new();
        for link in self.links.values_mut() {
            if link.take_loss(now, registry) {
                lost.push(link.id);
            }
            link.dial_if_due(now, registry, &self.caller, self.rtt);
        }
        for probe in self.probes.values_mut().chain(self.successors.values_mut()) {
            probe.take_loss(now, registry);
            probe.dial_if_due(now, registry, &self.caller, self.rtt);
        }
        lost
    }

    /// Moves the links to better paths.
    fn follow_paths(&mut self, now: Duration, registry: &Registry) {
        for (number, mut successor) in self.successors.extract_if(.., |_, successor| successor.is_connected())
        {
            if let Some(link) = self.links.get_mut(&number)
                && (link.id, &link.address) == (successor.id, &successor.address)
            {
                // The peer's hello reports the last entries that this master has acknowledged, to detect a lost log.
                // The old link went on acknowledging entries during this handshake, so the report may exceed what the
                // log had at the handshake's start. Drop it, or it would look like a lost log.
                if let Some(hello) = &mut successor.peer_hello {
                    hello.acknowledged.clear();
                }
                std::mem::swap(link, &mut successor);
            }
            // After a swap, this closes the old link.
            successor.close(registry);
        }
        if now >= self.review_due {
            self.review_due = now + REVIEW_EVERY;
            let outdated = self.links.values().filter(|link| link.has_better_path());
            let wanted = outdated.map(|link| (link.id, link.address.clone())).collect();
            keep(&mut self.successors, &wanted, &mut self.next_token, &self.caller, registry);
        }
    }

    /// Returns the peers' handshake replies since the last call.
    pub(super) fn take_hellos(&mut self) -> Vec<PeerHello> {
        self.links.values_mut().filter_map(|link| link.peer_hello.take()).collect()
    }

    /// Queues messages for a peer.
    pub(super) fn send(&mut self, to: MasterId, message: &pb::RaftFrame) {
        if let Some(link) = self.links.get_mut(&to.number()) {
            link.send(message);
        }
    }

    /// Sends as much queued output as the sockets accept.
    pub(super) fn flush(&mut self, registry: &Registry) {
        for link in self.links.values_mut() {
            link.flush(registry);
        }
    }

    /// Closes the links that the node's current policy refuses. They are dialled again.
    pub(super) fn sweep(&mut self, node: &NodeTls, registry: &Registry) {
        for link in self.links.values_mut() {
            link.check(node, registry);
        }
    }
}

/// Closes the links that are not `wanted`, and adds the missing ones.
fn keep(
    links: &mut BTreeMap<u64, Link>,
    wanted: &BTreeMap<MasterId, String>,
    next_token: &mut usize,
    caller: &Caller,
    registry: &Registry,
) {
    links.retain(|number, link| {
        let stays = wanted.iter().any(|(id, address)| id.number() == *number && *address == link.address);
        if !stays {
            link.close(registry);
        }
        stays
    });
    for (id, address) in wanted {
        let token = Token(*next_token);
        let link = links.entry(id.number()).or_insert_with(|| {
            *next_token += 1;
            Link::new(*id, address.clone(), token, caller.paths())
        });
        // An existing link may serve a new incarnation of its master.
        link.id = *id;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net;

    use mio::{Events, Poll};
    use mooseng_protocol::principal::{Keyring, PrincipalKey};
    use mooseng_protocol::transport::{FrameStream, Socket};
    use mooseng_types::format_version::SUPPORTED;
    use rustix::net::{AddressFamily, SocketType, bind, listen, socket};

    use super::*;
    use crate::server::link::{DIAL_MAX, RETRY};

    const LIMIT: Duration = Duration::from_secs(5);

    /// Returns a listener whose backlog is full, so that the kernel ignores further connection attempts.
    fn busy_listener() -> (net::TcpListener, Vec<net::TcpStream>) {
        let fd = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        bind(&fd, &net::SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        listen(&fd, 0).unwrap();
        let listener = net::TcpListener::from(fd);
        let address = listener.local_addr().unwrap();
        let waiting = std::iter::from_fn(|| net::TcpStream::connect_timeout(&address, RETRY).ok()).collect();
        (listener, waiting)
    }

    /// Runs the links until one has finished its handshake.
    fn next_hello(peers: &mut Peers, poll: &mut Poll) -> PeerHello {
        let mut events = Events::with_capacity(8);
        loop {
            peers.turn(Duration::ZERO, poll.registry());
            if let Some(hello) = peers.take_hellos().pop() {
                return hello;
            }
            poll.poll(&mut events, Some(LIMIT)).unwrap();
            assert!(!events.is_empty(), "the handshake has stalled");
            let own = || LocalState { epoch: 0, last: BTreeMap::new() };
            for event in &events {
                peers.event(event, poll.registry(), own);
            }
        }
    }

    #[test]
    fn link_that_replaces_a_working_one_is_no_evidence_of_a_lost_log() {
        let keys = Keyring::derive(&[7; 32]);
        let hello = pb::Hello::new(pb::Role::Master, "own", None, SUPPORTED);
        let caller = Caller::new(hello, keys.of(Role::Master).clone(), nonce);
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let wanted = BTreeMap::from([(MasterId::from_raw(2), listener.local_addr().unwrap().to_string())]);
        let leader = std::thread::spawn(move || {
            [(); 2].map(|()| {
                let mut stream = FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap();
                let acknowledged = Some(pb::Acknowledged { index: 9, ..Default::default() });
                stream
                    .welcome(&keys, nonce(), |_| Ok(pb::HelloReply { acknowledged, ..Default::default() }))
                    .unwrap();
                stream
            })
        });
        let mut poll = Poll::new().unwrap();
        let mut peers = Peers::new(caller.clone());
        peers.review_due = Duration::MAX;
        peers.relink(&wanted, poll.registry());
        assert_eq!(next_hello(&mut peers, &mut poll).acknowledged.len(), 1);
        keep(&mut peers.successors, &wanted, &mut peers.next_token, &caller, poll.registry());
        assert!(next_hello(&mut peers, &mut poll).acknowledged.is_empty());
        assert!(peers.successors.is_empty());
        leader.join().unwrap();
    }

    #[test]
    fn unresponsive_peer_is_redialed() {
        let (listener, waiting) = busy_listener();
        let mut poll = Poll::new().unwrap();
        let id = MasterId::from_raw(2);
        let mut peers = Peers::new(Caller::new(pb::Hello::default(), PrincipalKey::new(&[7; 32]), nonce));
        let address = listener.local_addr().unwrap().to_string();
        peers.relink(&BTreeMap::from([(id, address)]), poll.registry());
        assert_eq!(peers.turn(Duration::ZERO, poll.registry()), []);
        assert_eq!(peers.turn(DIAL_MAX / 2, poll.registry()), []);
        assert_eq!(peers.turn(DIAL_MAX, poll.registry()), [id]);
        for _ in &waiting {
            drop(listener.accept().unwrap());
        }
        assert_eq!(peers.turn(DIAL_MAX + RETRY, poll.registry()), []);
        let (mut received, _) = listener.accept().unwrap();
        received.set_read_timeout(Some(LIMIT)).unwrap();
        let mut events = Events::with_capacity(8);
        poll.poll(&mut events, Some(LIMIT)).unwrap();
        let own = || LocalState { epoch: 0, last: BTreeMap::new() };
        for event in &events {
            peers.event(event, poll.registry(), own);
        }
        let mut head = [0; 8];
        received.read_exact(&mut head).unwrap();
    }
}
