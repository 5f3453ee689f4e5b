//! A read request to one chunkserver, and its verified reply. Pure.

use bytes::Bytes;
use mooseng_protocol::checksum;
use mooseng_types::{ChunkCause, ReplicaId};

/// A read request for one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    /// The index among the source's servers.
    pub place: usize,
    /// The shard index; 0 for a full copy.
    pub index: u8,
    /// The offset in the copy or shard.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// Refuse the read if the copy is in doubt.
    pub whole: bool,
    /// Another copy is available, so do not wait long for a connection to this server.
    pub others: bool,
}

/// A server's reply.
#[derive(Debug)]
pub enum ReadReply {
    /// Data from `offset` of the chunk, with the copy's length and the verification result of each block.
    Bytes {
        /// The offset of the data.
        offset: u64,
        /// The bytes; beyond `copy_length` the chunk reads as zero.
        bytes: Bytes,
        /// Blocks (by number in the chunk) that do not match their checksums.
        damaged: Vec<u64>,
        /// The length of the copy.
        copy_length: u64,
    },
    /// The server cannot serve the read.
    Fault(ChunkCause),
}

impl ReadReply {
    /// Verifies a payload against its checksums. `payload` is an offset in the copy or shard, and the bytes from there
    /// on. They may extend on both sides beyond the requested `range`, which is an offset and a length.
    #[must_use]
    pub fn verified(
        copy: ReplicaId,
        payload: (u64, Bytes),
        checksums: &[u32],
        copy_length: u64,
        range: (u64, u64),
    ) -> Self {
        let (payload_start, bytes) = payload;
        let (wanted_start, wanted_length) = range;

        // A checksum is seeded with the replica and the block, so intact data from the wrong place fails too.
        let mut expected = checksums.iter();
        let mut damaged = Vec::new();
        for (block, section) in checksum::sections(payload_start, &bytes) {
            if expected.next() != Some(&checksum::of_section(copy, block, section)) {
                damaged.push(u64::from(block));
            }
        }

        // Trim the payload to the requested range.
        let end = (wanted_start + wanted_length).min(payload_start + bytes.len() as u64);
        let (offset, bytes) = if payload_start <= wanted_start && wanted_start <= end {
            (
                wanted_start,
                bytes.slice((wanted_start - payload_start) as usize..(end - payload_start) as usize),
            )
        } else {
            (payload_start, bytes)
        };
        Self::Bytes { offset, bytes, damaged, copy_length }
    }
}

/// Whether this fault may be transient.
pub(crate) fn is_transient(cause: ChunkCause) -> bool {
    !matches!(cause, ChunkCause::Damaged | ChunkCause::NoCopy | ChunkCause::Stale | ChunkCause::DiskFailed)
}

/// Returns `data` padded with zeros to `length` bytes.
pub(crate) fn padded(data: Bytes, length: u64) -> Bytes {
    if data.len() as u64 >= length {
        return data.slice(..length as usize);
    }
    let mut out = data.to_vec();
    out.resize(length as usize, 0);
    out.into()
}
