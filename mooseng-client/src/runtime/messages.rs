//! Converts chunk operations to wire requests and parses their replies. The mount and the simulator both use these
//! functions to run the actions of a file's core.

#[doc(hidden)]
pub mod batch;
mod cells;
pub mod gathered;
pub mod locks;
pub mod names;
pub mod packed;
mod regions;
#[doc(hidden)]
pub mod small_file;
pub mod sparse;

use std::sync::Arc;

use bytes::Bytes;
use mooseng_protocol::convert::{self, BadMessage};
use mooseng_protocol::{checksum, pb};
use mooseng_types::{
    Attributes, BLOCK_SIZE, ChunkId, ChunkIndex, ChunkVersion, Code, FsError, InodeId, ReplicaId, ServerId,
    TimeNs,
};

use crate::pure::chunk::{
    ChunkRef, Commit, Grant, Granted, GrantedShards, Located, Opened, PatchBase, Placement,
};
use crate::pure::file::{
    ChainReport, GrantParams, InlineJob, LocateJob, ReadRequest, Source, SyncJob, WriteJob,
};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::aliases::{WriteHow, sync_part, write_part};

/// The shard index that denotes a full copy.
const WHOLE: u32 = 0;

/// Options for a chain write.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteOptions {
    /// Sync every copy before replying.
    pub sync: bool,
    /// A copy must report if it may have lost data acknowledged under an earlier version.
    pub continues: bool,
    /// Every copy has acknowledged a write under this lease, so a missing copy must not be recreated.
    pub exists: bool,
}

#[doc(hidden)]
impl WriteOptions {
    pub fn of_write(job: &WriteJob) -> Self {
        Self { sync: job.sync, continues: job.continues, exists: job.exists }
    }

    /// For the empty write with which a chain adopts a version.
    pub fn of_adoption(job: &SyncJob) -> Self {
        Self { sync: job.durable, continues: job.continues, exists: job.exists }
    }
}

/// Builds a write lease request.
#[must_use]
pub fn grant(
    meta: pb::RequestMeta,
    inode: InodeId,
    index: ChunkIndex,
    params: &GrantParams,
) -> pb::GrantWriteRequest {
    pb::GrantWriteRequest {
        meta: Some(meta),
        inode: inode.raw(),
        index: index.raw(),
        failed_servers: params.failed.iter().map(|server| server.raw()).collect(),
        nothing_written: params.nothing_written,
        renew: params.renew,
        piece: params.piece,
        ..Default::default()
    }
}

/// Adds a report about the chain to a write lease request.
#[must_use]
#[doc(hidden)]
pub fn with_chain_report(request: pb::GrantWriteRequest, report: &ChainReport) -> pb::GrantWriteRequest {
    pb::GrantWriteRequest {
        full_servers: report.full.iter().map(|server| server.raw()).collect(),
        acknowledged_version: report.acknowledged.map(ChunkVersion::raw),
        ..request
    }
}

/// Fails if the reply is from a master of an earlier release, which does nothing about the reported full servers.
pub(crate) fn check_space(reply: &pb::GrantWriteReply, report: &ChainReport) -> Result<(), FsError> {
    if report.full.is_empty() || reply.handles_full_servers { Ok(()) } else { Err(FsError::NoSpace) }
}

/// Parses the lease in a reply.
pub fn granted(reply: pb::GrantWriteReply) -> Result<Granted, BadMessage> {
    parse_grant(reply).map(Granted::convert)
}

/// Parses the file state and chunk locations in a reply.
pub fn located(reply: pb::LocateReply) -> Result<(Opened, Vec<Located>), BadMessage> {
    parse_locate(reply).map(|(opened, chunks)| (opened.convert(), chunks))
}

/// Parses the reply to an open.
pub fn opened(reply: pb::OpenReply) -> Result<Opened, BadMessage> {
    parse_open(reply).map(Opened::convert)
}

/// Parses the lease in a reply.
pub(crate) fn parse_grant(reply: pb::GrantWriteReply) -> Result<Granted<Attributes>, BadMessage> {
    let chunk = ChunkRef {
        chunk: ChunkId::from_raw(reply.chunk),
        version: ChunkVersion::from_raw(reply.version),
        token: reply.token,
    };
    let shards = match code(reply.data_parts, reply.servers.len())? {
        Some(code) if reply.part_tokens.len() != usize::from(code.shards()) => {
            return Err(BadMessage { field: "part_tokens" });
        }
        code => code.map(|code| GrantedShards { code, tokens: reply.part_tokens }),
    };
    Ok(Granted {
        grant: Grant { chunk, servers: placements(reply.servers), parts: shards },
        valid_length: reply.valid_length.into(),
        inline: reply.inline,
        fresh: reply.fresh,
        attr: reply.attr.map(Attributes::try_from).transpose()?,
        below: reply.below.map(patch_base).transpose()?,
    })
}

