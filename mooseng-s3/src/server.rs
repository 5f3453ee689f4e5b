//! Accepts connections, within limits.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::config::Config;
use crate::front::{Front, IDLE_MAX};

const CONNECTIONS_MAX: usize = 1024;
const BUFFER_BYTES: usize = 128 << 10;
/// How long a client may leave a response unread.
const STALL_MAX_MS: u32 = 600_000;
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
const LINGER_MAX: Duration = Duration::from_secs(10);

pub(crate) fn tls(config: &Config) -> anyhow::Result<Option<TlsAcceptor>> {
    let Some(chain) = &config.tls_certificate_file else { return Ok(None) };
    let read = |path| mooseng_env::text::read(path, mooseng_env::config::FILE_BYTES_MAX);
    let load = || {
        let key =
            PrivateKeyDer::from_pem_slice(read(config.tls_key_file.as_ref().unwrap_or(chain))?.as_bytes())?;
        let chain = CertificateDer::pem_slice_iter(read(chain)?.as_bytes()).collect::<Result<_, _>>()?;
        #[expect(
            deprecated,
            reason = "it lacks post-quantum key exchange, like the cluster's own connections"
        )]
        let builder =
            rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        anyhow::Ok(
            builder
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(chain, key)?,
        )
    };
    let loaded = load()
        .context("tls_certificate_file and tls_key_file must hold a certificate and its key, as PEM")?;
    Ok(Some(Arc::new(loaded).into()))
}

/// Sets the options that connections inherit.
pub(crate) fn adopt(listener: std::net::TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    sockopt::set_tcp_nodelay(&listener, true)?;
    sockopt::set_tcp_user_timeout(&listener, STALL_MAX_MS)?;
    rustix::net::listen(&listener, CONNECTIONS_MAX as i32)?;
    TcpListener::from_std(listener)
}

pub(crate) async fn serve(listener: TcpListener, tls: Option<TlsAcceptor>, front: Front) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let Ok((socket, peer)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let (tls, front, peer) = (tls.clone(), front.clone(), peer.ip().to_canonical());
        connections.spawn(async move {
            match tls {
                Some(tls) => converse(timeout(HANDSHAKE_MAX, tls.accept(socket)).await??, peer, front).await,
                None => converse(socket, peer, front).await,
            }
        });
    }
}

async fn converse(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: IpAddr,
    front: Front,
) -> io::Result<()> {
    let service = hyper::service::service_fn(move |request| front.clone().answer(request, peer));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX).max_buf_size(BUFFER_BYTES);
    http.serve_connection(TokioIo::new(&mut stream), service).await.ok();
    // Closing with unread data would reset the connection, and hide the response from a client that still sends.
    let linger = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    };
    timeout(LINGER_MAX, linger).await?
}
