//! The monitoring endpoint of a daemon: `/metrics`, `/livez` and `/readyz`.
//!
//! It starts before the daemon opens its data, and never prevents the daemon from starting. The daemon attaches a
//! [`Source`] once it serves.

mod listen;
mod process;
mod text;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use mooseng_types::metrics::Samples;
use parking_lot::Mutex;
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use tokio::sync::Semaphore;

use self::listen::{LateServer, serve};
use self::process::Process;
use crate::config::{self, ConfigError};
use crate::http::HttpServer;

/// The environment variable that replaces the default of `metrics_listen`.
pub const LISTEN_VARIABLE: &str = "MOOSENG_METRICS_LISTEN";

/// A kind of daemon.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Daemon {
    /// A master.
    Master,
    /// A chunkserver.
    Chunkserver,
    /// A mount.
    Mount,
}

impl Daemon {
    /// Returns the value of the label `daemon`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Master => "master",
            Self::Chunkserver => "chunkserver",
            Self::Mount => "mount",
        }
    }

    /// Returns the default of `metrics_listen`. The ports lie below those of a local cluster.
    #[must_use]
    pub fn default_listen(self) -> &'static str {
        match self {
            Self::Master => "127.0.0.1:9415",
            Self::Chunkserver => "127.0.0.1:9416",
            Self::Mount => "127.0.0.1:9417",
        }
    }

    /// Checks a value of `metrics_listen`, and gives it its canonical form.
    pub fn normalize_listen(self, listen: &mut String) -> Result<(), ConfigError> {
        if listen.is_empty() {
            return Ok(());
        }
        let port = self.default_listen().parse::<SocketAddr>().map_or(0, |default| default.port());
        config::address("metrics_listen", listen, port).map(drop)
    }
}

/// What a daemon reports. Neither method may wait for a disk or a peer.
pub trait Source: Send + Sync {
    /// Adds the current samples.
    fn collect(&self, samples: &mut Samples);

    /// Returns the reason why the daemon cannot do its work, if there is one.
    fn readiness(&self) -> Result<(), &'static str>;
}

/// The running endpoint. Dropping it closes its port.
pub struct Endpoint {
    shared: Arc<Shared>,
    server: Option<HttpServer>,
    /// Takes the place of `server` if the machine lacked the address at the start. It is kept only to be dropped.
    _late: Option<LateServer>,
}

struct Shared {
    process: Process,
    source: Mutex<Option<Arc<dyn Source>>>,
    /// One scrape and one readiness check run at a time, so that neither waits for the other.
    scrapes: Arc<Semaphore>,
    checks: Arc<Semaphore>,
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("server", &self.server).finish_non_exhaustive()
    }
}

impl Endpoint {
    /// Starts the endpoint of the daemon with this name. `listen` is the value of `metrics_listen`; an empty one
    /// disables the endpoint. It waits for an address that the machine lacks; if the port is taken, a free one on
    /// loopback is used and logged.
    #[must_use]
    pub fn start(daemon: Daemon, name: &str, listen: &str) -> Self {
        let assigned =
            if listen == daemon.default_listen() { std::env::var(LISTEN_VARIABLE).ok() } else { None };
        Self::start_as(daemon.name(), name, assigned.as_deref().unwrap_or(listen))
    }

    /// Like [`Endpoint::start`], for a daemon of any kind.
    #[must_use]
    pub fn start_as(daemon: &'static str, name: &str, listen: &str) -> Self {
        let shared = Arc::new(Shared {
            process: Process::new(daemon, name),
            source: Mutex::default(),
            scrapes: Arc::new(Semaphore::new(1)),
            checks: Arc::new(Semaphore::new(1)),
        });
        if listen.is_empty() {
            return Self { shared, server: None, _late: None };
        }
        let router = Router::new()
            .route("/metrics", get(metrics))
            .route("/livez", get(async || "ok\n"))
            .route("/readyz", get(readyz))
            .fallback(async || (StatusCode::NOT_FOUND, "not found; try /metrics, /livez or /readyz\n"))
            .with_state(Arc::clone(&shared));
        if let Err(error) = config::check_local("metrics_listen", listen) {
            tracing::warn!(%error, "the metrics endpoint waits for its address");
            return Self { shared, server: None, _late: Some(LateServer::start(listen.to_owned(), router)) };
        }
        Self { shared, server: serve(listen, router), _late: None }
    }

