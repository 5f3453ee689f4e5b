//! An accepted connection: its principal, incoming frames and shutdown.

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mio::event::Event;
use mio::{Registry, Token};
use mooseng_protocol::frame::{BODY_MAX, Frame};
use mooseng_protocol::grpc::is_http2;
use mooseng_protocol::handshake::{Acceptor, Admitted, HandshakeStep, OPENING_MAX, Verifier};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc_metrics::RejectionCounters;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::record::OFFER_MAX;
use mooseng_protocol::transport::Socket;

use super::in_flight::InFlight;
use super::stream::{ReadState, Stream};
use crate::registry::sessions::{ClientId, stored_client_of};

/// The maximum output queued for a peer that does not read, after which it is disconnected.
const OUTPUT_MAX: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Connection {
    stream: Stream,
    peer: SocketAddr,
    opening: Acceptor,
    /// The peer's identity, once authenticated.
    principal: Option<Arc<Principal>>,
    /// What the security policy judges, once authenticated.
    admitted: Option<Admitted>,
    /// The cell that the peer's Hello names.
    cell: u32,
    in_flight: InFlight,
    /// When it last carried a frame.
    used_at: Duration,
    /// Its place in the table's order of eviction, if it has one.
    pub(super) listed_at: Option<Duration>,
    /// Whether it waits in a lane to be read.
    pub(super) is_queued: bool,
    /// The state of its socket, while frames that were read from it wait for a later turn.
    postponed: Option<ReadState>,
    /// Whether the peer has sent a join request instead of authenticating.
    joining: bool,
    /// Whether it has offered a policy instead, whose record may follow.
    offering: bool,
    /// Whether its refusal has been counted with a reason.
    denied: bool,
    /// Whether it is to be closed once its output has been sent.
    ending: bool,
    /// Whether it is cut at once, because the peer misbehaved.
    broken: bool,
}

impl Connection {
    /// Wraps an accepted socket and registers it with the poll as `token`.
    pub(super) fn new(
        socket: Socket,
        peer: SocketAddr,
        registry: &Registry,
        token: Token,
        opening: Acceptor,
    ) -> io::Result<Self> {
        socket.set_nodelay()?;
        socket.keep_alive()?;
        Ok(Self {
            stream: Stream::connected(socket, registry, token)?,
            peer,
            opening,
            principal: None,
            admitted: None,
            cell: 0,
            in_flight: InFlight::default(),
            used_at: Duration::ZERO,
            listed_at: None,
            is_queued: false,
            postponed: None,
            joining: false,
            offering: false,
            denied: false,
            ending: false,
            broken: false,
        })
    }

    pub(super) fn deregister(&self, registry: &Registry) {
        self.stream.deregister(registry);
    }

    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Returns the peer's identity, or `None` before authentication.
    pub(super) fn principal(&self) -> Option<&Arc<Principal>> {
        self.principal.as_ref()
    }

