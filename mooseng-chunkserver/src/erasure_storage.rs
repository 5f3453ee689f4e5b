//! Serves shard reads from a full copy by encoding on the fly. A chunk is erasure-coded by having servers fetch its
//! shards.
//!
//! The chunk is cut into *rows* of one block per data shard. Block `n` of a data shard is its block of row `n`, and
//! block `n` of a parity shard is computed from that whole row. Shard indexes begin at 1, with the data shards.

use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, Code, ReplicaId};

use crate::erasure::parity_block;
use crate::store::{Chunk, READ_MAX, ReadBytes, ReadRequest, ReadResult, StoreError};
use mooseng_env::BufferPool;

/// A shard to compute from a full copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EncodedShard {
    pub(crate) shard: ReplicaId,
    pub(crate) code: Code,
    /// The length of the copy to encode; bytes beyond it count as zeros, whatever the copy holds.
    pub(crate) length: u64,
}

impl EncodedShard {
    /// Reads a range of the shard, widened to block boundaries.
    pub(crate) fn read(
        self,
        copy: &Arc<Chunk>,
        now: Duration,
        request: &ReadRequest,
        buffers: &Arc<BufferPool>,
    ) -> Result<ReadResult, StoreError> {
        let shard_length = self.code.shard_length(self.shard.index(), self.length);
        let from = request.offset.min(shard_length) / BLOCK_SIZE * BLOCK_SIZE;
        let to = (request.offset + request.length).next_multiple_of(BLOCK_SIZE).min(shard_length);
        let mut encoded = vec![0; usize::try_from(to.saturating_sub(from)).unwrap_or(0)];
        // An empty read returns the version, and fails for a missing copy even if the range is empty.
        let empty = ReadRequest { offset: 0, length: 0, ..*request };
        let version = copy.read(now, &empty, buffers)?.version;
        let reader = Reader { copy, now, request, buffers, length: self.length };
        let rows = (from / BLOCK_SIZE..).zip(encoded.chunks_mut(BLOCK_SIZE as usize));
        for (row, block) in rows {
            let begin = row * self.code.row_bytes();
            match u64::from(self.shard.index()) {
                index if index <= self.code.data().into() => {
                    reader.read(begin + (index - 1) * BLOCK_SIZE, block)?;
                }
                _ => {
                    let what = "cannot encode this shard";
                    let encode = |row: &[u8]| parity_block(self.code, self.shard.index(), row, block);
                    reader
                        .with(begin, self.code.row_bytes(), encode)?
                        .ok_or(StoreError::Invalid { part: self.shard, what })?;
                }
            }
        }
        let mut buffer = buffers.take(encoded.len());
        buffer.copy_from_slice(&encoded);
        let checksums = checksum::of_range(self.shard, from, &encoded);
        let bytes = ReadBytes::Memory { buffer, from: 0, length: encoded.len() };
        Ok(ReadResult { version, copy_length: shard_length, offset: from, checksums, bytes })
    }
}

/// Reads verified bytes of a copy.
struct Reader<'a> {
    copy: &'a Arc<Chunk>,
    now: Duration,
    request: &'a ReadRequest,
    buffers: &'a Arc<BufferPool>,
    length: u64,
}

impl Reader<'_> {
    /// Applies `read` to a range, zero-filled where the copy has no data. Bytes in the page cache are not copied.
    fn with<T>(&self, offset: u64, length: u64, mut read: impl FnMut(&[u8]) -> T) -> Result<T, StoreError> {
        let request = ReadRequest { offset, length, ..*self.request };
        if offset + length <= self.length
            && let Some(value) = self.copy.read_in_place(self.now, &request, &mut read)?
        {
            return Ok(value);
        }
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
        self.read(offset, &mut bytes)?;
        Ok(read(&bytes))
    }

    /// Fills `bytes` from the copy at `offset`. Bytes past the end of the copy are left unchanged.
    fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        let end = (offset + bytes.len() as u64).min(self.length);
        let mut at = offset;
        while at < end {
            let length = (end - at).min(READ_MAX);
            let request = ReadRequest { offset: at, length, verify: true, ..*self.request };
            let result = self.copy.read(self.now, &request, self.buffers)?;
            if let ReadBytes::Memory { buffer, from, length: found } = &result.bytes {
                let piece = &buffer[*from..from + found.min(&(length as usize))];
                let start = (at - offset) as usize;
                bytes[start..start + piece.len()].copy_from_slice(piece);
            }
            at += length;
        }
        Ok(())
    }
}
