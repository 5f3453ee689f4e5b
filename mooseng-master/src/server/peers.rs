//! The connections to the other masters: each master dials every other it knows of and sends its messages there.
//!
//! A message is dropped if the peer is unreachable or too many bytes are queued. Raft resends what matters, and a late
//! heartbeat is useless.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::{Registry, Token};
use mooseng_env::{Threads, nonce};
use mooseng_protocol::frame::{self, BODY_MAX, FLAG_ERROR, FLAG_ONE_WAY, Frame, Header};
use mooseng_protocol::handshake::{AwaitingChallenge, AwaitingWelcome, Caller};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Socket;
use mooseng_types::{CellId, MasterId};
use prost::Message;

use super::lookup::Lookup;
use super::stream::{READ_MAX, ReadState, Stream};
use crate::config::Config;
use crate::group::{Acknowledged, PeerHello};
use crate::multiregion::raft_multiregion::exchange_limit;
use crate::wire;

/// Tokens of peers begin here, far above those of accepted connections.
const FIRST_TOKEN: usize = 1 << 48;
/// Bytes that may wait for a peer.
const OUTPUT_MAX: usize = 32 << 20;
/// The interval between connection attempts.
const RETRY: Duration = Duration::from_millis(100);
/// The timeout of a connection attempt. The kernel would retry with growing delays, and reach a returned peer only much
/// later.
const DIAL_MAX: Duration = Duration::from_secs(1);
/// The connection is closed if the peer's kernel leaves data unacknowledged for this long, for the same reason.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(2);

/// Returns the handshake identity with which incarnation `id` connects to other masters.
pub(super) fn caller(config: &Config, id: MasterId, keys: &Keyring) -> Caller {
    let hello = pb::Hello::new(pb::Role::Master, &config.name, Some(config.cluster), config.levels);
    Caller::new(
        pb::Hello { node_id: id.raw(), region: config.region.clone(), ..hello },
        keys.of(Role::Master).clone(),
        nonce,
    )
}

/// The handshake stage of a link.
#[derive(Debug)]
enum Stage {
    /// The socket is still connecting, or there is none.
    Dialled,
    /// The Hello has been sent.
    AwaitingChallenge(AwaitingChallenge),
    /// The Proof has been sent.
    AwaitingWelcome(AwaitingWelcome),
    /// Both sides are authenticated as masters of this cluster.
    Welcome,
}

#[derive(Debug)]
struct Link {
    id: MasterId,
    address: String,
    lookup: Lookup,
    token: Token,
    stream: Option<Stream>,
    stage: Stage,
    /// When to dial, or to dial again, unless it is connected.
    try_again: Duration,
    lost: bool,
    logged_unreachable: bool,
    /// The last entry of this master's log when it sent its proof.
    had: BTreeMap<CellId, u64>,
    /// The peer's reply to the proof.
    peer_hello: Option<PeerHello>,
}

#[derive(Debug)]
pub(super) struct Peers {
    /// The links by configured number, since a new incarnation of a master has the address of the old one.
    links: BTreeMap<u64, Link>,
    caller: Caller,
    /// Runs the lookups of host names.
    threads: Arc<Threads>,
    next_token: usize,
    /// The longest round-trip time to a peer.
    rtt: Duration,
}

/// This master's state at the time of a handshake.
#[derive(Clone, Debug)]
pub(super) struct LocalState {
    /// The epoch of the root group.
    pub(super) epoch: u64,
    /// The last entry of each group's log.
    pub(super) last: BTreeMap<CellId, u64>,
}

impl Peers {
    pub(super) fn new(caller: Caller, threads: Arc<Threads>) -> Self {
        Self { links: BTreeMap::new(), caller, threads, next_token: FIRST_TOKEN, rtt: Duration::ZERO }
    }

    /// Sets the round-trip time that later connections allow for.
    pub(super) fn set_rtt(&mut self, rtt: Duration) {
        self.rtt = rtt;
    }

    /// Keeps links to exactly these masters.
    pub(super) fn relink(&mut self, wanted: &BTreeMap<MasterId, String>, registry: &Registry) {
        self.links.retain(|number, link| {
            let stays = wanted.iter().any(|(id, address)| id.number() == *number && *address == link.address);
            if !stays {
                link.lost = true;
                link.drop_if_lost(registry);
            }
            stays
        });
        for (id, address) in wanted {
            let token = Token(self.next_token);
            let link = self.links.entry(id.number()).or_insert_with(|| {
                self.next_token += 1;
                Link::new(*id, address.clone(), token)
            });
            link.id = *id;
        }
    }

    pub(super) fn owns(&self, token: Token) -> bool {
        token.0 >= FIRST_TOKEN
    }

    pub(super) fn event(&mut self, event: &Event, registry: &Registry, own: impl Fn() -> LocalState) {
        let Some(link) = self.links.values_mut().find(|link| link.token == event.token()) else { return };
        if let Some(stream) = &mut link.stream {
            stream.event(event);
        }
        if event.is_writable() && !link.is_connected() {
            link.begin(&self.caller, &own);
        }
        if event.is_readable() {
            link.readable(&own);
        }
        link.flush(registry);
        link.drop_if_lost(registry);
    }

