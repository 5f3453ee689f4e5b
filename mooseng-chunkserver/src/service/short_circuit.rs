//! Serves short-circuit reads. A reader on the same machine receives a read-only descriptor and the checksums of a
//! copy, and reads it directly. Data written later fails those checksums, and the reader asks the server again.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::fd_passing;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{convert, pb};
use mooseng_types::{ChunkCause, ChunkVersion};

use crate::scheduler::Owner;
use crate::service::completion::fault;
use crate::service::request::{Tokens, decode};
use crate::store::{Chunk, Store, StoreError};

/// A request for a short-circuit descriptor.
#[derive(Debug)]
pub(crate) struct ShortCircuitRequest {
    pub(crate) chunk: Arc<Chunk>,
    pub(crate) owner: Owner,
    oldest: ChunkVersion,
    not_in_doubt: bool,
    /// The name of the client's Unix socket, which receives the descriptor.
    mailbox: Bytes,
}

impl ShortCircuitRequest {
    /// Decodes the request and checks its token. Returns `None` for other request kinds.
    pub(crate) fn admit(
        kind: u16,
        body: &Bytes,
        store: &Store,
        tokens: &mut Tokens,
        now_unix_s: u64,
    ) -> Option<Result<Self, CallError>> {
        (kind == pb::LendCopyRequest::KIND)
            .then(|| decode(body).and_then(|request| Self::of(request, store, tokens, now_unix_s)))
    }

    fn of(
        request: pb::LendCopyRequest,
        store: &Store,
        tokens: &mut Tokens,
        now_unix_s: u64,
    ) -> Result<Self, CallError> {
        let replica = convert::replica(request.chunk, request.part)?;
        let token = tokens.check(&request.token, replica, now_unix_s)?;
        if !token.read {
            return Err(fault(ChunkCause::TokenInvalid, "the token does not allow reading"));
        }
        // Such a token allows reading only one version of the copy.
        if mooseng_protocol::token::is_exact(&request.token) {
            return Err(fault(ChunkCause::Busy, "only the server can check the version of every read"));
        }
        let chunk = store.find(replica).ok_or(StoreError::NotFound { part: replica })?;
        let oldest = ChunkVersion::from_raw(request.version).max(token.base_version);
        let owner = Owner::of_token(token.session, &request.token);
        Ok(Self { chunk, owner, oldest, not_in_doubt: request.whole, mailbox: request.mailbox })
    }

    /// Sends the descriptor and returns the copy's version, length and checksums. A reply without `lent` makes the
    /// client read over the network.
    pub(crate) fn execute(&self, now: Duration) -> Result<pb::LendCopyReply, CallError> {
        let opened = self.chunk.open_short_circuit(now, self.oldest, self.not_in_doubt)?;
        let Some(opened) = opened else {
            return Ok(pb::LendCopyReply { packed: true, ..Default::default() });
        };
        let sent = fd_passing::send(opened.file.as_fd(), &self.mailbox).inspect_err(|error| {
            tracing::debug!(copy = %self.chunk.id(), %error, "failed to pass a short-circuit descriptor; the client reads over the network");
        });
        let Ok(receipt) = sent else { return Ok(pb::LendCopyReply::default()) };
        Ok(pb::LendCopyReply {
            lent: true,
            packed: false,
            version: opened.version.raw(),
            copy_length: u32::try_from(opened.copy_length).unwrap_or(u32::MAX),
            checksums: opened.checksums,
            receipt: Bytes::copy_from_slice(&receipt),
        })
    }
}
