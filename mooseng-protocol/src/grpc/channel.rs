//! A `tonic` channel over a connected [`Socket`].

use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::link::{Link, LinkStream};
use crate::transport::Socket;

/// Opens a channel on the current runtime. It never connects again.
pub(super) async fn over(socket: Arc<Socket>) -> io::Result<Channel> {
    let endpoint =
        Endpoint::from_shared(format!("http://{}", socket.peer_address()?)).map_err(io::Error::other)?;
    let stream = LinkStream::new(Link::new(socket), Bytes::new())?;
    endpoint.connect_with_connector(SingleUseConnector(Some(stream))).await.map_err(io::Error::other)
}

/// A connector that has one connection.
struct SingleUseConnector(Option<LinkStream>);

impl Service<Uri> for SingleUseConnector {
    type Response = TokioIo<LinkStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(self.0.take().map(TokioIo::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}
