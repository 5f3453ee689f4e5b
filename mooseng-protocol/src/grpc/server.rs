//! Runs a gRPC server for a backend. A daemon's own port and a master's `grpc_listen` address differ only in their
//! backends, and in how their connections arrive.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::Server;

use super::link::{Link, LinkStream};
use super::router::{Backend, Router};
use crate::transport::Socket;

/// How long a stopping daemon waits for replies to reach their callers.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// Runs a server on the calling thread, with its own runtime, so that slow calls affect nothing else.
pub(super) fn block_on(server: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(server)
}

/// Serves connections until `stopping` completes, and then lets their calls finish for a moment.
pub(super) async fn serve_links(
    server: Server,
    backend: Arc<dyn Backend>,
    incoming: impl Stream<Item = io::Result<LinkStream>> + Send + 'static,
    stopping: impl Future,
) -> io::Result<()> {
    let router = Router::new(backend).await?;
    // Nothing is sent on this channel: dropping `stop` begins the server's shutdown.
    let (stop, stopped) = oneshot::channel::<()>();
    let mut serving = JoinSet::new();
    serving.spawn(server.serve_with_incoming_shutdown(router, incoming, async { drop(stopped.await) }));
    stopping.await;
    drop(stop);
    match timeout(DRAIN_MAX, serving.join_next()).await {
        Ok(Some(served)) => served?.map_err(io::Error::other),
        // Dropping the runtime closes the remaining connections.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Serves a listener without TLS until `stop` fires or its sender is dropped. Connections beyond the limit are closed.
pub fn serve_listener(
    listener: std::net::TcpListener,
    backend: Arc<dyn Backend>,
    connections_max: usize,
    stop: oneshot::Receiver<()>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let mut links: Vec<Weak<Link>> = Vec::new();
    let mut admit = move |socket| {
        links.retain(|link| link.strong_count() > 0);
        if links.len() >= connections_max {
            // Dropping the socket closes the connection.
            return None;
        }
        let link = Link::new(Arc::new(socket));
        links.push(Arc::downgrade(&link));
        Some(LinkStream::new(link, Bytes::new()))
    };
    block_on(async move {
        let accepted = TcpListenerStream::new(TcpListener::from_std(listener)?);
        let incoming = accepted.filter_map(move |stream| match stream.and_then(|stream| stream.into_std()) {
            Ok(stream) => admit(Socket::accepted(stream)),
            Err(error) => Some(Err(error)),
        });
        serve_links(Server::builder(), backend, incoming, stop).await
    })
}
