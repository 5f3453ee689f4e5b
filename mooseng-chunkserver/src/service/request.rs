//! Executes data requests: decodes them, checks the token, finds or places the chunk, and calls the store. Uses no
//! sockets, threads or clocks, so connections and the simulator share it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::convert;
use mooseng_protocol::frame::PAYLOAD_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::{Token, is_exact};
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkCause, ChunkVersion, ReplicaId};

use crate::erasure_storage::EncodedShard;
use crate::scheduler::{Extent, Owner, Ticket};
use crate::service::change::{Change, ChangeKind, CopyChange};
use crate::service::completion::fault;
use crate::service::digests;
use crate::service::gathered::{PackedWrite, check_extents};
pub use crate::service::tokens::Tokens;
use crate::store::{
    Chunk, DeliveredPiece, READ_MAX, ReadRequest, ReadResult, Store, StoreError, WriteDependency,
};
use mooseng_env::BufferPool;

/// Maximum number of servers after the first in a chain.
pub(crate) const CHAIN_MAX: usize = 15;
/// Maximum number of checksums in a payload split at block boundaries.
const CHECKSUMS_MAX: usize = PAYLOAD_MAX / BLOCK_SIZE as usize + 1;

const _: () = assert!(PAYLOAD_MAX <= mooseng_env::buffer::LENGTH_MAX, "a payload fits into a buffer");

/// A request, decoded.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "each is the message of its name")]
pub enum Request {
    Write(pb::WriteChunkRequest),
    Sync(pb::SyncChunkRequest),
    Truncate(pb::TruncateChunkRequest),
    Read(pb::ReadChunkRequest),
    Deliver(pb::DeliverPartRequest),
    Extents(pb::WriteExtentsRequest),
    Packed(pb::WritePackedRequest),
}

impl Request {
    /// Decodes the body of a frame.
    pub fn decode(kind: u16, body: &Bytes) -> Result<Self, CallError> {
        match kind {
            pb::WriteChunkRequest::KIND => decode(body).map(Self::Write),
            pb::SyncChunkRequest::KIND => decode(body).map(Self::Sync),
            pb::TruncateChunkRequest::KIND => decode(body).map(Self::Truncate),
            pb::ReadChunkRequest::KIND => decode(body).map(Self::Read),
            pb::DeliverPartRequest::KIND => decode(body).map(Self::Deliver),
            pb::WriteExtentsRequest::KIND => decode(body).map(Self::Extents),
            pb::WritePackedRequest::KIND => decode(body).map(Self::Packed),
            kind => Err(CallError::Rejected {
                message: format!("a chunkserver does not support request kind {kind:#x}"),
            }),
        }
    }

    /// Whether the request's data follows it as a payload.
    pub(crate) fn has_payload(&self) -> bool {
        matches!(self, Self::Write(_) | Self::Deliver(_) | Self::Extents(_) | Self::Packed(_))
    }

    /// Returns the number of downstream servers in the chain.
    #[must_use]
    pub fn downstream_count(&self) -> usize {
        match self {
            Self::Write(request) => request.chain.len(),
            Self::Sync(request) => request.chain.len(),
            Self::Truncate(request) => request.chain.len(),
            Self::Extents(request) => request.chain.len(),
            Self::Packed(request) => request.chain.len(),
            Self::Read(_) | Self::Deliver(_) => 0,
        }
    }

    /// Removes and returns the next server of the chain.
    pub fn take_next(&mut self) -> Result<Option<pb::ServerAddress>, CallError> {
        let chain = match self {
            Self::Write(request) => &mut request.chain,
            Self::Sync(request) => &mut request.chain,
            Self::Truncate(request) => &mut request.chain,
            Self::Extents(request) => &mut request.chain,
            Self::Packed(request) => &mut request.chain,
            Self::Read(_) | Self::Deliver(_) => return Ok(None),
        };
        if chain.len() > CHAIN_MAX {
            return Err(CallError::Rejected {
                message: format!("a chain has at most {CHAIN_MAX} more servers"),
            });
        }
        Ok(if chain.is_empty() { None } else { Some(chain.remove(0)) })
    }

