//! Opens the connection to the next server of a chain, and tells a dead server from a local error.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::pb;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::Mux;
use mooseng_types::ChunkCause;

use super::{Connected, Link, Outstanding, PROBE_TIMEOUT, silent_error, to_ms};
use crate::service::completion::fault;

/// After a failed connection attempt, the next waits half its duration and at least this long, because each attempt
/// blocks an upstream connection.
const RETRY_AFTER: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerFailure {
    Silent,
    Gone,
}

/// Whether a probe error means that the server is dead. Any reply proves it alive, and other errors may be local, such
/// as a lack of descriptors.
pub(super) fn peer_failure(error: &CallError) -> Option<PeerFailure> {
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

impl Link {
    pub(super) fn is_open(&self) -> bool {
        self.connected.lock().as_ref().is_some_and(|connected| !connected.mux.is_closed())
    }

    /// Returns the connection, opening it if necessary.
    pub(super) fn connected(
        &self,
        address: &str,
        caller: &Caller,
        clock: &dyn Clock,
        rtt: Duration,
    ) -> Result<Arc<Connected>, CallError> {
        let mut slot = self.connected.lock();
        if let Some(connected) = slot.as_ref()
            && !connected.mux.is_closed()
            && !connected.can_give_way()
        {
            return Ok(Arc::clone(connected));
        }
        let begun = to_ms(clock.monotonic());
        if begun < self.not_before_ms.load(Ordering::Acquire) {
            return Err(fault(ChunkCause::Unreachable, "a recent connection attempt failed"));
        }
        let outstanding = Arc::new(Outstanding::new(begun));
        let reported = Arc::clone(&outstanding);
        // A chunkserver pushes only progress reports. Kind 0 is the end of the connection.
        let on_push = move |kind, _| reported.has_report.store(kind != 0, Ordering::Release);
        let caller = caller.with_hello(pb::Hello { node_id: self.id, ..caller.hello.clone() });
        match Mux::connect(address, &caller, PROBE_TIMEOUT + rtt, on_push) {
            Ok((mux, _)) => {
                // The kernel would keep sending a closed socket's requests. A next server before format version 22
                // ignores the link's id, and would let a late truncation undo acknowledged writes.
                let discarding = mux.discard_on_close();
                discarding.map_err(|error| fault(ChunkCause::Unreachable, error.to_string()))?;
                let connected = Arc::new(Connected { mux, outstanding });
                *slot = Some(Arc::clone(&connected));
                Ok(connected)
            }
            Err(error) => {
                let now = to_ms(clock.monotonic());
                let pause = to_ms(RETRY_AFTER).max((now - begun) / 2);
                self.not_before_ms.store(now + pause, Ordering::Release);
                *slot = None;
                Err(match error {
                    // The server refused the connection, not the request.
                    CallError::Rejected { message } | CallError::Denied { message, .. } => {
                        fault(ChunkCause::Unreachable, message)
                    }
                    error if peer_failure(&error) == Some(PeerFailure::Silent) => {
                        silent_error("connecting to the server timed out")
                    }
                    other => other,
                })
            }
        }
    }
}
