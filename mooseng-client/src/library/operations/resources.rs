//! What the clients of one namespace share: their identity, their memory limits and their metrics.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_env::{BufferPool, Clock, Entropy, known_masters};
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::transport::prefer_responding;

use crate::common::config::{ClientOptions, WRITE_BUFFER_MIN};
use crate::common::error::no_thread;
use crate::common::ledger::Ledger;
use crate::pure::rpc::window::SPAN_MIN;
use crate::runtime::budget::SharedBudget;
use crate::runtime::credentials::Credentials;
use crate::runtime::data_cache::DataCache;
use crate::runtime::export::Confinement;
use crate::runtime::failure::Failure;
use crate::runtime::metrics::RpcMetrics;
use crate::runtime::wire::Identity;
use crate::{ClientError, Result};

/// How long to look for a leader at the start.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Each storage class of a cell can always buffer one in this many bytes of `SPAN_MIN`, or of a smaller write buffer,
/// even if stalled files have filled the buffer.
const GUARANTEED_SHARE: usize = 8;
/// Bytes of read buffers kept for reuse, in addition to read-ahead data.
const KEPT_BYTES: usize = 32 << 20;

#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) options: ClientOptions,
    /// The identity towards the root cell.
    pub(crate) identity: Identity,
    /// Empty unless the client is confined; see [`Resources::load_export`].
    pub(crate) export: OnceLock<Arc<Confinement>>,
    pub(crate) failure: Arc<Failure>,
    pub(crate) metrics: Arc<RpcMetrics>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) write_budget: Arc<SharedBudget>,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) write_memory: Arc<BufferPool>,
    pub(super) read_memory: Arc<BufferPool>,
    pub(super) cache: Arc<DataCache>,
}

impl Resources {
    /// Reads the export that the certificate names, if any. Called before the first client starts.
    pub(crate) fn load_export(&self) -> Result<()> {
        let masters = &self.options.config.masters;
        if let Some(confinement) = Confinement::fetch(&self.identity, masters, &*self.clock, START_TIMEOUT)? {
            self.export.get_or_init(|| Arc::new(confinement));
        }
        Ok(())
    }

    /// Makes the clients continue the sessions of a ledger, and record their state in it.
    pub(crate) fn with_ledger(mut self, ledger: Ledger) -> Self {
        self.identity.client_id = ledger.client_id().unwrap_or(self.identity.client_id);
        self.identity.ledger = ledger;
        self
    }

    /// Fails if the options are invalid.
    pub(crate) fn new(
        mut options: ClientOptions,
        key: Option<PrincipalKey>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Result<Self> {
        options
            .normalize()
            .and_then(|()| options.check())
            .map_err(|error| ClientError::Rejected { what: "configuration", message: error.to_string() })?;
        let write_bytes = options.config.write_buffer_bytes;
        let read_bytes = options.config.read_ahead_bytes;
        let identity =
            Identity::of(&options, Credentials::open(&options, key)?, &*entropy, Arc::clone(&clock));
        // The masters that this host remembers are added. If that changes the list, those that respond go first.
        if known_masters::extend(&mut options.config.masters, identity.credentials.remembered.reload()) {
            prefer_responding(&mut options.config.masters, &identity.caller_of_masters(0, 0));
        }
        identity
            .credentials
            .start_agent(identity.caller_of_masters(0, 0), &identity.failure)
            .map_err(no_thread)?;
        Ok(Self {
            failure: Arc::clone(&identity.failure),
            identity,
            metrics: RpcMetrics::new(Arc::clone(&clock)),
            export: OnceLock::new(),
            write_budget: SharedBudget::new(
                write_bytes,
                WRITE_BUFFER_MIN.max(write_bytes.min(SPAN_MIN) / GUARANTEED_SHARE),
            ),
            // Partial pieces take as much memory as full ones.
            write_memory: BufferPool::new(2 * write_bytes),
            read_memory: BufferPool::new(read_bytes.saturating_add(KEPT_BYTES)),
            cache: DataCache::new(read_bytes),
            options,
            clock,
            entropy,
        })
    }
}