    /// Checks the token and finds or places the copy. A payload of `payload_length` bytes follows.
    pub(crate) fn admit(
        &self,
        store: &Store,
        tokens: &mut Tokens,
        now_unix_s: u64,
        payload_length: usize,
    ) -> Result<Work, CallError> {
        let (token_bytes, chunk_id, shard_index, version) = match self {
            Self::Write(request) => (&request.token, request.chunk, request.part, request.version),
            Self::Sync(request) => (&request.token, request.chunk, request.part, request.version),
            Self::Truncate(request) => (&request.token, request.chunk, request.part, request.version),
            Self::Read(request) => (&request.token, request.chunk, request.part, request.version),
            Self::Deliver(request) => (&request.token, request.chunk, request.part, 0),
            Self::Extents(request) => (&request.token, request.chunk, 0, request.version),
            Self::Packed(request) => {
                let token = tokens.check_reservation(&request.token, now_unix_s)?;
                let write = PackedWrite::admit(store, &token, request, payload_length)?;
                return Ok(Work::Change(Change::Packed(write)));
            }
        };
        let replica = convert::replica(chunk_id, shard_index)?;
        let token = tokens.check(token_bytes, replica, now_unix_s)?;

        let kind = match self {
            Self::Read(request) => return admit_read(store, &token, request).map(Work::Read),
            Self::Deliver(request) => {
                check_payload(payload_length, &request.checksums)?;
                return admit_delivery(store, token, request).map(Work::Change);
            }
            Self::Write(request) => write_kind(request, payload_length)?,
            Self::Extents(request) => {
                check_extents(&request.extents, payload_length)?;
                let dependency = dependency(request.continues, request.exists);
                ChangeKind::Extents { extents: request.extents.clone(), sync: request.sync, dependency }
            }
            Self::Sync(_) => ChangeKind::Sync,
            Self::Truncate(request) => ChangeKind::Truncate { length: request.length.into() },
            Self::Packed(_) => unreachable!("a packed write is admitted with its reservation's token"),
        };

        // Version 0 means the token's version.
        if !token.write || (version != 0 && version != token.version.raw()) {
            let message = "the token does not allow writing this version of the chunk";
            return Err(fault(ChunkCause::TokenInvalid, message));
        }
        tokens.check_voiding(store, &token, now_unix_s)?;

        let chunk = match store.find(replica) {
            Some(chunk) => chunk,
            None if token.create && !kind.expects_data() => store.find_or_place(replica)?,
            // A new copy would have a hole where the earlier data belongs.
            None => return Err(StoreError::NotFound { part: replica }.into()),
        };
        let origin = mooseng_protocol::token::origin(token_bytes);
        let owner = Owner::of_token(token.session, token_bytes);
        Ok(Work::Change(Change::Copy(CopyChange { chunk, token, owner, origin, kind })))
    }
}

pub(crate) fn decode<R: Rpc>(body: &Bytes) -> Result<R, CallError> {
    R::decode(body.clone()).map_err(|error| CallError::Rejected { message: format!("{}: {error}", R::NAME) })
}

/// Checks the lengths of a write, which may be empty: it then only makes the copy adopt the token's version.
fn write_kind(request: &pb::WriteChunkRequest, payload_length: usize) -> Result<ChangeKind, CallError> {
    let hole_length = request.hole_length as usize;
    check_payload(payload_length, &request.checksums)?;
    check_hole(hole_length, payload_length)?;
    Ok(ChangeKind::Write {
        offset: request.offset.into(),
        length: payload_length,
        hole_length,
        checksums: request.checksums.clone(),
        sync: request.sync,
        dependency: dependency(request.continues, request.exists),
    })
}

fn dependency(continues: bool, exists: bool) -> WriteDependency {
    match (continues, exists) {
        (true, _) => WriteDependency::Unsynced,
        (false, true) => WriteDependency::Existing,
        (false, false) => WriteDependency::Nothing,
    }
}

fn check_payload(length: usize, checksums: &[u32]) -> Result<(), CallError> {
    if length > PAYLOAD_MAX || checksums.len() > CHECKSUMS_MAX {
        let message = format!("a write has at most 1 MiB, not {length} bytes");
        return Err(CallError::Rejected { message });
    }
    Ok(())
}

