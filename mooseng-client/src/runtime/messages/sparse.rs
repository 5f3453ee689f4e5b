//! The requests and replies that concern the holes of a file.

use mooseng_protocol::convert::{self, BadMessage, ranges_to_wire};
use mooseng_protocol::pb;
use mooseng_types::{CHUNK_SIZE, InodeId};

use super::WriteOptions;
use crate::pure::file::{CommitJob, DataMap, WriteJob};

/// Builds a commit that reports the written and punched blocks. [`super::commit`] reports none, and the masters then
/// take the whole chunk for data.
#[must_use]
pub fn commit(meta: pb::RequestMeta, inode: InodeId, job: &CommitJob) -> pb::CommitWriteRequest {
    let mut request = super::commit(meta, inode, &job.commit);
    for (chunk, blocks) in request.chunks.iter_mut().zip(&job.blocks) {
        let written = ranges_to_wire(&blocks.written);
        let punched = ranges_to_wire(&blocks.punched);
        chunk.blocks = Some(pb::BlockChanges { written, punched });
        chunk.opens_tail = job.tail.is_some_and(|(key, _)| key.index.raw() == chunk.index);
    }
    request
}

/// Builds the write, without a payload, of a piece that [is a hole](WriteJob::is_hole).
#[must_use]
pub fn punch_chunk(job: &WriteJob, options: WriteOptions) -> pb::WriteChunkRequest {
    let request = super::write_chunk(&job.grant, job.offset_in_chunk(), &[], options);
    pb::WriteChunkRequest { hole_length: job.piece.data.len() as u32, ..request }
}

/// Parses the map that was requested from `offset` on.
pub fn data_map(reply: pb::MapDataReply, offset: u64) -> Result<DataMap, BadMessage> {
    let data: Vec<_> = reply.data.iter().map(|range| range.from..range.to).collect();
    let section = offset - offset % CHUNK_SIZE..reply.next.unwrap_or(u64::MAX);
    if !section.contains(&offset) || !data.iter().flat_map(|range| [range.start, range.end]).is_sorted() {
        return Err(BadMessage { field: "data" });
    }
    Ok(DataMap { attr: convert::attributes(reply.attr)?, section, data, is_inline: reply.inline })
}
