//! Serves the socket, and keeps the certificates and the shared mount up to date. The *shared mount* is a node's one
//! mount of the export, from which the volumes of its pods are bound.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use crate::config::{Config, Services};
use crate::controller::Controller;
use crate::identity::Identity;
use crate::node::Node;
use crate::secret::{self, Certificate, Publisher, Scope};
use crate::shared_mount;
use crate::status::unless;
use crate::store::Connection;
use crate::wire::controller_server::ControllerServer;
use crate::wire::identity_server::IdentityServer;
use crate::wire::node_server::NodeServer;

/// The interval of a duty, and the longest one after repeated failures.
const INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Enough for the calls of both services.
const THREADS_MAX: usize = 1024;

/// A running driver.
#[derive(Debug)]
pub struct Driver {
    runtime: Runtime,
    tasks: JoinSet<()>,
    connection: Option<Arc<Connection>>,
}

impl Driver {
    /// Starts to serve a Unix socket. The cluster need not be reachable.
    pub fn start(config: &Config, services: Services, socket: &Path) -> Result<Self> {
        secret::create_state(config)?;
        // Only checks the Secret's list of masters, so that a bad one fails the start.
        secret::masters(config)?;
        let config = Arc::new(Config { state: config.state.canonicalize()?, ..config.clone() });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(THREADS_MAX)
            .enable_all()
            .build()?;
        let listener = runtime
            .block_on(async { listen(socket) })
            .with_context(|| format!("listen on {}", socket.display()))?;
        let mut driver = Self { runtime, tasks: JoinSet::new(), connection: None };
        // On a node, the certificate's working copy belongs to the shared mount, which may be running, so a new one
        // must be for the same export. A node service alone starts even if the certificate cannot be adopted.
        let scope = if services == Services::Controller { Scope::Any } else { Scope::Same };
        if let Err(error) = Certificate::Client.adopt(&config, scope) {
            ensure!(services == Services::Node, error);
        }
        driver.follow_secret(&config, Certificate::Client);
        let controller =
            (services != Services::Node).then(|| driver.start_controller(&config)).transpose()?;
        let node = (services != Services::Controller).then(|| driver.start_node(&config));
        let serving = Server::builder()
            .add_service(IdentityServer::new(Identity { name: config.name.clone() }))
            .add_optional_service(controller.map(ControllerServer::new))
            .add_optional_service(node.map(NodeServer::new))
            .serve_with_incoming(UnixListenerStream::new(listener));
        let logged =
            async { serving.await.unwrap_or_else(|error| tracing::error!(%error, "failed to serve")) };
        driver.tasks.spawn_on(logged, driver.runtime.handle());
        Ok(driver)
    }

    /// Stops at once. The callers repeat the calls that were in progress.
    pub fn stop(self) {
        self.runtime.shutdown_background();
        if let Some(connection) = self.connection {
            connection.close();
        }
    }

    fn start_controller(&mut self, config: &Arc<Config>) -> Result<Controller> {
        Certificate::Admin.adopt(config, Scope::Any)?;
        self.follow_secret(config, Certificate::Admin);
        let connection = Arc::new(Connection::new(Arc::clone(config)));
        self.connection = Some(Arc::clone(&connection));
        let renewed = Arc::clone(&connection);
        self.repeat(move || renewed.renew());
        let reporter = Arc::clone(&connection);
        let config = Arc::clone(config);
        let mut publisher = Publisher::default();
        self.repeat(move || {
            let published = publisher.publish(&config);
            reporter.report_stale_secret(published.is_err());
            published
        });
        Ok(Controller::new(connection))
    }

    /// Starts the node service. The shared mount is upgraded in the background, so that a full disk or a failed upgrade
    /// does not keep the node from serving.
    fn start_node(&mut self, config: &Arc<Config>) -> Node {
        let own = Arc::clone(config);
        let mut is_offered = false;
        self.repeat(move || {
            is_offered = is_offered || shared_mount::offer_program(&own)?;
            shared_mount::upgrade(&own)
        });
        Node::new(Arc::clone(config))
    }

    fn follow_secret(&mut self, config: &Arc<Config>, certificate: Certificate) {
        let config = Arc::clone(config);
        self.repeat(move || certificate.adopt(&config, Scope::Same));
    }

    /// Runs a blocking duty now and at intervals, which double while it fails.
    fn repeat(&mut self, mut duty: impl FnMut() -> Result<()> + Send + 'static) {
        let repeated = async move {
            let mut interval = INTERVAL;
            // The blocking task owns the duty while it runs, and hands it back for the next round.
            while let Ok((result, same)) = tokio::task::spawn_blocking(move || (duty(), duty)).await {
                duty = same;
                interval = result.map_or_else(
                    |error| {
                        tracing::warn!("{error:#}");
                        (interval * 2).min(INTERVAL_MAX)
                    },
                    |()| INTERVAL,
                );
                tokio::time::sleep(interval).await;
            }
        };
        self.tasks.spawn_on(repeated, self.runtime.handle());
    }
}

/// Replaces the socket of a driver that has ended, and nothing else.
fn listen(socket: &Path) -> Result<UnixListener> {
    if let Some(old) = unless(&[ErrorKind::NotFound], socket.symlink_metadata())? {
        ensure!(old.file_type().is_socket(), "it exists, and is no socket");
        ensure!(UnixStream::connect(socket).is_err(), "another driver serves it");
        std::fs::remove_file(socket)?;
    }
    Ok(UnixListener::bind(socket)?)
}
