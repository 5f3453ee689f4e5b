//! The non-blocking connection to one other master: dialling, TLS, the handshake, and then Raft messages.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::{Registry, Token};
use mooseng_protocol::frame::{self, BODY_MAX, FLAG_ERROR, FLAG_ONE_WAY, Frame, Header};
use mooseng_protocol::handshake::{
    Admitted, AwaitingChallenge, AwaitingWelcome, Caller, CallerStep, Dial, HANDSHAKE_MAX,
};
use mooseng_protocol::paths::{Advice, Path, Paths};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::tls::NodeTls;
use mooseng_types::{CellId, MasterId};
use prost::Message;

use super::stream::{READ_MAX, ReadState, Stream};
use crate::group::{Acknowledged, PeerHello};
use crate::multiregion::raft_multiregion::exchange_limit;
use crate::wire;

/// Bytes that may wait for a peer.
const OUTPUT_MAX: usize = 32 << 20;
/// The interval between connection attempts.
pub(super) const RETRY: Duration = Duration::from_millis(100);
/// The timeout of a connection attempt. The kernel would retry with growing delays, and reach a returned peer only much
/// later.
pub(super) const DIAL_MAX: Duration = Duration::from_secs(1);
/// The connection is closed if the peer's kernel leaves data unacknowledged for this long, for the same reason.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(2);
/// The reads per event. A peer that needs more is not following the handshake.
const FILLS_MAX: usize = 4;

/// This master's state at the time of a handshake.
#[derive(Clone, Debug)]
pub(super) struct LocalState {
    /// The epoch of the root group.
    pub(super) epoch: u64,
    /// The last entry of each group's log.
    pub(super) last: BTreeMap<CellId, u64>,
}

/// The handshake stage of a connection.
#[derive(Debug)]
enum Stage {
    /// The socket is still connecting.
    Dialled,
    /// The TLS handshake has not ended.
    Securing,
    /// The Hello has been sent.
    AwaitingChallenge(Box<AwaitingChallenge>),
    /// The Proof has been sent.
    AwaitingWelcome(AwaitingWelcome),
    /// Both sides are authenticated as masters of this cluster.
    Welcome(Admitted),
}

#[derive(Debug)]
struct Connection {
    stream: Stream,
    path: Path,
    stage: Stage,
    dial: Dial,
    /// The last entry of this master's log when it sent its last handshake frame.
    had: BTreeMap<CellId, u64>,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: MasterId,
    pub(super) address: String,
    pub(super) token: Token,
    /// The peer's last handshake reply, until it is taken.
    pub(super) peer_hello: Option<PeerHello>,
    paths: Arc<Paths>,
    connection: Option<Connection>,
    /// The next attempt, if the last has failed in a way that another transport or credential may avoid.
    next_attempt: Option<Dial>,
    /// Without a connection, when to dial next. During an attempt, when the socket must have connected.
    try_again: Duration,
    /// Whether a connection or an attempt has ended since the last call of `take_loss`.
    lost: bool,
    /// Whether the last attempt reached another master, which a quick retry would too.
    is_mistaken: bool,
    logged_unreachable: bool,
}

impl Link {
    pub(super) fn new(id: MasterId, address: String, token: Token, paths: Arc<Paths>) -> Self {
        Self {
            id,
            address,
            token,
            peer_hello: None,
            paths,
            connection: None,
            next_attempt: None,
            try_again: Duration::ZERO,
            lost: false,
            is_mistaken: false,
            logged_unreachable: false,
        }
    }

    /// Ends an overdue handshake. Returns whether the peer was lost since the last call.
    pub(super) fn take_loss(&mut self, now: Duration, registry: &Registry) -> bool {
        let is_overdue = self.connection.as_ref().is_some_and(|connection| match connection.stage {
            Stage::Dialled => now >= self.try_again,
            Stage::Welcome(_) => false,
            _ => now >= self.try_again + HANDSHAKE_MAX,
        });
        if is_overdue {
            self.log_unreachable("the handshake timed out");
            self.close_and_avoid(registry);
        }
        if self.lost {
            self.try_again = now + if self.is_mistaken { DIAL_MAX } else { RETRY };
            self.is_mistaken = false;
        }
        std::mem::take(&mut self.lost)
    }

    pub(super) fn dial_if_due(&mut self, now: Duration, registry: &Registry, caller: &Caller, rtt: Duration) {
        if self.connection.is_some() || now < self.try_again {
            return;
        }
        let choices = self.paths.choose(&self.address, Role::Master);
        let dialled = match (choices.paths.into_iter().next(), choices.error) {
            (Some(path), _) => {
                let socket = path.socket;
                self.dial(path, registry, caller, rtt)
                    .inspect_err(|_| self.paths.avoid(&self.address, socket))
            }
            (None, Some(error)) => Err(io::Error::other(error)),
            (None, None) => Ok(()),
        };
        if let Err(error) = dialled {
            self.log_unreachable(&error.to_string());
        }
        self.try_again = now + if self.connection.is_some() { exchange_limit(DIAL_MAX, rtt) } else { RETRY };
    }