fn check_hole(length: usize, payload_length: usize) -> Result<(), CallError> {
    if length > PAYLOAD_MAX || (length > 0 && payload_length > 0) {
        let message =
            format!("a hole has at most 1 MiB and no payload, not {length} and {payload_length} bytes");
        return Err(CallError::Rejected { message });
    }
    Ok(())
}

fn admit_delivery(
    store: &Store,
    token: Token,
    request: &pb::DeliverPartRequest,
) -> Result<Change, CallError> {
    if !token.write || !token.create || token.part.is_full_copy() {
        return Err(fault(ChunkCause::TokenInvalid, "the token does not allow creating a shard"));
    }
    let replica = token.part;
    // Only the first piece may create the shard.
    let chunk = match request.offset {
        0 => store.find_or_place_for_fetch(replica)?,
        _ => store.find(replica).ok_or(StoreError::NotFound { part: replica })?,
    };
    let offset = request.offset.into();
    let checksums = request.checksums.clone();
    let piece = DeliveredPiece { version: token.version, offset, checksums, is_last: request.last };
    let owner = Owner::of_token(token.session, &request.token);
    Ok(Change::Copy(CopyChange { chunk, token, owner, origin: 0, kind: ChangeKind::Deliver(piece) }))
}

fn admit_read(store: &Store, token: &Token, read: &pb::ReadChunkRequest) -> Result<Read, CallError> {
    if !token.read {
        return Err(fault(ChunkCause::TokenInvalid, "the token does not allow reading"));
    }
    let encoded = shard_to_encode(token.part, read)?;
    let replica = if encoded.is_some() { ReplicaId::full_copy(token.part.chunk()) } else { token.part };
    let chunk = store.find(replica).ok_or(StoreError::NotFound { part: replica })?;

    let range = ReadRequest {
        // A copy that has missed a committed version must not supply its old data.
        oldest: ChunkVersion::from_raw(read.version).max(token.base_version),
        offset: read.offset.into(),
        length: read.length.into(),
        verify: read.verify,
        intact: read.intact,
        not_in_doubt: read.whole,
    };
    let exact_version = is_exact(&read.token).then_some(token.version);
    let owner = Owner::of_token(token.session, &read.token);
    let digested = digests::sections(&read.digests_of)?;
    Ok(Read { chunk, owner, range, exact_version, encoded, digested })
}

/// Returns the shard to encode from a full copy, or `None` for a read of stored data.
fn shard_to_encode(
    replica: ReplicaId,
    read: &pb::ReadChunkRequest,
) -> Result<Option<EncodedShard>, CallError> {
    if read.data_parts == 0 {
        return Ok(None);
    }
    let code = convert::code(read.data_parts, read.parity_parts)?;
    let length = u64::from(read.made_length);
    if replica.is_full_copy() || replica.index() > code.shards() || length > CHUNK_SIZE {
        let message = format!("cannot encode {replica} from a chunk of {length} bytes with code {code}");
        return Err(CallError::Rejected { message });
    }
    if u64::from(read.length) > READ_MAX {
        let message = format!("a read has at most 1 MiB, not {} bytes", read.length);
        return Err(CallError::Rejected { message });
    }
    Ok(Some(EncodedShard { shard: replica, code, length }))
}

/// The local work for an admitted request.
#[derive(Debug)]
pub(crate) enum Work {
    Change(Change),
    Read(Read),
}

/// A read of a chunk.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) chunk: Arc<Chunk>,
    pub(crate) owner: Owner,
    range: ReadRequest,
    /// The only version that the token allows, if it excludes newer ones.
    exact_version: Option<ChunkVersion>,
    encoded: Option<EncodedShard>,
    /// The sections whose digests are wanted instead of data; empty for a read of data.
    digested: Vec<Range<u64>>,
}

impl Read {
    /// Returns its ticket for the scheduler of its disk.
    pub(crate) fn ticket(&self) -> Ticket {
        let ReadRequest { oldest, offset, length, .. } = self.range;
        let mut ticket = Ticket::transfer(self.owner);
        // With an extent, the scheduler can start adjacent reads in a row, which saves seeks.
        if length > BLOCK_SIZE && self.encoded.is_none() {
            let replica = self.chunk.id();
            ticket.extent = Some(Extent { replica, version: oldest, start: offset, end: offset + length });
        }
        ticket
    }

