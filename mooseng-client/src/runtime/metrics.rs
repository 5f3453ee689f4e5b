//! RPC metrics for all of the client's requests to masters and chunkservers. Each attempt is counted separately, so one
//! operation may count several times.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, WarningLimit};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::{self, ByteCounters, Outcome, Snapshot};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Mux;
use parking_lot::Mutex;

use super::trace::{Link, Trace};

/// RPC metrics and traces.
#[derive(Debug)]
pub(crate) struct RpcMetrics {
    metrics: rpc_metrics::RpcMetrics,
    clock: Arc<dyn Clock>,
    warnings: Mutex<WarningLimit>,
}

impl RpcMetrics {
    /// Creates empty metrics.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { metrics: rpc_metrics::RpcMetrics::default(), clock, warnings: Mutex::default() })
    }

    /// Measures a request of this kind; `exchange` sends it and waits for the reply.
    pub(crate) fn pass<R: Rpc, T>(
        &self,
        server: &str,
        exchange: impl FnOnce() -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let trace = self.enter::<R>(Link::to(server));
        let result = exchange();
        self.leave(trace, Link::to(server), Outcome::of(&result));
        result
    }

    /// Records the start of a request. Pass its outcome to [`RpcMetrics::leave`].
    pub(crate) fn enter<R: Rpc>(&self, link: Link<'_>) -> Trace {
        Trace::new(self.metrics.enter(R::KIND, self.clock.monotonic()), R::NAME, link)
    }

    /// Records that a request still has no reply.
    pub(crate) fn waiting(&self, trace: &mut Trace, link: Link<'_>) {
        trace.observe(link, None, &self.warnings, self.clock.monotonic());
    }

    /// Records that a request was answered or abandoned.
    pub(crate) fn leave(&self, mut trace: Trace, link: Link<'_>, outcome: Outcome) {
        // Destructors abandon requests. If the program's clock has panicked, a second panic there would abort the process.
        let now = if std::thread::panicking() { Duration::ZERO } else { self.clock.monotonic() };
        self.metrics.leave(trace.entered, outcome, now);
        trace.observe(link, Some(outcome), &self.warnings, now);
    }

    /// Sends a request on a shared connection; `done` is called once, with the answer or when the connection ends.
    pub(crate) fn start<R: Rpc>(
        self: &Arc<Self>,
        mux: &Mux,
        request: &R,
        done: impl FnOnce(Result<R::Reply, CallError>) + Send + 'static,
    ) {
        let this = Arc::clone(self);
        let server = mux.peer().to_owned();
        let trace = self.enter::<R>(Link::to(&server));
        mux.start(request, &[], move |result| {
            this.leave(trace, Link::to(&server), Outcome::of(&result));
            done(result);
        });
    }

    /// Returns the counters of chunk data transferred.
    pub(crate) fn moved(&self) -> &ByteCounters {
        self.metrics.byte_counters()
    }

    /// Returns the chunk data transferred so far, for a keep-alive.
    pub(crate) fn traffic(&self) -> pb::Traffic {
        let moved = self.metrics.byte_counters().read();
        let clock_ms = u64::try_from(self.clock.monotonic().as_millis()).unwrap_or(u64::MAX);
        pb::Traffic { read_bytes: moved.received, written_bytes: moved.sent, clock_ms }
    }

    /// Returns the current metrics.
    pub(crate) fn snapshot(&self) -> Snapshot {
        self.metrics.snapshot()
    }
}
