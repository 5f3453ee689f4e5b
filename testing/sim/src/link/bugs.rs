//! Injected repair bugs: a chunkserver mistakes one command for another, or reports work that it has not done.
//! Externally, this looks like a planner that skips a step.

use bytes::Bytes;
use mooseng_chunkserver::{Fetch, Request};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::token::{Token, TokenKey};
use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId, ServerId, SessionId};
use prost::Message as _;

use super::{CALL_TIMEOUT, Link};
use crate::bug::Bug;
use crate::config::SECRET;
use crate::server;
use crate::task::ChunkRequest;

/// Number of servers searched for a stale copy.
const SERVERS: u32 = 6;

impl Link {
    /// Returns the command as the server interprets it, or `None` if the server ignores it.
    pub(super) fn distort_command(&self, server: ServerId, kind: u16, body: &Bytes) -> Option<(u16, Bytes)> {
        match self.bug {
            Some(Bug::SkipVerification) if kind == pb::VerifyChunks::KIND => {
                let command = pb::VerifyChunks::decode(body.clone()).ok()?;
                let parts = command.parts.iter().filter_map(|part| ReplicaId::try_from(*part).ok());
                let parts: Vec<ReplicaId> = parts.collect();
                let copies = self.engine.copies().into_iter().filter(|(part, ..)| parts.contains(part));
                self.claim(server, copies.map(|(part, version, _)| (part, version)).collect());
                None
            }
            Some(Bug::CountUnfetched) if kind == schema::CopyChunk::KIND => {
                let command = schema::CopyChunk::decode(body.clone()).ok()?;
                let part = ReplicaId::full_copy(ChunkId::from_raw(command.chunk));
                self.claim(server, vec![(part, ChunkVersion::from_raw(command.version))]);
                Some((kind, body.clone()))
            }
            Some(Bug::ForgetJobs) if kind == schema::CopyChunk::KIND => {
                let command = schema::CopyChunk::decode(body.clone()).ok()?;
                let chunk = ChunkId::from_raw(command.chunk);
                let first = *self.first_requester.borrow_mut().entry(chunk).or_insert(self.master);
                (first == self.master).then(|| (kind, body.clone()))
            }
            Some(Bug::ForgetPatch) if kind == schema::CopyChunk::KIND => {
                let command =
                    schema::CopyChunk { patch: None, ..schema::CopyChunk::decode(body.clone()).ok()? };
                Some((kind, command.encode_to_vec().into()))
            }
            Some(Bug::ImportShort) if kind == schema::CopyChunk::KIND => {
                let mut command = schema::CopyChunk::decode(body.clone()).ok()?;
                if command.is_import {
                    command.length = command.length.div_ceil(2);
                }
                Some((kind, command.encode_to_vec().into()))
            }
            Some(Bug::SkipQuarantine) if kind == pb::QuarantineChunks::KIND => {
                let command = pb::QuarantineChunks::decode(body.clone()).ok()?;
                let parts = command.copies.iter().map(|it| pb::PartRef { chunk: it.chunk, index: it.index });
                let delete = pb::DeleteChunks { chunks: Vec::new(), parts: parts.collect() };
                Some((pb::DeleteChunks::KIND, delete.encode_to_vec().into()))
            }
            _ => Some((kind, body.clone())),
        }
    }

    /// Reports these copies to the master as present, complete and verified.
    fn claim(&self, server: ServerId, copies: Vec<(ReplicaId, ChunkVersion)>) {
        let status = |(part, version): (ReplicaId, ChunkVersion)| pb::CopyStatus {
            chunk: part.chunk().raw(),
            version: version.raw(),
            in_doubt: false,
            part: part.index().into(),
            verified: true,
            leaving: false,
            sketch: None,
        };
        let chunks = copies.into_iter().map(status).collect();
        let report = pb::ChunkReportRequest { server: server.raw(), chunks, ..Default::default() };
        self.port.send_to_master(self.master, &report);
    }

    /// Whether this shard is encoded as if the chunk were shorter, either by an injected bug or once to model a
    /// sporadic CPU error. The leader must detect this by comparing it with the other shards.
    pub(super) fn misencodes(&self, fetch: &Fetch) -> bool {
        let request = fetch.request();
        let is_odd = request.data_parts > 0 && request.part % 2 == 1;
        let made = ReplicaId::try_from(pb::PartRef { chunk: request.chunk, index: request.part });
        let is_first = || made.is_ok_and(|part| self.misencoded.borrow_mut().insert(part));
        is_odd && (self.bug == Some(Bug::EncodeShort) || is_first())
    }

    /// Omits shard sketches from a report, for injected bugs that the leader would otherwise detect.
    pub(super) fn hide_sketches(&self, report: &mut pb::ChunkReportRequest) {
        if matches!(self.bug, Some(Bug::EncodeShort | Bug::WrongShard | Bug::OldParity)) {
            report.chunks.iter_mut().for_each(|copy| copy.sketch = None);
        }
    }

    /// For an injected bug: returns the server with the oldest copy of the chunk to fetch, and a read token for it.
    pub(super) async fn find_stale_source(&self, fetch: &Fetch) -> Option<(String, Bytes)> {
        if self.bug != Some(Bug::FetchStale) {
            return None;
        }
        let wanted = fetch.request();
        let token = Token {
            part: ReplicaId::full_copy(ChunkId::from_raw(wanted.chunk)),
            base_version: ChunkVersion::from_raw(0),
            version: ChunkVersion::from_raw(0),
            read: true,
            write: false,
            create: false,
            session: SessionId::from_raw(0),
            expiry_unix_s: u64::MAX,
        };
        let token = Bytes::copy_from_slice(&TokenKey::new(&SECRET).sign(&token));
        let mut oldest: Option<(u32, String)> = None;
        for address in (0..SERVERS).map(server::address) {
            let read = pb::ReadChunkRequest {
                token: token.clone(),
                version: 0,
                length: 1,
                whole: false,
                ..wanted.clone()
            };
            let request = ChunkRequest::new(Request::Read(read));
            if let Ok(Some(read)) = self.port.call_server(&address, request, CALL_TIMEOUT / 10).await
                && oldest.as_ref().is_none_or(|(version, _)| read.version < *version)
            {
                oldest = Some((read.version, address));
            }
        }
        oldest.filter(|(version, _)| *version < wanted.version).map(|(_, address)| (address, token))
    }
}