    fn dial(&mut self, path: Path, registry: &Registry, caller: &Caller, rtt: Duration) -> io::Result<()> {
        let mut dial =
            self.next_attempt.take().map_or_else(|| Dial::new(caller), Ok).map_err(io::Error::other)?;
        let socket = path.dial()?;
        socket.set_user_timeout(exchange_limit(UNACKNOWLEDGED_MAX, rtt))?;
        dial.start(&socket, path.socket)?;
        let stream = Stream::dialled(socket, registry, self.token)?;
        self.connection =
            Some(Connection { stream, path, stage: Stage::Dialled, dial, had: BTreeMap::new() });
        Ok(())
    }

    fn log_unreachable(&mut self, why: &str) {
        if !self.logged_unreachable {
            self.logged_unreachable = true;
            let address = &self.address;
            tracing::warn!(peer = %self.id, address, why, "a master cannot be reached; retrying");
        }
    }

    pub(super) fn event(&mut self, event: &Event, registry: &Registry, own: &dyn Fn() -> LocalState) {
        let Some(connection) = &mut self.connection else { return };
        let mut hello_reply = None;
        let advanced = connection.advance(event, registry, &self.address, own, &mut hello_reply);
        if let Some(reply) = hello_reply {
            // After a renumbering, one master may have the former address of another.
            // The number is 0 if the peer has not stated one.
            if ![0, self.id.number()].contains(&reply.master_number) {
                self.log_unreachable(&format!("master {} has that address", reply.master_number));
                self.is_mistaken = true;
                return self.close_and_avoid(registry);
            }
            self.logged_unreachable = false;
            self.peer_hello = Some(PeerHello {
                number: self.id.number(),
                address: self.address.clone(),
                epoch: reply.epoch,
                acknowledged: acknowledged(&reply),
                had: connection.had.clone(),
            });
            let encrypted = connection.stream.socket().is_encrypted();
            tracing::info!(peer = %self.id, encrypted, "connected to a master");
        }
        if let Err(error) = advanced {
            self.fail(error, registry);
        }
    }

    fn fail(&mut self, error: CallError, registry: &Registry) {
        let Some(Connection { stream, path, stage, mut dial, .. }) = self.connection.take() else { return };
        stream.deregister(registry);
        if matches!(stage, Stage::Welcome(_)) {
            self.lost = true;
            return;
        }
        match dial.retry(&self.address, error) {
            // Another transport or credential may work, so the next attempt is due at once.
            Ok(()) => {
                self.next_attempt = Some(dial);
                self.try_again = Duration::ZERO;
            }
            Err(error) => {
                self.log_unreachable(&format!("{:#}", anyhow::Error::new(error)));
                self.paths.avoid(&self.address, path.socket);
                self.lost = true;
            }
        }
    }

    /// Queues messages, unless the peer is unreachable or too many bytes are queued.
    pub(super) fn send(&mut self, message: &pb::RaftFrame) {
        let Some(Connection { stream, stage: Stage::Welcome(_), .. }) = &mut self.connection else { return };
        if stream.unsent() > OUTPUT_MAX {
            return;
        }
        let header = Header { kind: pb::RaftFrame::KIND, flags: FLAG_ONE_WAY, ..Header::default() };
        // Proposals are bounded so that they fit. A message that does not is dropped like any lost one.
        match frame::encode(header, &message.encode_to_vec(), 0) {
            Ok(bytes) => stream.send(&bytes),
            Err(error) => {
                tracing::error!(%error, peer = %self.id, "dropped a message for another master that exceeds the frame size")
            }
        }
    }

    /// Sends as many queued messages as the socket accepts.
    pub(super) fn flush(&mut self, registry: &Registry) {
        if let Some(Connection { stream, stage: Stage::Welcome(_), .. }) = &mut self.connection
            && stream.flush(registry).is_err()
        {
            self.close(registry);
        }
    }

    /// Closes the connection if the node's current policy refuses it.
    pub(super) fn check(&mut self, node: &NodeTls, registry: &Registry) {
        if let Some(Connection { stage: Stage::Welcome(admitted), .. }) = &self.connection
            && let Err(refusal) = admitted.check(node)
        {
            tracing::info!(peer = %self.id, %refusal, "closing the connection to a master");
            self.close(registry);
        }
    }

    /// Whether the handshake has ended.
    pub(super) fn is_connected(&self) -> bool {
        matches!(self.connection, Some(Connection { stage: Stage::Welcome(_), .. }))
    }

    /// Whether the last probe has found a better path than that of the open connection.
    pub(super) fn has_better_path(&self) -> bool {
        let Some(Connection { stage: Stage::Welcome(_), path, .. }) = &self.connection else { return false };
        self.paths.review(&self.address, path) != Advice::Keep
    }