    /// Returns the client that pays for its requests. Those that present no id pay together with their address.
    pub(super) fn client(&self) -> ClientId {
        let id = self.principal.as_deref().and_then(stored_client_of);
        id.filter(|id| *id != ClientId::default()).unwrap_or_else(|| match self.peer.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        })
    }

    /// Returns its requests in flight.
    pub(super) fn in_flight(&mut self) -> &mut InFlight {
        &mut self.in_flight
    }

    /// Whether the connection was cut because the peer misbehaved.
    pub(super) fn has_failed(&self) -> bool {
        self.broken
    }

    pub(super) fn is_master(&self) -> bool {
        self.principal.as_ref().is_some_and(|principal| principal.role == Role::Master)
    }

    /// Handles a handshake frame from an unauthenticated peer.
    pub(super) fn receive_handshake(
        &mut self,
        verifier: &Verifier<'_>,
        frame: &Frame,
    ) -> Result<HandshakeStep, CallError> {
        verifier.receive(&mut self.opening, self.stream.socket(), frame.header.kind, &frame.body)
    }

    pub(super) fn socket(&self) -> &Socket {
        self.stream.socket()
    }

    pub(super) fn admitted(&self) -> Option<&Admitted> {
        self.admitted.as_ref()
    }

    /// Counts the connection as denied for `reason`, at most once.
    pub(super) fn deny(&mut self, rejections: &RejectionCounters, reason: &str, why: &dyn Display) {
        if !self.denied {
            self.denied = true;
            rejections.denied(reason, &self.peer, why);
        }
    }

    /// Returns the error that ended its input, if any.
    pub(super) fn take_error(&mut self) -> Option<io::Error> {
        self.stream.take_error()
    }

    /// Notes that a handshake reply is queued. If it is the last, the connection may continue in plaintext.
    pub(super) fn reply_queued(&mut self) {
        if self.admitted.as_ref().is_some_and(|admitted| admitted.peer.tls && !admitted.peer.encrypted) {
            self.stream.continue_in_plaintext();
        }
    }

    /// Notes a join request. Returns `false` for any but the first, which bounds the work that a peer can cause.
    pub(super) fn begin_join(&mut self) -> bool {
        let is_first = !self.joining;
        self.joining = true;
        is_first
    }

    /// Notes the offer of a policy. Returns `false` for any but the first.
    pub(super) fn begin_offer(&mut self) -> bool {
        let is_first = !self.offering;
        self.offering = true;
        is_first
    }

    /// Whether the peer has neither authenticated, nor asked to join, nor offered a policy, nor been counted as denied.
    pub(super) fn is_unidentified(&self) -> bool {
        self.principal.is_none() && !self.joining && !self.offering && !self.denied
    }

    /// Whether the handshake has timed out.
    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        self.principal.is_none() && self.opening.is_overdue(now)
    }

    /// Records that the peer has authenticated, and the cell that its Hello names.
    pub(super) fn welcome(&mut self, (principal, admitted): (Arc<Principal>, Admitted), cell: u32) {
        self.cell = cell;
        tracing::debug!(peer = %self.peer, ?principal, "connected");
        self.principal = Some(principal);
        self.admitted = Some(admitted);
    }

    /// Returns the cell whose pushes a client's session receives on this connection. The client's other connections only
    /// receive replies.
    pub(super) fn pushed_cell(&self) -> Option<u32> {
        self.principal
            .as_ref()
            .is_some_and(|principal| principal.role == Role::Client && principal.node != 0)
            .then_some(self.cell)
    }

    pub(super) fn record_use(&mut self, now: Duration) {
        self.used_at = now;
    }

    /// Returns since when it has been idle, or `None` while a request is being received, handled or answered.
    pub(super) fn idle_since(&self) -> Option<Duration> {
        let is_empty = self.stream.input().is_empty() && self.stream.unsent() == 0;
        (is_empty && self.in_flight.is_empty() && !self.is_queued).then_some(self.used_at)
    }

    /// Reads as [`Stream::fill`] does, unless frames have been postponed. The input is thus bounded.
    pub(super) fn fill(&mut self, scratch: &mut [u8], limit: usize) -> ReadState {
        self.postponed.take().unwrap_or_else(|| self.stream.fill(scratch, limit))
    }

    /// Leaves the rest of the input for a later turn, and returns whether there is any. `rest` is the result of the last
    /// [`Connection::fill`].
    pub(super) fn postpone_frames(&mut self, rest: ReadState) -> bool {
        // Data may arrive meanwhile, and its event finds the connection queued already. So unless the socket has ended,
        // it is assumed to have more.
        let rest = if rest == ReadState::End { rest } else { ReadState::More };
        self.postponed = if self.stream.input().is_empty() { None } else { Some(rest) };
        self.postponed.is_some()
    }

    /// Whether the peer has begun gRPC instead of the handshake.
    pub(super) fn speaks_http2(&self) -> bool {
        self.principal.is_none() && is_http2(self.stream.input())
    }

    /// Returns the socket and the bytes that were read from it and not consumed.
    pub(super) fn into_socket(self) -> (Socket, BytesMut) {
        self.stream.into_socket()
    }

    /// Returns the next complete frame. Invalid bytes or a frame with a payload close the connection, since no node
    /// sends those to a master.
    pub(super) fn next_frame(&mut self) -> Option<Frame> {
        if self.broken || self.ending {
            return None;
        }
        let body_max = if self.principal.is_some() {
            BODY_MAX
        } else if self.offering {
            OFFER_MAX
        } else {
            OPENING_MAX
        };
        match self.stream.next_frame(body_max) {
            Ok(Some(frame)) if frame.payload_length == 0 => Some(frame),
            Ok(Some(_)) => {
                self.fail("a frame with a payload");
                None
            }
            Ok(None) => None,
            Err(error) => {
                self.fail(&error.to_string());
                None
            }
        }
    }

    /// Cuts the connection because the peer misbehaved.
    pub(super) fn fail(&mut self, why: &str) {
        // Unauthenticated peers are only counted, not logged individually.
        if let Some(principal) = &self.principal {
            tracing::warn!(peer = %self.peer, name = principal.name, why, "closing a connection after a protocol error");
        }
        self.broken = true;
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.stream.send(bytes);
        if self.stream.unsent() > OUTPUT_MAX {
            self.fail("it does not read its replies");
        }
    }

    pub(super) fn close_when_sent(&mut self) {
        self.ending = true;
    }

    /// Handles a poll event.
    pub(super) fn event(&mut self, event: &Event) {
        self.stream.event(event);
    }

    pub(super) fn wants_flush(&self) -> bool {
        self.broken || self.ending || self.stream.wants_flush()
    }

    /// Writes what the socket accepts. Returns `false` if the connection is finished.
    pub(super) fn flush(&mut self, registry: &Registry) -> bool {
        if self.broken || self.stream.flush(registry).is_err() {
            return false;
        }
        !self.ending || self.stream.unsent() > 0
    }
}
