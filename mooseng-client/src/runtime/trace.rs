//! Traces requests: a span for each at the debug level, and a warning if one waits long for its server.
//!
//! A server logs the same `id` and `kind`, and as its `peer` what is `local` here. Handshakes, and requests on a control
//! connection, have neither `id` nor `local`.

use std::net::SocketAddr;
use std::time::Duration;

use mooseng_env::WarningLimit;
use mooseng_protocol::rpc_metrics::{InFlight, Outcome};
use mooseng_protocol::transport::{FrameStream, Socket};
use parking_lot::Mutex;
use tracing::Span;
use tracing::field::{DisplayValue, Empty, display};

/// A wait of this length is slow, even for a hard disk or another region.
const SLOW: Duration = Duration::from_secs(1);

/// The server of a request, and its connection if the caller holds it.
#[derive(Clone, Copy)]
pub(crate) struct Link<'a> {
    server: &'a str,
    socket: Option<&'a Socket>,
}

impl<'a> Link<'a> {
    pub(crate) fn to(server: &'a str) -> Self {
        Self { server, socket: None }
    }

    pub(crate) fn of(stream: &'a mut FrameStream) -> Self {
        let writer = stream.writer();
        Self { server: writer.peer(), socket: Some(writer.socket()) }
    }

    fn local(self) -> Option<DisplayValue<SocketAddr>> {
        self.socket?.local_address().ok().map(display)
    }
}

/// One attempt of a request.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(super) entered: InFlight,
    kind: &'static str,
    /// The id in its frame, once that is sent.
    id: Option<u64>,
    span: Span,
    is_slow: bool,
}

impl Trace {
    pub(super) fn new(entered: InFlight, kind: &'static str, link: Link<'_>) -> Self {
        let span = tracing::debug_span!("request", kind, server = link.server, id = Empty, local = Empty);
        Self { entered, kind, id: None, span, is_slow: false }
    }

    pub(crate) fn sent(&mut self, id: u64, link: Link<'_>) {
        self.id = Some(id);
        if !self.span.is_disabled() {
            self.span.record("id", id).record("local", link.local());
        }
    }

    /// Reports the request once if it is slow. It has no `outcome` while it is pending.
    pub(super) fn observe(
        &mut self,
        link: Link<'_>,
        outcome: Option<Outcome>,
        limit: &Mutex<WarningLimit>,
        now: Duration,
    ) {
        let waited = self.entered.age(now);
        if let Some(outcome) = outcome {
            tracing::debug!(parent: &self.span, ?outcome, ?waited, "request ended");
        }
        if waited < SLOW || self.is_slow {
            return;
        }
        self.is_slow = true;
        let Some(suppressed) = limit.lock().admit(now) else { return };
        // The span is usually disabled, so the warning repeats its fields.
        let id = self.id;
        let kind = self.kind;
        let server = link.server;
        let local = link.local();
        let waited_ms = waited.as_millis() as u64;
        let pending = outcome.is_none();
        tracing::warn!(id, kind, server, local, waited_ms, pending, suppressed, "slow request");
    }
}
