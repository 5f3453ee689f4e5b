//! The gateway: serves gRPC on the connections that a daemon has accepted and found to carry HTTP/2.
//!
//! Its thread and runtime start with the first connection and end soon after the last, so a daemon without callers
//! over gRPC pays for neither.

use std::io;
use std::net::Shutdown;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

use super::link::{Link, LinkStream};
use super::relay::Relay;
use super::server::{block_on, serve_links};
use crate::transport::Socket;

/// The most open connections. One more displaces the oldest that has made no authenticated call.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// The concurrent calls on one connection.
const STREAMS_MAX: u32 = 32;
/// The bytes that a connection may send ahead of what the server has read.
const WINDOW_BYTES: u32 = 256 << 10;
/// The interval at which the thread checks whether any connection is left.
const IDLE_CHECK: Duration = Duration::from_secs(5);

/// Whether these first bytes of a connection begin the HTTP/2 preface (RFC 9113, section 3.4). No frame does.
#[must_use]
pub fn is_http2(received: &[u8]) -> bool {
    received.starts_with(b"PRI * HTTP/2.0")
}

/// A daemon's authenticated gRPC server. Dropping it stops it.
#[derive(Debug)]
pub struct Gateway {
    relay: Arc<Relay>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The connections, oldest first.
    links: Vec<Weak<Link>>,
    /// The channels to the thread: one for accepted connections, and one that only signals the stop. The thread ends
    /// when they are dropped.
    running: Option<(mpsc::Sender<Accepted>, oneshot::Sender<()>)>,
    thread: Option<JoinHandle<()>>,
}

/// A connection and the bytes already read from it.
type Accepted = (Arc<Link>, Bytes);

impl Gateway {
    /// Creates a gateway without a thread.
    #[must_use]
    pub fn new(relay: Relay) -> Self {
        Self { relay: Arc::new(relay), state: Arc::default() }
    }

    /// Returns the relay, which knows the daemon's security policy.
    #[must_use]
    pub fn relay(&self) -> Arc<Relay> {
        Arc::clone(&self.relay)
    }

    /// Takes over an accepted connection, with or without TLS, from which `received` has been read. Does not wait for the peer.
    pub fn adopt(&self, socket: Arc<Socket>, received: &[u8]) {
        let link = Link::new(socket);
        if let Err(error) = self.pass_on(&link, Bytes::copy_from_slice(received)) {
            let peer = link.socket.peer_address().map(|peer| peer.to_string()).unwrap_or_default();
            self.relay.metrics.rejections().unauthenticated(&peer, &error);
        }
    }

    fn pass_on(&self, link: &Arc<Link>, received: Bytes) -> io::Result<()> {
        let full = || io::Error::other("too many gRPC connections are open");
        let mut state = self.state.lock();
        if !state.make_room() {
            return Err(full());
        }
        if state.running.as_ref().is_none_or(|(accepted, _)| accepted.is_closed()) {
            self.start(&mut state)?;
        }
        let sent = state.running.as_ref().and_then(|(to, _)| to.try_send((Arc::clone(link), received)).ok());
        sent.ok_or_else(full)?;
        state.links.push(Arc::downgrade(link));
        Ok(())
    }

    fn start(&self, state: &mut State) -> io::Result<()> {
        let (accepted, incoming) = mpsc::channel(CONNECTIONS_MAX);
        let (stop, stopped) = oneshot::channel();
        let relay = Arc::clone(&self.relay);
        let shared = Arc::clone(&self.state);
        let previous = state.thread.take();
        state.running = Some((accepted, stop));
        state.thread = Some(std::thread::Builder::new().name("grpc".into()).spawn(move || {
            // The caller may be an event loop, so it is this thread that waits for its predecessor.
            join(previous);
            let served = block_on(serve(relay, &shared, incoming, stopped));
            if let Err(error) = served {
                tracing::warn!(%error, "failed to serve gRPC; closing its connections");
            }
        })?);
        Ok(())
    }

    /// Lets the calls in flight finish for a moment, closes all connections and waits for the thread.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        state.running = None;
        let thread = state.thread.take();
        drop(state);
        join(thread);
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.stop();
    }
}

impl State {
    /// Returns whether another connection fits, if necessary after closing an unauthenticated one.
    fn make_room(&mut self) -> bool {
        self.links.retain(|link| link.strong_count() > 0);
        if self.links.len() < CONNECTIONS_MAX {
            return true;
        }
        let is_spare = |link: &Weak<Link>| link.upgrade().is_none_or(|link| !link.is_authenticated());
        let Some(oldest) = self.links.iter().position(is_spare) else { return false };
        if let Some(link) = self.links.remove(oldest).upgrade() {
            // An error means that the connection has ended already.
            drop(link.socket.shutdown(Shutdown::Both));
        }
        true
    }

    /// Makes the thread end if it has no connection, by dropping the channels to it.
    fn retire_if_idle(&mut self) {
        if self.links.iter().all(|link| link.strong_count() == 0) {
            self.running = None;
        }
    }
}

async fn serve(
    relay: Arc<Relay>,
    state: &Mutex<State>,
    incoming: mpsc::Receiver<Accepted>,
    mut stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let incoming = ReceiverStream::new(incoming).map(|(link, received)| LinkStream::new(link, received));
    let server =
        Server::builder().max_concurrent_streams(STREAMS_MAX).initial_connection_window_size(WINDOW_BYTES);
    let stopping = async {
        while timeout(IDLE_CHECK, &mut stopped).await.is_err() {
            state.lock().retire_if_idle();
        }
    };
    serve_links(server, relay, incoming, stopping).await
}

fn join(thread: Option<JoinHandle<()>>) {
    if thread.is_some_and(|thread| thread.join().is_err()) {
        tracing::error!("the gRPC thread panicked; stopping the process");
        std::process::abort();
    }
}
