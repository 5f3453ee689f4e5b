//! Opens connections to the next server of a chain, and distinguishes a dead server from a local error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Mux, Progress};
use mooseng_types::ChunkCause;
use parking_lot::Mutex;

use super::{PROBE_TIMEOUT, Routing, silent_error, to_ms};
use crate::identity::ServerUuid;
use crate::runtime::link_order::link_id;
use crate::service::completion::fault;

/// Opens the connections of all links.
#[derive(Debug)]
pub(super) struct Dialer {
    uuid: ServerUuid,
    pub(super) caller: Caller,
    clock: Arc<dyn Clock>,
    opened: AtomicU64,
}

/// A connection to a next server.
#[derive(Debug)]
pub(super) struct Connection {
    /// It is unique in this process, and never 0.
    pub(super) number: u64,
    pub(super) mux: Arc<Mux>,
    /// The server is silent, and the connection's requests fail with that cause.
    pub(super) is_silent: Arc<AtomicBool>,
    /// The next server has reported progress since the last check.
    pub(super) has_report: Arc<AtomicBool>,
    /// When a request was last forwarded, in ms of the monotonic clock.
    pub(super) used_ms: AtomicU64,
    pub(super) sample: Mutex<Sample>,
}

/// What the last check has found of a connection's traffic.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub(super) progress: Progress,
    pub(super) acknowledged_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerFailure {
    /// The server does not reply, or the network does not reach it.
    Silent,
    /// Its host refuses the connection.
    Gone,
}

/// Whether a probe error means that the server is dead. Any reply proves it alive, and other errors may be local, such
/// as a lack of descriptors.
fn peer_failure(error: &CallError) -> Option<PeerFailure> {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error {
        CallError::Transport(TransportError::TimedOut { .. }) => Some(PeerFailure::Silent),
        CallError::Transport(TransportError::Io { source, .. }) => match source.kind() {
            TimedOut | HostUnreachable | NetworkUnreachable => Some(PeerFailure::Silent),
            ConnectionRefused => Some(PeerFailure::Gone),
            _ => None,
        },
        _ => None,
    }
}

impl Dialer {
    pub(super) fn new(uuid: ServerUuid, caller: Caller, clock: Arc<dyn Clock>) -> Self {
        Self { uuid, caller, clock, opened: AtomicU64::new(0) }
    }

    pub(super) fn now_ms(&self) -> u64 {
        to_ms(self.clock.monotonic())
    }

    /// Opens a connection for requests with this routing.
    pub(super) fn connect(
        &self,
        address: &str,
        routing: Routing,
        rtt: Duration,
    ) -> Result<Connection, CallError> {
        let number = self.opened.fetch_add(1, Ordering::Relaxed) + 1;
        // The hello carries this number as its `epoch`, from which the next server learns the routing (`Routing::of`).
        let announced = match routing {
            Routing::Single => 0,
            Routing::Spread => number,
        };
        let node_id = link_id(self.uuid, address, announced);
        let caller =
            self.caller.with_hello(pb::Hello { node_id, epoch: announced, ..self.caller.hello.clone() });
        let has_report = Arc::<AtomicBool>::default();
        let reported = Arc::clone(&has_report);
        // A chunkserver pushes only progress reports. Kind 0 is the end of the connection.
        let on_push = move |kind, _| reported.store(kind != 0, Ordering::Release);
        let (mux, _) =
            Mux::connect(address, &caller, PROBE_TIMEOUT + rtt, on_push).map_err(connection_error)?;
        // The kernel would keep sending a closed socket's requests. A next server before format version 22 ignores the
        // link's id, and would let a late truncation undo acknowledged writes.
        mux.discard_on_close().map_err(|error| fault(ChunkCause::Unreachable, error.to_string()))?;
        Ok(Connection {
            number,
            mux,
            is_silent: Arc::default(),
            has_report,
            used_ms: AtomicU64::new(self.now_ms()),
            sample: Mutex::default(),
        })
    }

    /// Sends a hello on a new connection. Returns `None` if the server is not known to be dead.
    pub(super) fn probe(&self, address: &str, rtt: Duration) -> Option<PeerFailure> {
        let error = FrameStream::connect(address, &self.caller, PROBE_TIMEOUT + rtt).err()?;
        peer_failure(&error)
    }
}

fn connection_error(error: CallError) -> CallError {
    match error {
        // The server refused the connection, not the request.
        CallError::Rejected { message } | CallError::Denied { message, .. } => {
            fault(ChunkCause::Unreachable, message)
        }
        error if peer_failure(&error) == Some(PeerFailure::Silent) => {
            silent_error("connecting to the server timed out")
        }
        other => other,
    }
}
