//! Reads that ask for the digests of ranges instead of their data.

use std::ops::Range;
use std::sync::Arc;

use mooseng_env::BufferPool;
use mooseng_protocol::digest::{self, SECTIONS_MAX};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, pb};
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ReplicaId};

use crate::store::{ReadBytes, ReadResult};

/// Splits a request's ranges at block boundaries.
pub(super) fn sections(ranges: &[pb::ByteRange]) -> Result<Vec<Range<u64>>, CallError> {
    let mut sections = Vec::new();
    for range in ranges {
        let mut from = u64::from(range.from);
        let to = u64::from(range.to);
        while from != to {
            if from > to || to > CHUNK_SIZE || sections.len() == SECTIONS_MAX {
                let message =
                    format!("a read has digests of at most {SECTIONS_MAX} sections within the chunk");
                return Err(CallError::Rejected { message });
            }
            let end = to.min((from + 1).next_multiple_of(BLOCK_SIZE));
            sections.push(from..end);
            from = end;
        }
    }
    Ok(sections)
}

/// Returns the digests of sections, whose verified data `read` returns in memory.
pub(super) fn read(
    replica: ReplicaId,
    sections: &[Range<u64>],
    buffers: &Arc<BufferPool>,
    read: impl Fn(&Range<u64>) -> Result<ReadResult, CallError>,
) -> Result<ReadResult, CallError> {
    let mut digests = Vec::new();
    let mut bytes = Vec::new();
    for section in sections {
        let result = read(section)?;
        bytes.clear();
        if let ReadBytes::Memory { buffer, from, length } = &result.bytes {
            // The result may begin before the section, at the boundary of its block.
            bytes.extend_from_slice(&buffer[*from..][..*length][(section.start - result.offset) as usize..]);
        }
        // This cuts off what follows the section, or adds zeros if the copy ends within it.
        bytes.resize((section.end - section.start) as usize, 0);
        digests.extend(digest::of_section(&bytes));
    }
    // The version is read last, so that it reveals a writer that has arrived meanwhile.
    let ReadResult { version, copy_length, .. } = read(&(0..0))?;
    let mut buffer = buffers.take(digests.len());
    buffer.copy_from_slice(&digests);
    let bytes = ReadBytes::Memory { buffer, from: 0, length: digests.len() };
    Ok(ReadResult {
        version,
        copy_length,
        offset: 0,
        checksums: checksum::of_range(replica, 0, &digests),
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_split_at_blocks_and_bounded() {
        let split = |from, to| sections(&[pb::ByteRange { from, to }]).ok();
        assert_eq!(split(5, 70_000), Some(vec![5..65_536, 65_536..70_000]));
        assert_eq!(split(0, 4 << 20).unwrap().len(), SECTIONS_MAX);
        assert_eq!(
            [split(1, (4 << 20) + 1), split(9, 5), split(64 << 20, (64 << 20) + 1)],
            [None, None, None]
        );
    }
}