    /// Dials those that are not connected; returns those that were lost since the last call.
    pub(super) fn turn(&mut self, now: Duration, registry: &Registry) -> Vec<MasterId> {
        let mut lost = Vec::new();
        for link in self.links.values_mut() {
            if link.stream.is_some() && !link.is_accepted() && now >= link.try_again {
                link.log_unreachable("the handshake timed out");
                link.lost = true;
                link.drop_if_lost(registry);
            }
            if std::mem::take(&mut link.lost) {
                link.try_again = now + RETRY;
                lost.push(link.id);
            }
            if link.stream.is_none() && now >= link.try_again {
                match link.lookup.next(&link.address, now, &self.threads) {
                    Ok(Some(address)) => link.dial(address, registry, self.rtt),
                    Ok(None) => {}
                    Err(error) => link.log_unreachable(&error.to_string()),
                }
                link.try_again =
                    now + if link.stream.is_some() { exchange_limit(DIAL_MAX, self.rtt) } else { RETRY };
            }
        }
        lost
    }

    /// Returns the peers' handshake replies since the last call.
    pub(super) fn take_hellos(&mut self) -> Vec<PeerHello> {
        self.links.values_mut().filter_map(|link| link.peer_hello.take()).collect()
    }

    /// Queues messages for a peer.
    pub(super) fn send(&mut self, to: MasterId, message: &pb::RaftFrame) {
        let link = self.links.get_mut(&to.number()).filter(|link| link.is_accepted());
        let Some(stream) = link.and_then(|link| link.stream.as_mut()) else { return };
        if stream.unsent() > OUTPUT_MAX {
            return;
        }
        let header = Header { kind: pb::RaftFrame::KIND, flags: FLAG_ONE_WAY, ..Header::default() };
        // Proposals are bounded so that they fit. A message that does not is dropped like any lost one.
        match frame::encode(header, &message.encode_to_vec(), 0) {
            Ok(bytes) => stream.send(&bytes),
            Err(error) => {
                tracing::error!(%error, peer = %to, "dropped a message for another master that exceeds the frame size")
            }
        }
    }

    /// Sends as much queued output as the sockets accept.
    pub(super) fn flush(&mut self, registry: &Registry) {
        for link in self.links.values_mut() {
            link.flush(registry);
            link.drop_if_lost(registry);
        }
    }
}

impl Link {
    fn new(id: MasterId, address: String, token: Token) -> Self {
        Self {
            id,
            address,
            lookup: Lookup::default(),
            token,
            stream: None,
            stage: Stage::Dialled,
            try_again: Duration::ZERO,
            lost: false,
            logged_unreachable: false,
            had: BTreeMap::new(),
            peer_hello: None,
        }
    }

    fn dial(&mut self, address: SocketAddr, registry: &Registry, rtt: Duration) {
        let dialled = || -> io::Result<Stream> {
            let socket = Socket::dial(address)?;
            socket.set_user_timeout(exchange_limit(UNACKNOWLEDGED_MAX, rtt))?;
            Stream::dialled(socket, registry, self.token)
        };
        match dialled() {
            Ok(stream) => self.stream = Some(stream),
            Err(error) => self.log_unreachable(&error.to_string()),
        }
        self.stage = Stage::Dialled;
    }

    fn log_unreachable(&mut self, why: &str) {
        if !std::mem::replace(&mut self.logged_unreachable, true) {
            let address = &self.address;
            tracing::warn!(peer = %self.id, address, why, "a master cannot be reached; retrying");
        }
    }

    fn is_connected(&self) -> bool {
        !matches!(self.stage, Stage::Dialled)
    }

    fn is_accepted(&self) -> bool {
        matches!(self.stage, Stage::Welcome)
    }

    /// Starts the handshake if the socket is connected.
    fn begin(&mut self, caller: &Caller, own: &dyn Fn() -> LocalState) {
        let Some(socket) = self.stream.as_ref().map(Stream::socket) else { return };
        match socket.is_connected() {
            Ok(true) => {
                // Failing to set the option only costs latency.
                drop(socket.set_nodelay());
                let hello = pb::Hello { epoch: own().epoch, ..caller.hello.clone() };
                let asking = caller.with_hello(hello).begin();
                self.send_step(asking.hello());
                self.stage = Stage::AwaitingChallenge(asking);
            }
            Ok(false) => {}
            Err(error) => {
                self.log_unreachable(&error.to_string());
                self.lost = true;
            }
        }
    }

    /// Queues a step of the handshake.
    fn send_step<R: Rpc>(&mut self, message: &R) {
        let Some(stream) = &mut self.stream else { return };
        let header = Header { kind: R::KIND, request: 1, ..Header::default() };
        // It is a few hundred bytes.
        if let Ok(bytes) = frame::encode(header, &message.encode_to_vec(), 0) {
            stream.send(&bytes);
        }
    }

