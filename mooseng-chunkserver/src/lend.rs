//! Serves short-circuit reads. A reader on the same machine receives a read-only descriptor and the checksums of a
//! copy, and reads it directly. Data written later fails those checksums, and the reader asks the server again.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::handover;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{convert, pb};
use mooseng_types::{ChunkCause, ChunkVersion};

use crate::completion::fault;
use crate::request::{Tokens, decode};
use crate::store::{Chunk, Store, StoreError};

/// A request for a short-circuit descriptor.
#[derive(Debug)]
pub(crate) struct Lend {
    pub(crate) chunk: Arc<Chunk>,
    oldest: ChunkVersion,
    whole: bool,
    mailbox: Bytes,
}

impl Lend {
    /// Decodes the request and checks its token. Returns `None` for other request kinds.
    pub(crate) fn admit(
        kind: u16,
        body: &Bytes,
        store: &Store,
        tokens: &mut Tokens,
        now_unix_s: u64,
    ) -> Option<Result<Self, CallError>> {
        (kind == pb::LendCopyRequest::KIND)
            .then(|| decode(body).and_then(|it| Self::of(it, store, tokens, now_unix_s)))
    }

    fn of(
        it: pb::LendCopyRequest,
        store: &Store,
        tokens: &mut Tokens,
        now_unix_s: u64,
    ) -> Result<Self, CallError> {
        let part = convert::part(it.chunk, it.part)?;
        let token = tokens.check(&it.token, part, now_unix_s)?;
        if !token.read {
            return Err(fault(ChunkCause::TokenInvalid, "the token does not allow to read"));
        }
        let chunk = store.find(part).ok_or(StoreError::NotFound { part })?;
        let oldest = ChunkVersion::from_raw(it.version).max(token.base_version);
        Ok(Self { chunk, oldest, whole: it.whole, mailbox: it.mailbox })
    }

    /// Sends the descriptor and returns the copy's version, length and checksums.
    pub(crate) fn perform(&self, now: Duration) -> Result<pb::LendCopyReply, CallError> {
        let lent = self.chunk.lend(now, self.oldest, self.whole)?;
        if let Err(error) = handover::send(lent.file.as_fd(), &self.mailbox) {
            tracing::debug!(copy = %self.chunk.id(), %error, "its reader is on another machine");
            return Ok(pb::LendCopyReply::default());
        }
        Ok(pb::LendCopyReply {
            lent: true,
            version: lent.version.raw(),
            copy_length: u32::try_from(lent.copy_length).unwrap_or(u32::MAX),
            checksums: lent.checksums,
        })
    }
}
