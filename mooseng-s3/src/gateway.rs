//! Starts and stops a gateway.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mooseng_env::metrics::Endpoint;
use tokio::runtime::{Builder, Runtime};

use crate::call::{OPERATIONS_MAX, Shared};
use crate::config::Config;
use crate::front::Front;
use crate::keys::Keys;
use crate::{server, uploads};

/// How long a stop waits for the operations, and then for the masters.
const STOP_MAX: Duration = Duration::from_secs(5);
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

/// A running gateway. Dropping it stops it.
pub struct Gateway {
    runtime: Option<Runtime>,
    shared: Arc<Shared>,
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
        let tls = server::tls(config)?;
        let listener = TcpListener::bind(&config.listen)
            .with_context(|| format!("cannot listen on {}", config.listen))?;
        let runtime = Builder::new_multi_thread()
            .enable_all()
            .thread_name("s3")
            .max_blocking_threads(2 * OPERATIONS_MAX)
            .build()?;
        let shared = Arc::new(Shared::new(Keys::start(config.clone())?, config.all_domains()));
        runtime.spawn(server::serve(
            runtime.block_on(async { server::adopt(listener) })?,
            tls,
            Front::new(&shared),
        ));
        runtime.spawn(sweep(shared.keys.clone(), config.upload_expiry()));
        let metrics = Endpoint::start_as("s3", &config.url(), &config.metrics_listen);
        metrics.attach(shared.clone());
        Ok(Self { runtime: Some(runtime), shared, _metrics: metrics })
    }

    /// Connects in the background, without waiting for a request.
    pub fn connect(&self) {
        self.shared.keys.refresh();
    }
}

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
        let Some(runtime) = self.runtime.take() else { return };
        let _all = runtime.block_on(async {
            tokio::time::timeout(STOP_MAX, self.shared.turns.acquire_many(OPERATIONS_MAX as u32)).await
        });
        runtime.shutdown_background();
        let fs = self.shared.keys.table.borrow().fs.clone();
        if let Some(Err(error)) = fs.map(|fs| fs.with_timeout(STOP_MAX).close()) {
            tracing::warn!(%error, "failed to end the session; all acknowledged objects are durable");
        }
    }
}
