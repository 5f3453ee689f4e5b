//! Reads several small files from one chunkserver in one request.

use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::transport::{FrameStream, Progress};
use mooseng_types::{ReplicaId, ServerId};

use super::{ChunkClient, Repetition};
use crate::pure::chunk::Placement;
use crate::pure::file::read::group::Member;
use crate::pure::file::{ReadReply, ReadRequest};
use crate::runtime::{messages, wire};

/// How often the progress of a reply is sampled. Readers decide by it whether to wait for the group.
const SLICE: Duration = Duration::from_millis(20);

impl ChunkClient {
    /// Returns the verified content of each file, as far as the server has it. If the request fails, the list is
    /// empty.
    pub(crate) fn read_group(
        &self,
        server: &Placement,
        members: &[Member],
        timeout: Duration,
    ) -> Vec<Option<Bytes>> {
        let whole = |length| ReadRequest { place: 0, index: 0, offset: 0, length, whole: true, others: true };
        let reads = members
            .iter()
            .map(|member| messages::read_chunk(&member.source, whole(member.size()), false))
            .collect();
        let request = pb::ReadChunksRequest { reads };
        let reply = self.with_stream(server, Repetition::Allowed, |stream| {
            let exchange = || self.exchange_group(server.server, stream, &request, timeout);
            self.metrics.pass::<pb::ReadChunksRequest, _>(&server.address, exchange)
        });
        let chunks = reply.map(|reply| reply.chunks).unwrap_or_default();
        self.metrics.moved().received(chunks.iter().map(|chunk| chunk.data.len()).sum());
        members.iter().zip(chunks).map(|(member, chunk)| verified(member, chunk)).collect()
    }

    /// Sends the request, and waits until its reply has made no progress for `timeout`.
    fn exchange_group(
        &self,
        server: ServerId,
        stream: &mut FrameStream,
        request: &pb::ReadChunksRequest,
        timeout: Duration,
    ) -> Result<pb::ReadChunksReply, CallError> {
        let id = stream.send(request, &[], Duration::ZERO)?;
        let mut waited = Duration::ZERO;
        let mut progress = Progress::default();
        loop {
            let result = wire::receive_reply_within::<pb::ReadChunksRequest>(stream, id, SLICE);
            if !matches!(result, Err(CallError::Transport(TransportError::TimedOut { .. }))) {
                return result;
            }
            waited += SLICE;
            let now = self.clock.monotonic();
            if progress.observe(stream.socket().traffic(), waited) {
                self.hedging().moving(server, waited, now);
            } else if progress.idle(waited) >= timeout + self.hedging().congestion.allowance(server, now) {
                return result;
            }
        }
    }
}

/// Returns a file's content if the reply has an acceptable version of it and every block matches its checksum.
fn verified(member: &Member, chunk: pb::ChunkData) -> Option<Bytes> {
    // A file in a snapshot needs exactly its own version: a newer copy may have been written after the snapshot was
    // removed.
    let (opened, _) = &member.content;
    let is_exact = |version| !opened.attr.is_in_snapshot() || version == member.source.chunk.version.raw();
    let read = chunk.read.filter(|read| member.source.accepts(read.version) && is_exact(read.version))?;
    let copy = ReplicaId::full_copy(member.source.chunk.chunk);
    let payload = (read.offset.into(), chunk.data);
    match ReadReply::verified(copy, payload, &read.checksums, read.copy_length.into(), (0, member.size())) {
        // A slice would keep the whole reply in memory.
        ReadReply::Bytes { offset: 0, bytes, damaged, .. } if damaged.is_empty() => {
            Some(Bytes::copy_from_slice(&bytes))
        }
        _ => None,
    }
}
