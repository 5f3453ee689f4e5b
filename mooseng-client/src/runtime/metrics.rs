//! RPC metrics for all of the client's requests to masters and chunkservers. Each attempt is counted separately, so one
//! operation may count several times.

use std::sync::Arc;

use mooseng_env::Clock;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::rpc_metrics::{self, ByteCounters, InFlight, Outcome, Snapshot};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Mux;

/// RPC metrics with a clock.
#[derive(Debug)]
pub(crate) struct RpcMetrics {
    metrics: rpc_metrics::RpcMetrics,
    clock: Arc<dyn Clock>,
}

impl RpcMetrics {
    /// Creates empty metrics.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { metrics: rpc_metrics::RpcMetrics::default(), clock })
    }

    /// Measures a request of this kind; `exchange` sends it and waits for the reply.
    pub(crate) fn pass<R: Rpc, T>(
        &self,
        exchange: impl FnOnce() -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let entered = self.enter::<R>();
        let result = exchange();
        self.leave(entered, Outcome::of(&result));
        result
    }

    /// Records the start of a request. Pass its outcome to [`RpcMetrics::leave`].
    pub(crate) fn enter<R: Rpc>(&self) -> InFlight {
        self.metrics.enter(R::KIND, self.clock.monotonic())
    }

    /// Records that a request was answered or abandoned.
    pub(crate) fn leave(&self, entered: InFlight, outcome: Outcome) {
        self.metrics.leave(entered, outcome, self.clock.monotonic());
    }

    /// Sends a request on a shared connection; `done` is called once, with the answer or when the connection ends.
    pub(crate) fn start<R: Rpc>(
        self: &Arc<Self>,
        mux: &Mux,
        request: &R,
        done: impl FnOnce(Result<R::Reply, CallError>) + Send + 'static,
    ) {
        let (this, entered) = (Arc::clone(self), self.enter::<R>());
        mux.start(request, &[], move |result| {
            this.leave(entered, Outcome::of(&result));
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
