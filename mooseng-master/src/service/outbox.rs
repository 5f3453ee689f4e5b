//! The queue of outgoing frames.

use std::sync::Arc;

use mooseng_meta::MetaStore;
use mooseng_protocol::frame::{self, FLAG_ERROR, FLAG_ONE_WAY, FLAG_PUSH, FLAG_REPLY, Header};
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use prost::Message;

use super::{Effect, Scan};
use crate::conn::ConnId;

/// The service's pending effects for the runtime.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Vec<Effect>);

impl Outbox {
    pub(super) fn reply(&mut self, conn: ConnId, to: Header, result: Result<&[u8], &CallError>) {
        if to.flags & FLAG_ONE_WAY == 0 {
            self.0.push(Effect::Frame(conn, reply_frame(to, result)));
        }
    }

    pub(super) fn push<R: Rpc>(&mut self, conn: ConnId, message: &R) {
        self.0.push(Effect::Frame(conn, push_frame(message)));
    }

    /// Pushes a message to every connected client.
    pub(super) fn announce<R: Rpc>(&mut self, message: &R) {
        self.0.push(Effect::Announce(push_frame(message)));
    }

    pub(super) fn cut(&mut self, conn: ConnId) {
        self.0.push(Effect::Cut(conn));
    }

    pub(super) fn scan(&mut self, store: Arc<dyn MetaStore>, scan: Scan) {
        self.0.push(Effect::Scan(store, scan));
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.0)
    }
}

fn push_frame<R: Rpc>(message: &R) -> Vec<u8> {
    let header = Header { kind: R::KIND, flags: FLAG_PUSH, ..Header::default() };
    // A push names only a few chunks or an address. One that did not fit would be lost, which pushes tolerate.
    frame::encode(header, &message.encode_to_vec(), 0).unwrap_or_default()
}

/// Returns the reply frame for `to`. A reply that exceeds the frame size, because of data that other clients stored,
/// becomes an error.
pub(crate) fn reply_frame(to: Header, result: Result<&[u8], &CallError>) -> Vec<u8> {
    let header = |flags| Header { flags: FLAG_REPLY | flags, deadline_ms: 0, ..to };
    let refuse = |error: &CallError| {
        // An error's text is bounded, so this one fits.
        frame::encode(header(FLAG_ERROR), &error.to_reply().encode_to_vec(), 0).unwrap_or_default()
    };
    match result.map(|body| frame::encode(header(0), body, 0)) {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => {
            tracing::error!(%error, request = rpc::name(to.kind), "a reply exceeds the frame size; sending an error instead");
            refuse(&CallError::Rejected { message: format!("the reply exceeds the frame size: {error}") })
        }
        Err(error) => refuse(error),
    }
}
