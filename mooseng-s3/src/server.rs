//! Accepts connections, and speaks HTTP on them.

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::body::IDLE_MAX;
use crate::connections::{CONNECTIONS_MAX, Connection};
use crate::front::Front;
use crate::tls::Certificate;

const BUFFER_BYTES: usize = 128 << 10;
/// How long a client may leave a response unread.
const STALL_MAX_MS: u32 = 600_000;
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// How long a connection's further input is read and discarded after its last response.
const LINGER_MAX: Duration = Duration::from_secs(10);

/// Sets the options that connections inherit.
pub(crate) fn adopt(listener: std::net::TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    sockopt::set_tcp_nodelay(&listener, true)?;
    sockopt::set_tcp_user_timeout(&listener, STALL_MAX_MS)?;
    rustix::net::listen(&listener, CONNECTIONS_MAX as i32)?;
    TcpListener::from_std(listener)
}

pub(crate) async fn serve(listener: TcpListener, certificate: Option<Arc<Certificate>>, front: Front) {
    loop {
        let Ok((socket, peer)) = listener.accept().await else {
            // An error such as a lack of descriptors lasts for a while, so the loop must not spin.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let connection = front.shared.connections.admit().await;
        let tls = certificate.as_ref().map(|certificate| certificate.acceptor());
        let front = front.clone();
        let peer = peer.ip().to_canonical();
        #[expect(
            clippy::disallowed_methods,
            reason = "it outlives the listener in a stop; `Connections` bounds it"
        )]
        tokio::spawn(async move {
            let Some(tls) = tls else { return serve_connection(socket, peer, &connection, front).await };
            let handshake = unless_closed(&connection, timeout(HANDSHAKE_MAX, tls.accept(socket))).await;
            // Otherwise the connection had to close, or its handshake timed out or failed.
            if let Some(Ok(Ok(stream))) = handshake {
                serve_connection(stream, peer, &connection, front).await;
            }
        });
    }
}

/// Awaits `work`. Returns `None` if the connection is asked to close before that ends.
async fn unless_closed<T>(connection: &Connection, work: impl Future<Output = T>) -> Option<T> {
    match select(pin!(work), pin!(connection.closing.notified())).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: IpAddr,
    connection: &Arc<Connection>,
    front: Front,
) {
    let service =
        hyper::service::service_fn(move |request| front.clone().answer(request, peer, connection.serve()));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX).max_buf_size(BUFFER_BYTES);
    {
        let mut conversation = pin!(http.serve_connection(TokioIo::new(&mut stream), service));
        if unless_closed(connection, conversation.as_mut()).await.is_none() {
            // The connection has to close. One that has had a request first completes its present response.
            if !connection.is_new() {
                conversation.as_mut().graceful_shutdown();
                conversation.await.ok();
            }
            return;
        }
    }
    // Closing with unread data would reset the connection, and hide the response from a client that still sends.
    let linger = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    unless_closed(connection, timeout(LINGER_MAX, linger)).await;
}