/// Parses the base chunk of a patch.
fn patch_base(below: pb::Below) -> Result<PatchBase, BadMessage> {
    let base = below.chunk.ok_or(BadMessage { field: "below" })?;
    Ok(PatchBase { chunk: Arc::new(location(*base)?), patched: convert::ranges(&below.patched)? })
}

/// Builds the request that commits written data.
#[must_use]
pub fn commit(meta: pb::RequestMeta, inode: InodeId, commit: &Commit) -> pb::CommitWriteRequest {
    let chunk = |chunk: &crate::pure::chunk::CommitChunk| pb::CommittedChunk {
        index: chunk.index.raw(),
        chunk: chunk.chunk.raw(),
        version: chunk.version.raw(),
        release: commit.release,
        written: convert::ranges_to_wire(&chunk.written),
        blocks: None,
        opens_tail: false,
    };
    pb::CommitWriteRequest {
        meta: Some(meta),
        inode: inode.raw(),
        size_at_least: commit.size_at_least,
        chunks: commit.chunks.iter().map(chunk).collect(),
        mtime_ns: commit.mtime.map(TimeNs::raw),
    }
}

/// Builds an inline write request.
#[must_use]
pub fn write_inline(meta: pb::RequestMeta, inode: InodeId, job: &InlineJob) -> pb::WriteInlineRequest {
    let append = job.append.is_some();
    pb::WriteInlineRequest {
        meta: Some(meta),
        inode: inode.raw(),
        offset: if append { 0 } else { narrow(job.piece.offset) },
        data: job.piece.data.clone(),
        append,
        content_version: None,
        made_ns: 0,
    }
}

/// An inline write that the masters refuse unless the file has the `expected` content version. An append overwrites
/// nothing and is not guarded.
#[must_use]
pub fn guarded_write_inline(
    meta: pb::RequestMeta,
    inode: InodeId,
    job: &InlineJob,
    expected: Option<u64>,
    now: mooseng_types::TimeNs,
) -> pb::WriteInlineRequest {
    let content_version = if job.append.is_none() { expected } else { None };
    let made_ns = content_version.map_or(0, |_| now.raw());
    pb::WriteInlineRequest { content_version, made_ns, ..write_inline(meta, inode, job) }
}

/// Builds the request that releases leases.
#[must_use]
pub fn release_leases(
    meta: pb::RequestMeta,
    inode: InodeId,
    indexes: &[ChunkIndex],
) -> pb::ReleaseLeaseRequest {
    let indexes = indexes.iter().map(|index| index.raw()).collect();
    pb::ReleaseLeaseRequest { meta: Some(meta), inode: inode.raw(), indexes }
}

/// Builds a request for chunk locations.
#[must_use]
pub fn locate(session: u64, inode: InodeId, job: &LocateJob) -> pb::LocateRequest {
    pb::LocateRequest { session, inode: inode.raw(), first_index: job.first.raw(), count: job.count }
}

/// Returns the erasure code of a chunk with shards on this many servers, or `None` for full copies.
fn code(data_parts: u32, servers: usize) -> Result<Option<Code>, BadMessage> {
    let shards = u32::try_from(servers).unwrap_or(u32::MAX);
    (data_parts > 0).then(|| convert::code(data_parts, shards.saturating_sub(data_parts))).transpose()
}

/// Parses the file state and chunk locations in a reply.
pub(crate) fn parse_locate(reply: pb::LocateReply) -> Result<(Opened<Attributes>, Vec<Located>), BadMessage> {
    let opened = Opened { attr: convert::attributes(reply.attr)?, inline: reply.inline };
    Ok((opened, reply.chunks.into_iter().map(location).collect::<Result<_, BadMessage>>()?))
}

fn location(chunk: pb::ChunkLocation) -> Result<Located, BadMessage> {
    Ok(Located {
        code: code(chunk.data_parts, chunk.servers.len())?,
        index: ChunkIndex::from_raw(chunk.index),
        chunk: ChunkRef {
            chunk: ChunkId::from_raw(chunk.chunk),
            version: ChunkVersion::from_raw(chunk.version),
            token: chunk.token,
        },
        valid_length: chunk.valid_length.into(),
        servers: placements(chunk.servers),
        nearest: chunk.nearest as usize,
        differs: chunk.differs,
        below: chunk.below.map(|below| patch_base(*below)).transpose()?,
    })
}

/// Parses the reply to an open.
pub(crate) fn parse_open(reply: pb::OpenReply) -> Result<Opened<Attributes>, BadMessage> {
    Ok(Opened { attr: convert::attributes(reply.attr)?, inline: reply.inline })
}

