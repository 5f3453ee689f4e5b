//! Starts and stops a gateway.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mooseng_env::metrics::Endpoint;
use mooseng_env::{Clock as _, SystemClock};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::access_log::AccessLog;
use crate::call::{OPERATIONS_MAX, Shared};
use crate::config::Config;
use crate::front::Front;
use crate::keys::Keys;
use crate::tls::Certificate;
use crate::{server, uploads};

/// How long a stop waits for the operations, and then for the masters.
const STOP_MAX: Duration = Duration::from_secs(5);
const STOP_POLL: Duration = Duration::from_millis(20);
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

/// A running gateway. Dropping it stops it.
pub struct Gateway {
    runtime: Option<Runtime>,
    shared: Arc<Shared>,
    listener: Option<JoinHandle<()>>,
    log_writer: Option<std::thread::JoinHandle<()>>,
    _metrics: Endpoint,
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").finish_non_exhaustive()
    }
}

impl Gateway {
    /// Listens for clients. The gateway connects to the cluster at the first request.
    pub fn start(config: &Config) -> anyhow::Result<Self> {
        let certificate = Certificate::load(config)?;
        // The key is read here only so that an unusable file fails the start.
        config.gateway_key()?;
        let (access_log, log_writer) =
            config.access_log.as_deref().map(AccessLog::start).transpose()?.unzip();
        let listener = mooseng_env::listener::bind_host(&config.listen)
            .with_context(|| format!("cannot listen on {}", config.listen))?;
        let runtime = Builder::new_multi_thread()
            .enable_all()
            .thread_name("s3")
            .max_blocking_threads(2 * OPERATIONS_MAX)
            .build()?;
        let shared = Arc::new(Shared::new(Keys::start(config.clone())?, config, access_log));
        if let Some(certificate) = &certificate {
            runtime.spawn(Arc::clone(certificate).follow());
        }
        let listener = runtime.block_on(async { server::adopt(listener) })?;
        let listener = Some(runtime.spawn(server::serve(listener, certificate, Front::new(&shared))));
        runtime.spawn(sweep(shared.keys.clone(), config.upload_expiry()));
        let metrics = Endpoint::start_as("s3", &config.url(), &config.metrics_listen);
        metrics.attach(shared.clone());
        Ok(Self { runtime: Some(runtime), shared, listener, log_writer, _metrics: metrics })
    }

    /// Connects in the background, without waiting for a request.
    pub fn connect(&self) {
        self.shared.keys.refresh();
    }

    /// Refuses new clients, and waits until the transfers in progress have finished, `limit` has passed, or `is_cut` holds.
    pub fn drain(&mut self, limit: Duration, mut is_cut: impl FnMut() -> bool) {
        let listener = self.listener.take();
        if let (Some(runtime), Some(listener)) = (&self.runtime, listener) {
            listener.abort();
            // This waits until the task has ended. Its error only reports the abort.
            runtime.block_on(listener).ok();
        }
        let connections = &self.shared.connections;
        let began = Instant::now();
        connections.close_all();
        while connections.count() > 0 && began.elapsed() < limit && !is_cut() {
            SystemClock::default().sleep(STOP_POLL);
        }
    }
}

/// Removes expired uploads periodically, once the gateway has connected to the cluster.
async fn sweep(mut keys: Keys, expiry: Duration) {
    while let Ok((Some(fs), exports)) = keys
        .table
        .wait_for(|table| table.fs.is_some())
        .await
        .map(|table| (table.fs.clone(), table.exports.clone()))
    {
        tokio::task::spawn_blocking(move || uploads::expire(&fs, &exports, expiry)).await.ok();
        tokio::time::sleep(SWEEP_EVERY.min(expiry / 2)).await;
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if self.listener.is_some() {
            self.drain(STOP_MAX, || false);
        }
        let Some(runtime) = self.runtime.take() else { return };
        // This closes the remaining connections, which cancels their operations.
        runtime.shutdown_timeout(STOP_MAX);
        // `end` asks the log's thread to stop, and returns `false` if its queue is too full for that. Joining the
        // thread would then block.
        if let Some(log) = &self.shared.access_log
            && log.end()
        {
            self.log_writer.take().map(std::thread::JoinHandle::join);
        }
        let fs = self.shared.keys.table.borrow().fs.clone();
        if let Some(Err(error)) = fs.map(|fs| fs.with_timeout(STOP_MAX).close()) {
            tracing::warn!(%error, "failed to end the session; all acknowledged objects are durable");
        }
    }
}
