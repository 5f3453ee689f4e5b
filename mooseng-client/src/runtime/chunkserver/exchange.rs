//! Runs one request on a pooled connection, and then keeps or closes that connection.

use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::FrameStream;

use super::ChunkClient;
use super::pool::ServerConnections;
use crate::pure::chunk::Placement;

/// Whether a request is sent again if its idle connection turns out to be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repetition {
    Allowed,
    /// The server may have forwarded the request before it died. The forwarded request could arrive after later writes.
    /// The caller must therefore receive the fault, so that it raises the chunk's version.
    Forbidden,
}

impl ChunkClient {
    /// Runs `exchange` on a connection. If an idle one turns out to be closed, and `repetition` allows it, the exchange
    /// runs again on a new one.
    pub(super) fn with_stream<T>(
        &self,
        placement: &Placement,
        repetition: Repetition,
        mut exchange: impl FnMut(&mut FrameStream) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let server = self.server(&placement.address);
        let mut final_on_idle = None;
        let idle = match repetition {
            Repetition::Allowed => server.take_idle(),
            Repetition::Forbidden => server.take_open(),
        };
        if let Some(mut stream) = idle {
            let result = exchange(&mut stream);
            let is_closed = matches!(
                result,
                Err(CallError::Transport(TransportError::Closed { .. } | TransportError::Io { .. }))
            );
            if is_closed {
                server.clear_idle();
            }
            if !is_closed || repetition == Repetition::Forbidden {
                final_on_idle = Some((result, stream));
            }
        }
        let (outcome, stream) = match final_on_idle {
            Some(done) => done,
            None => match self.dial(placement, self.timers.get().probe()) {
                Ok(mut stream) => (exchange(&mut stream), stream),
                Err(error) => return Err(self.lost(placement, error)),
            },
        };
        match outcome {
            Err(error @ CallError::Transport(_)) => {
                abandon(stream);
                Err(self.lost(placement, error))
            }
            Err(refusal) => {
                self.release_refused(&server, stream);
                Err(refusal)
            }
            Ok(reply) => {
                server.release(stream);
                Ok(reply)
            }
        }
    }

    /// Keeps the connection of a refused request, unless a slow link has yet to carry its payload. The repetition would
    /// wait behind that, until its new token is void too.
    pub(super) fn release_refused(&self, server: &ServerConnections, stream: FrameStream) {
        if !self.link_allowance().is_zero() && stream.socket().traffic().queued_bytes > 0 {
            abandon(stream);
        } else {
            server.release(stream);
        }
    }

    /// Logs a failed connection, and makes reads avoid its server. Returns `error` unchanged.
    pub(super) fn lost(&self, placement: &Placement, error: CallError) -> CallError {
        tracing::warn!(address = placement.address, %error, "a chunkserver failed a request");
        self.hedging().lost(placement.server, self.clock.monotonic());
        error
    }
}

/// Closes a connection whose request has failed. The kernel would otherwise go on sending it beside its repetition.
pub(super) fn abandon(stream: FrameStream) {
    // A failure only costs bandwidth.
    drop(stream.socket().discard_on_close());
}