/// Writes `data` at `offset` of a chunk.
#[must_use]
pub fn write_chunk(grant: &Grant, offset: u64, data: &[u8], options: WriteOptions) -> pb::WriteChunkRequest {
    let chunk = &grant.chunk;
    pb::WriteChunkRequest {
        token: chunk.token.clone(),
        chunk: chunk.chunk.raw(),
        version: chunk.version.raw(),
        offset: narrow(offset),
        checksums: checksum::of_range(ReplicaId::full_copy(chunk.chunk), offset, data),
        chain: chain_tail(grant),
        sync: options.sync,
        continues: options.continues,
        exists: options.exists,
        hole_length: 0,
        part: WHOLE,
    }
}

/// Builds the write of one server's share of a piece at `offset` of an erasure-coded chunk. The share may be empty.
#[must_use]
pub fn write_shard(
    grant: &Grant,
    position: usize,
    offset: u64,
    blocks: &[&[u8]],
    options: WriteOptions,
) -> pb::WriteChunkRequest {
    let (shard, token) = shard_at(grant, position);
    let row = grant.code().map_or(0, |code| offset / code.row_bytes());
    let first = narrow(row);
    let checksums = (first..).zip(blocks).map(|(block, bytes)| checksum::of_section(shard, block, bytes));
    pb::WriteChunkRequest {
        token,
        chunk: shard.chunk().raw(),
        version: grant.chunk.version.raw(),
        offset: narrow(row * BLOCK_SIZE),
        checksums: checksums.collect(),
        chain: Vec::new(),
        sync: options.sync,
        continues: options.continues,
        exists: options.exists,
        hole_length: 0,
        part: shard.index().into(),
    }
}

/// Builds the request that syncs and finishes a server's shard.
#[must_use]
pub fn sync_shard(grant: &Grant, position: usize) -> pb::SyncChunkRequest {
    let (shard, token) = shard_at(grant, position);
    pb::SyncChunkRequest {
        token,
        chunk: shard.chunk().raw(),
        version: grant.chunk.version.raw(),
        chain: Vec::new(),
        part: shard.index().into(),
    }
}

/// Returns the id and the token of the shard on the server at `position`. Shard indexes start at 1.
fn shard_at(grant: &Grant, position: usize) -> (ReplicaId, Bytes) {
    let index = u8::try_from(position + 1).ok().and_then(|index| ReplicaId::new(grant.chunk.chunk, index));
    let token = grant.parts.as_ref().and_then(|shards| shards.tokens.get(position));
    (index.unwrap_or(ReplicaId::full_copy(grant.chunk.chunk)), token.cloned().unwrap_or_default())
}

/// Makes a chunk durable.
#[must_use]
pub fn sync_chunk(grant: &Grant) -> pb::SyncChunkRequest {
    let chunk = &grant.chunk;
    pb::SyncChunkRequest {
        token: chunk.token.clone(),
        chunk: chunk.chunk.raw(),
        version: chunk.version.raw(),
        chain: chain_tail(grant),
        part: WHOLE,
    }
}

/// Truncates or extends a chunk to exactly `length`.
#[must_use]
pub fn truncate_chunk(grant: &Grant, length: u64) -> pb::TruncateChunkRequest {
    let chunk = &grant.chunk;
    pb::TruncateChunkRequest {
        token: chunk.token.clone(),
        chunk: chunk.chunk.raw(),
        version: chunk.version.raw(),
        length: narrow(length),
        chain: chain_tail(grant),
        part: WHOLE,
    }
}

/// Reads a range of a chunk; with `verify`, the server checks its copy first.
#[must_use]
pub fn read_chunk(source: &Source, request: ReadRequest, verify: bool) -> pb::ReadChunkRequest {
    pb::ReadChunkRequest {
        token: source.chunk.token.clone(),
        chunk: source.chunk.chunk.raw(),
        version: source.chunk.version.raw(),
        offset: narrow(request.offset),
        length: narrow(request.length),
        verify,
        intact: source.intact,
        whole: request.whole,
        part: request.index.into(),
        ..Default::default()
    }
}

fn narrow(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns the servers after the first, which receives the request and passes it on.
fn chain_tail(grant: &Grant) -> Vec<pb::ServerAddress> {
    let address = |at: &Placement| pb::ServerAddress {
        server: at.server.raw(),
        address: at.address.clone(),
        region: String::new(),
    };
    grant.servers.iter().skip(1).map(address).collect()
}

fn placements(servers: Vec<pb::ServerAddress>) -> Vec<Placement> {
    let placement = |server: pb::ServerAddress| Placement {
        server: ServerId::from_raw(server.server),
        address: server.address,
    };
    servers.into_iter().map(placement).collect()
}