    /// Executes the read.
    pub(crate) fn execute(
        &self,
        store: &Store,
        now: Duration,
        buffers: &Arc<BufferPool>,
    ) -> Result<ReadResult, CallError> {
        let result = self.read(store, now, buffers)?;
        if let Some(version) = self.exact_version
            && version != result.version
        {
            let message = format!("{} has changed since version {version}", self.chunk.id());
            return Err(fault(ChunkCause::Stale, message));
        }
        Ok(result)
    }

    /// Returns what the request asks for: a shard that is encoded from the copy, stored data, or its digests.
    fn read(&self, store: &Store, now: Duration, buffers: &Arc<BufferPool>) -> Result<ReadResult, CallError> {
        if let Some(shard) = self.encoded {
            return Ok(shard.read(&self.chunk, now, &self.range, buffers)?);
        }
        if self.digested.is_empty() {
            return Ok(self.read_stored(store, now, &self.range, buffers)?);
        }
        digests::read(self.chunk.id(), &self.digested, buffers, |section| {
            let length = section.end - section.start;
            let range = ReadRequest { offset: section.start, length, verify: true, ..self.range };
            Ok(self.read_stored(store, now, &range, buffers)?)
        })
    }

    fn read_stored(
        &self,
        store: &Store,
        now: Duration,
        range: &ReadRequest,
        buffers: &Arc<BufferPool>,
    ) -> Result<ReadResult, StoreError> {
        let result = self.chunk.read(now, range, buffers);
        // A damaged copy still serves its intact blocks, because no other copy may have them intact.
        if matches!(result, Err(StoreError::Broken { .. }))
            && let Some(salvaged) = store.read_salvaged(&self.chunk, range, buffers)
        {
            return salvaged;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::token::TokenKey;
    use mooseng_types::ChunkId;

    use super::*;

    fn full(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    #[test]
    fn encoding_read_validates_shard_index_and_length() {
        let request = pb::ReadChunkRequest {
            data_parts: 4,
            parity_parts: 2,
            made_length: CHUNK_SIZE as u32,
            length: READ_MAX as u32,
            ..Default::default()
        };
        let encoded = |index, request: &pb::ReadChunkRequest| {
            shard_to_encode(ReplicaId::new(full(1).chunk(), index).unwrap(), request)
        };
        assert!(encoded(6, &request).unwrap().is_some());
        assert!(encoded(7, &request).is_err() && encoded(0, &request).is_err());
        for wrong in [
            pb::ReadChunkRequest { length: u32::MAX, ..request.clone() },
            pb::ReadChunkRequest { made_length: u32::MAX, ..request.clone() },
            pb::ReadChunkRequest { parity_parts: 300, ..request.clone() },
        ] {
            assert!(encoded(1, &wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn invalid_shard_index_is_rejected_before_token_check() {
        let store = Store::open(Vec::new(), mooseng_types::ClusterId::from_bytes([1; 16]), 0, Arc::default());
        let store = store.unwrap();
        let mut tokens = Tokens::new(TokenKey::new(&[1; 32]));
        for replica in [49, 256, u32::MAX] {
            let requests = [
                Request::Write(pb::WriteChunkRequest { chunk: 1, part: replica, ..Default::default() }),
                Request::Sync(pb::SyncChunkRequest { chunk: 1, part: replica, ..Default::default() }),
                Request::Truncate(pb::TruncateChunkRequest { chunk: 1, part: replica, ..Default::default() }),
                Request::Read(pb::ReadChunkRequest { chunk: 1, part: replica, ..Default::default() }),
            ];
            for request in requests {
                match request.admit(&store, &mut tokens, 1, 0) {
                    Err(CallError::Rejected { message }) => assert_eq!(
                        message,
                        format!(
                            "c1 has no shard {replica}: 0 is a full copy, and shards are numbered from 1 to 48"
                        )
                    ),
                    other => panic!("{other:?}"),
                }
            }
        }
    }
}