    /// Changes the daemon's name, for one that finds it only in its data.
    pub fn rename(&self, name: &str) {
        name.clone_into(&mut self.shared.process.name());
    }

    /// Reports this source from now on.
    pub fn attach(&self, source: Arc<dyn Source>) {
        *self.shared.source.lock() = Some(source);
    }

    /// Reports only the process from now on, which is not ready.
    pub fn detach(&self) {
        *self.shared.source.lock() = None;
    }
}

impl Shared {
    fn source(&self) -> Option<Arc<dyn Source>> {
        self.source.lock().clone()
    }

    fn readiness(&self) -> Result<(), &'static str> {
        self.source().ok_or("starting or stopping")?.readiness()
    }

    fn scrape(&self) -> Result<String, std::fmt::Error> {
        let mut samples = Samples::default();
        self.process.collect(self.readiness().is_ok(), &mut samples);
        if let Some(source) = self.source() {
            source.collect(&mut samples);
        }
        text::encode(samples)
    }
}

/// Runs `work` off the server's thread, once `turns` allows it.
async fn in_turn<T: Send + 'static>(
    turns: Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let turn = turns.acquire_owned().await.ok()?;
    let work = move || {
        // The permit moves into the task, so it lasts until the work ends, even if the request is cancelled.
        let _turn = turn;
        work()
    };
    tokio::task::spawn_blocking(work).await.ok()
}

async fn metrics(State(shared): State<Arc<Shared>>) -> Response {
    match in_turn(Arc::clone(&shared.scrapes), move || shared.scrape()).await {
        Some(Ok(text)) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "failed to collect the metrics\n").into_response(),
    }
}

async fn readyz(State(shared): State<Arc<Shared>>) -> (StatusCode, String) {
    match in_turn(Arc::clone(&shared.checks), move || shared.readiness()).await.unwrap_or(Err("stopping")) {
        Ok(()) => (StatusCode::OK, "ok\n".into()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::sync::Barrier;

    use super::*;

    fn fetch(endpoint: &Endpoint, path: &str) -> String {
        let mut stream = TcpStream::connect(endpoint.server.as_ref().unwrap().address()).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\n\r\n").unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        reply
    }

    /// Meets the test twice during a scrape.
    struct Slow(Barrier);

    impl Source for Slow {
        fn collect(&self, _: &mut Samples) {
            self.0.wait();
            self.0.wait();
        }

        fn readiness(&self) -> Result<(), &'static str> {
            Ok(())
        }
    }

    #[test]
    fn daemon_is_live_before_it_is_ready() {
        let endpoint = Endpoint::start(Daemon::Mount, "a\"b\\c\nd\r\u{1b}\u{9b}", "127.0.0.1:0");
        assert!(fetch(&endpoint, "/livez").starts_with("HTTP/1.1 200"));
        assert!(fetch(&endpoint, "/readyz?verbose").starts_with("HTTP/1.1 503"));
        assert!(fetch(&endpoint, "/other").starts_with("HTTP/1.1 404"));
        let metrics = fetch(&endpoint, "/metrics");
        assert!(metrics.contains(r#"name="a\"b\\c\nd\\x0d\\x1b\\x9b""#), "{metrics}");
        assert!(metrics.contains("\nmooseng_ready{daemon=\"mount\"} 0\n"), "{metrics}");
    }

    #[test]
    fn probes_answer_during_a_scrape() {
        let endpoint = Endpoint::start(Daemon::Master, "m", "127.0.0.1:0");
        let slow = Arc::new(Slow(Barrier::new(2)));
        endpoint.attach(Arc::clone(&slow) as _);
        std::thread::scope(|scope| {
            let scrape = scope.spawn(|| fetch(&endpoint, "/metrics"));
            slow.0.wait();
            assert!(
                ["/livez", "/readyz"].iter().all(|path| fetch(&endpoint, path).starts_with("HTTP/1.1 200"))
            );
            slow.0.wait();
            assert!(scrape.join().unwrap().contains("mooseng_ready{daemon=\"master\"} 1"));
        });
    }

    #[test]
    fn taken_port_is_replaced_by_a_free_one() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint::start(Daemon::Mount, "m", &taken.local_addr().unwrap().to_string());
        assert!(fetch(&endpoint, "/livez").ends_with("ok\n"));
        assert!(Endpoint::start(Daemon::Mount, "m", "").server.is_none());
    }
}
