//! An accepted connection: its principal, incoming frames and shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mio::event::Event;
use mio::{Registry, Token};
use mooseng_protocol::frame::{BODY_MAX, Frame};
use mooseng_protocol::grpc::is_http2;
use mooseng_protocol::handshake::{Acceptor, HandshakeStep, OPENING_MAX};
use mooseng_protocol::principal::{Keyring, Principal, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Socket;

use super::in_flight::InFlight;
use super::stream::{ReadState, Stream};

/// The maximum output queued for a peer that does not read, after which it is disconnected.
const OUTPUT_MAX: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Connection {
    stream: Stream,
    peer: SocketAddr,
    opening: Acceptor,
    /// The peer's identity, once authenticated.
    principal: Option<Arc<Principal>>,
    in_flight: InFlight,
    /// Whether the peer has sent a join request instead of authenticating.
    joining: bool,
    ending: bool,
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
            in_flight: InFlight::default(),
            joining: false,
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
    pub(super) fn hear(&mut self, keys: &Keyring, frame: &Frame) -> Result<HandshakeStep, CallError> {
        self.opening.receive(keys, frame.header.kind, &frame.body)
    }

    /// Notes a join request. Returns `false` for any but the first, which bounds the work that a peer can cause.
    pub(super) fn begin_join(&mut self) -> bool {
        !std::mem::replace(&mut self.joining, true)
    }

    pub(super) fn is_joining(&self) -> bool {
        self.joining
    }

    /// Whether the handshake has timed out.
    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        self.principal.is_none() && self.opening.is_overdue(now)
    }

    pub(super) fn welcome(&mut self, principal: Principal) {
        tracing::debug!(peer = %self.peer, ?principal, "connected");
        self.principal = Some(Arc::new(principal));
    }

    /// Whether a client's session receives pushes on this connection. The client's other connections only receive
    /// replies.
    pub(super) fn takes_pushes(&self) -> bool {
        self.principal.as_ref().is_some_and(|it| it.role == Role::Client && it.node != 0)
    }

    /// Reads as [`Stream::fill`] does.
    pub(super) fn fill(&mut self, scratch: &mut [u8], limit: usize) -> ReadState {
        self.stream.fill(scratch, limit)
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
        let body_max = if self.principal.is_some() { BODY_MAX } else { OPENING_MAX };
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