    /// Ends a connection attempt, and begins the next with another path.
    fn close_and_avoid(&mut self, registry: &Registry) {
        if let Some(connection) = &self.connection {
            self.paths.avoid(&self.address, connection.path.socket);
        }
        self.close(registry);
    }

    pub(super) fn close(&mut self, registry: &Registry) {
        if let Some(connection) = self.connection.take() {
            connection.stream.deregister(registry);
            self.lost = true;
        }
    }
}

impl Connection {
    /// Handles a poll event. Sets `hello_reply` if it completes the handshake.
    fn advance(
        &mut self,
        event: &Event,
        registry: &Registry,
        peer: &str,
        own: &dyn Fn() -> LocalState,
        hello_reply: &mut Option<pb::HelloReply>,
    ) -> Result<(), CallError> {
        let failed = |source| TransportError::Io { action: "connect to", peer: peer.to_owned(), source };
        self.stream.event(event);
        if matches!(self.stage, Stage::Dialled) {
            if !self.stream.socket().is_connected().map_err(failed)? {
                return Ok(());
            }
            // Failing to set the option only costs latency.
            drop(self.stream.socket().set_nodelay());
            self.stage = Stage::Securing;
        }
        if event.is_readable() {
            self.read(peer, own, hello_reply)?;
        }
        self.stream.flush(registry).map_err(failed)?;
        if matches!(self.stage, Stage::Securing) && !self.stream.is_handshaking() {
            let LocalState { epoch, last } = own();
            let asking = self.dial.hello(self.stream.socket(), epoch)?;
            self.send_step(asking.hello());
            self.stage = Stage::AwaitingChallenge(Box::new(asking));
            self.had = last;
            self.stream.flush(registry).map_err(failed)?;
        }
        Ok(())
    }

    /// Queues a step of the handshake.
    fn send_step<R: Rpc>(&mut self, message: &R) {
        let header = Header { kind: R::KIND, request: 1, ..Header::default() };
        // Encoding fails only for an oversized message, and a handshake step is a few hundred bytes.
        if let Ok(bytes) = frame::encode(header, &message.encode_to_vec(), 0) {
            self.stream.send(&bytes);
        }
    }

    /// Reads from the peer, which sends only handshake replies on this connection.
    fn read(
        &mut self,
        peer: &str,
        own: &dyn Fn() -> LocalState,
        hello_reply: &mut Option<pb::HelloReply>,
    ) -> Result<(), CallError> {
        let peer = || peer.to_owned();
        for _ in 0..FILLS_MAX {
            let rest = self.stream.fill(&mut [0; 4096], READ_MAX);
            let frame = self
                .stream
                .next_frame(BODY_MAX)
                .map_err(|source| TransportError::Frame { peer: peer(), source })?;
            if let Some(frame) = frame {
                *hello_reply = self.receive(&frame, own)?;
            }
            match (rest, self.stream.take_error()) {
                (ReadState::Nothing, _) => return Ok(()),
                (ReadState::More, _) => {}
                (ReadState::End, None) => return Err(TransportError::Closed { peer: peer() }.into()),
                (ReadState::End, Some(source)) => {
                    return Err(TransportError::Io { action: "receive from", peer: peer(), source }.into());
                }
            }
        }
        Err(CallError::Rejected { message: "it sent too much".into() })
    }

    /// Handles a handshake reply. Returns the peer's description if it is the last.
    fn receive(
        &mut self,
        frame: &Frame,
        own: &dyn Fn() -> LocalState,
    ) -> Result<Option<pb::HelloReply>, CallError> {
        let mut reply = match std::mem::replace(&mut self.stage, Stage::Dialled) {
            Stage::AwaitingChallenge(asking) => match asking.receive(&read_reply::<pb::Hello>(frame)?)? {
                CallerStep::Welcomed(reply) => *reply,
                CallerStep::Prove(proving) => {
                    self.send_step(&proving.proof());
                    self.stage = Stage::AwaitingWelcome(proving);
                    self.had = own().last;
                    return Ok(None);
                }
            },
            Stage::AwaitingWelcome(proving) => proving.welcomed(&read_reply::<pb::Proof>(frame)?)?,
            Stage::Dialled | Stage::Securing | Stage::Welcome(_) => {
                return Err(CallError::Rejected { message: "it sent an unsolicited frame".into() });
            }
        };
        let admitted = self.dial.finish(self.stream.socket(), &mut reply)?;
        if admitted.peer.tls && !admitted.peer.encrypted {
            self.stream.continue_in_plaintext();
        }
        self.stage = Stage::Welcome(admitted);
        Ok(Some(reply))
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
    let of = |acknowledged: &pb::Acknowledged| {
        let pb::Acknowledged { index, term, cell, epoch } = *acknowledged;
        Some((wire::read_cell(cell).ok()?, Acknowledged { index, term, epoch }))
    };
    message.filter_map(of).collect()
}
