//! An HTTP server on a thread of its own, for monitoring. Slow and idle peers cannot keep others out, or use up the
//! daemon's descriptors.

use std::collections::VecDeque;
use std::future::{Future as _, IntoFuture as _};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Sleep;

use crate::Threads;

/// The most open connections. A further one displaces the oldest.
const CONNECTIONS_MAX: usize = 32;
/// The time for a connection's only request and its reply.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(30);
/// The most threads for handlers that call `spawn_blocking`.
const BLOCKING_THREADS_MAX: usize = 4;
/// How long such a thread stays idle. It exceeds the usual scrape intervals.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_secs(300);
/// How long a stopping server waits for blocked handlers.
const STOP_MAX: Duration = Duration::from_secs(2);

/// A running server. Dropping it closes the listener and all connections.
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    threads: Threads,
}

impl HttpServer {
    /// Serves `router` on a thread with this name. A handler that may block must use `tokio::task::spawn_blocking`.
    pub fn start(name: &str, listener: TcpListener, router: Router) -> io::Result<Self> {
        Self::with_time_limit(name, listener, router, CONNECTION_TIME_MAX)
    }

    fn with_time_limit(
        name: &str,
        listener: TcpListener,
        router: Router,
        time_max: Duration,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name(name)
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_keep_alive(BLOCKING_THREAD_IDLE)
            .build()?;
        let entered = runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        drop(entered);
        let listener = BoundedListener { listener, open: VecDeque::new(), time_max };
        let router = router.layer(axum::middleware::map_response(close_after));
        let (stop, stopped) = oneshot::channel();
        let threads = Threads::default();
        threads.spawn(name, move || {
            runtime.block_on(async {
                let mut tasks = JoinSet::new();
                tasks.spawn(axum::serve(listener, router).into_future());
                // The sender is dropped to stop the server.
                drop(stopped.await);
            });
            runtime.shutdown_timeout(STOP_MAX);
        })?;
        Ok(Self { address, stop: Some(stop), threads })
    }

    /// Returns the listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.stop = None;
        self.threads.join();
    }
}

/// Without keep-alive, the time limit of a connection never interrupts a later request.
async fn close_after(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// A listener that limits the number and the lifetime of its connections.
struct BoundedListener<L> {
    listener: L,
    /// Oldest first. Dropping an entry ends its connection.
    open: VecDeque<oneshot::Sender<()>>,
    time_max: Duration,
}

impl<L: Listener> Listener for BoundedListener<L> {
    type Io = Connection<L::Io>;
    type Addr = L::Addr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        // Displaced connections close, and new ones are read, before the next is accepted.
        tokio::task::yield_now().await;
        let (io, peer) = self.listener.accept().await;
        self.open.retain(|connection| !connection.is_closed());
        if self.open.len() >= CONNECTIONS_MAX {
            self.open.pop_front();
        }
        let (keep, displaced) = oneshot::channel();
        self.open.push_back(keep);
        let deadline = Box::pin(tokio::time::sleep(self.time_max));
        (Connection { io, deadline, displaced, has_ended: false }, peer)
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

/// A connection whose reads and writes fail once it is too old or displaced.
struct Connection<I> {
    io: I,
    deadline: Pin<Box<Sleep>>,
    displaced: oneshot::Receiver<()>,
    has_ended: bool,
}

impl<I: Unpin> Connection<I> {
    /// Returns the stream, or an error once the connection has ended. Polling the deadline and the displacement also
    /// makes either wake the task.
    fn io(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut I>> {
        self.has_ended = self.has_ended
            || self.deadline.as_mut().poll(context).is_ready()
            || Pin::new(&mut self.displaced).poll(context).is_ready();
        if self.has_ended { Err(io::ErrorKind::TimedOut.into()) } else { Ok(Pin::new(&mut self.io)) }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Connection<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().io(context)?.poll_read(context, buffer)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for Connection<I> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().io(context)?.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io(context)?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io(context)?.poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;

    use super::*;

    fn server(time_max: Duration) -> HttpServer {
        let router = Router::new().route("/", axum::routing::get(async || "hello"));
        HttpServer::with_time_limit("test", TcpListener::bind("127.0.0.1:0").unwrap(), router, time_max)
            .unwrap()
    }

    fn send(server: &HttpServer, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    fn reply(mut stream: TcpStream) -> String {
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        reply
    }

    #[test]
    fn idle_connections_give_way_to_a_request() {
        let server = server(Duration::from_secs(3600));
        let mut idle: Vec<_> = (0..2 * CONNECTIONS_MAX).map(|_| send(&server, "")).collect();
        assert!(reply(send(&server, "GET / HTTP/1.1\r\n\r\n")).ends_with("hello"));
        assert!(idle.drain(..=CONNECTIONS_MAX).all(|displaced| reply(displaced).is_empty()));
    }

    #[test]
    fn silent_connection_times_out() {
        let server = server(Duration::from_millis(50));
        assert_eq!(reply(send(&server, "")), "");
    }

    #[test]
    fn malformed_request_is_refused() {
        let server = server(CONNECTION_TIME_MAX);
        assert!(reply(send(&server, "\x16\x03\x01 nonsense\r\n\r\n")).starts_with("HTTP/1.1 400"));
    }
}