    fn flush(&mut self, registry: &Registry) {
        if self.is_connected()
            && let Some(stream) = &mut self.stream
            && stream.flush(registry).is_err()
        {
            self.lost = true;
        }
    }

    /// Reads from the peer, which sends only handshake replies on this connection.
    fn readable(&mut self, own: &dyn Fn() -> LocalState) {
        let Some(stream) = &mut self.stream else { return };
        // A peer that sends more than one turn's read limit is not following the handshake.
        if stream.fill(&mut [0; 4096], READ_MAX) != ReadState::Nothing {
            self.lost = true;
        }
        let received = match stream.next_frame(BODY_MAX) {
            Ok(None) => return,
            Ok(Some(frame)) => self.receive(&frame, own).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(why) = received {
            self.log_unreachable(&why);
            self.lost = true;
        }
    }

    fn receive(&mut self, frame: &Frame, own: &dyn Fn() -> LocalState) -> Result<(), CallError> {
        match std::mem::replace(&mut self.stage, Stage::Dialled) {
            Stage::AwaitingChallenge(asking) => {
                let proving = asking.challenged(&read_reply::<pb::Hello>(frame)?)?;
                self.send_step(&proving.proof());
                self.stage = Stage::AwaitingWelcome(proving);
                self.had = own().last;
            }
            Stage::AwaitingWelcome(proving) => {
                let reply = proving.welcomed(&read_reply::<pb::Proof>(frame)?)?;
                self.stage = Stage::Welcome;
                self.logged_unreachable = false;
                self.peer_hello = Some(PeerHello {
                    number: self.id.number(),
                    address: self.address.clone(),
                    epoch: reply.epoch,
                    acknowledged: acknowledged(&reply),
                    had: self.had.clone(),
                });
                tracing::info!(peer = %self.id, "connected to a master");
            }
            Stage::Dialled | Stage::Welcome => {
                return Err(CallError::Rejected { message: "it sent an unsolicited frame".into() });
            }
        }
        Ok(())
    }

    fn drop_if_lost(&mut self, registry: &Registry) {
        if self.lost
            && let Some(stream) = self.stream.take()
        {
            stream.deregister(registry);
            self.stage = Stage::Dialled;
        }
    }
}

/// Decodes the reply to a handshake step.
fn read_reply<R: Rpc>(frame: &Frame) -> Result<R::Reply, CallError> {
    let bad = |_| CallError::Rejected { message: format!("malformed reply to {}", R::NAME) };
    if frame.header.flags & FLAG_ERROR != 0 {
        return Err(CallError::from_reply(pb::ErrorReply::decode(frame.body.clone()).map_err(bad)?));
    }
    R::Reply::decode(frame.body.clone()).map_err(bad)
}

/// Returns what this master has acknowledged, according to the leader of each cell's group.
fn acknowledged(reply: &pb::HelloReply) -> BTreeMap<CellId, Acknowledged> {
    let message = reply.acknowledged.iter().chain(&reply.acknowledged_cells);
    let of = |it: &pb::Acknowledged| {
        let pb::Acknowledged { index, term, cell } = *it;
        Some((wire::read_cell(cell).ok()?, Acknowledged { index, term }))
    };
    message.filter_map(of).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net;

    use mio::{Events, Poll};
    use mooseng_protocol::principal::PrincipalKey;
    use rustix::net::{AddressFamily, SocketType, bind, listen, socket};

    use super::*;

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

    #[test]
    fn unresponsive_peer_is_redialed() {
        let (listener, waiting) = busy_listener();
        let mut poll = Poll::new().unwrap();
        let id = MasterId::from_raw(2);
        let mut peers =
            Peers::new(Caller::new(pb::Hello::default(), PrincipalKey::new(&[7; 32]), nonce), Arc::default());
        let address = listener.local_addr().unwrap().to_string();
        peers.relink(&BTreeMap::from([(id, address)]), poll.registry());
        assert_eq!(peers.turn(Duration::ZERO, poll.registry()), []);
        assert_eq!(peers.turn(DIAL_MAX / 2, poll.registry()), []);
        assert_eq!(peers.turn(DIAL_MAX, poll.registry()), [id]);
        waiting.iter().for_each(|_| drop(listener.accept().unwrap()));
        assert_eq!(peers.turn(DIAL_MAX + RETRY, poll.registry()), []);
        let (mut received, _) = listener.accept().unwrap();
        received.set_read_timeout(Some(LIMIT)).unwrap();
        let mut events = Events::with_capacity(8);
        poll.poll(&mut events, Some(LIMIT)).unwrap();
        let own = || LocalState { epoch: 0, last: BTreeMap::new() };
        events.iter().for_each(|event| peers.event(event, poll.registry(), own));
        let mut head = [0; 8];
        received.read_exact(&mut head).unwrap();
    }
}
