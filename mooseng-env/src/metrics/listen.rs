//! Opens the port of the monitoring endpoint, at once or when the machine gets its address.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};

use axum::Router;

use crate::Threads;
use crate::config::check_local;
use crate::http::HttpServer;
use crate::late_address::RETRY_PAUSE;

/// Starts the server, and logs its address or its failure.
pub(super) fn serve(listen: &str, router: Router) -> Option<HttpServer> {
    let listener = crate::listener::bind_host(listen).or_else(|error| {
        tracing::warn!(%error, listen, "cannot serve metrics there, so a free port is used; set metrics_listen to another address");
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
    });
    let server = listener.and_then(|listener| HttpServer::start("metrics", listener, router));
    match &server {
        Ok(server) => {
            tracing::info!(url = %format_args!("http://{}/metrics", server.address()), "metrics are available")
        }
        Err(error) => {
            tracing::warn!(%error, "failed to start the metrics endpoint; continuing without it")
        }
    }
    server.ok()
}

/// A thread that waits for an address, and then owns its server. Dropping it stops both.
pub(super) struct LateServer {
    stop: Option<SyncSender<()>>,
    threads: Threads,
}

impl LateServer {
    pub(super) fn start(listen: String, router: Router) -> Self {
        let (stop, stopped) = sync_channel(0);
        let threads = Threads::default();
        let wait = move || {
            // `Some(None)` means that the start has failed; it is not tried again.
            let mut server = None;
            while stopped.recv_timeout(RETRY_PAUSE) == Err(RecvTimeoutError::Timeout) {
                if server.is_none() && check_local("metrics_listen", &listen).is_ok() {
                    server = Some(serve(&listen, router.clone()));
                }
            }
        };
        if let Err(error) = threads.spawn("metrics-address", wait) {
            tracing::warn!(%error, "failed to start the metrics endpoint; continuing without it");
        }
        Self { stop: Some(stop), threads }
    }
}

impl Drop for LateServer {
    fn drop(&mut self) {
        self.stop = None;
        self.threads.join();
    }
}
