//! Sends the acknowledgements of recalls to the master that pushed them.

use std::sync::{Arc, OnceLock, Weak};

use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::transport::Mux;

use super::failure::Failure;
use super::metrics::RpcMetrics;

/// An acknowledgement that is sent when called.
pub(crate) type Ack = Box<dyn FnOnce() + Send>;

/// The way back to one master. An acknowledgement is valid only on the connection that carried the recall.
#[derive(Clone)]
pub(crate) struct AckChannel {
    metrics: Arc<RpcMetrics>,
    failure: Arc<Failure>,
    mux: Arc<OnceLock<Weak<Mux>>>,
}

impl AckChannel {
    /// Creates a channel without a connection.
    pub(crate) fn new(metrics: Arc<RpcMetrics>, failure: Arc<Failure>) -> Self {
        Self { metrics, failure, mux: Arc::default() }
    }

    /// Sets the connection once it is established. A master recalls nothing over it before that.
    pub(crate) fn connect(&self, mux: &Arc<Mux>) {
        self.mux.get_or_init(|| Arc::downgrade(mux));
    }

    /// Returns a function that sends an acknowledgement without waiting for the reply; `None` without a connection.
    pub(crate) fn sender<R: Rpc>(&self) -> Option<impl FnOnce(&R) + Send + use<R>> {
        let metrics = Arc::clone(&self.metrics);
        let mux = self.mux.get()?.upgrade()?;
        let failure = Arc::clone(&self.failure);
        Some(move |request: &R| {
            if failure.has_occurred() {
                return;
            }
            metrics.start(&mux, request, |result| {
                if let Err(error) = result {
                    tracing::debug!(%error, "failed to acknowledge a recall; the leader will resend it");
                }
            });
        })
    }
}
