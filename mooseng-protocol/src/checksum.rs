//! Block checksums: CRC-32C seeded with the chunk, block and shard index, so that intact data in the wrong place fails
//! verification.

use mooseng_types::{BLOCK_SIZE, ReplicaId};

/// Length of the seed input without a shard index.
const FULL_COPY_LENGTH: usize = 12;

/// Returns the checksum seed for block `block` of `replica`: the CRC-32C of the chunk id (8 bytes, little-endian), the
/// block number (4) and, for a shard, its index (1).
#[must_use]
pub fn seed(replica: ReplicaId, block: u32) -> u32 {
    let mut identity = [0; FULL_COPY_LENGTH + 1];
    identity[..8].copy_from_slice(&replica.chunk().raw().to_le_bytes());
    identity[8..FULL_COPY_LENGTH].copy_from_slice(&block.to_le_bytes());
    identity[FULL_COPY_LENGTH] = replica.index();
    crc32c::crc32c(if replica.is_full_copy() { &identity[..FULL_COPY_LENGTH] } else { &identity })
}

/// Splits `data`, at byte `offset` of a copy or shard, at block boundaries. Yields each block number and section.
pub fn sections(offset: u64, data: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    let mut rest = data;
    let mut at = offset;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let remaining = usize::try_from(BLOCK_SIZE - at % BLOCK_SIZE).unwrap_or(usize::MAX);
        let (section, tail) = rest.split_at(remaining.min(rest.len()));
        let block = u32::try_from(at / BLOCK_SIZE).unwrap_or(u32::MAX);
        rest = tail;
        at += section.len() as u64;
        Some((block, section))
    })
}

/// The checksum of one section.
#[must_use]
pub fn of_section(replica: ReplicaId, block: u32, section: &[u8]) -> u32 {
    crc32c::crc32c_append(seed(replica, block), section)
}

/// The checksums of the sections of `data` at byte `offset` of `replica`, in order.
#[must_use]
pub fn of_range(replica: ReplicaId, offset: u64, data: &[u8]) -> Vec<u32> {
    sections(offset, data).map(|(block, section)| of_section(replica, block, section)).collect()
}

/// Whether `checksums` are those of `data` at byte `offset` of `replica`.
#[must_use]
pub fn matches(replica: ReplicaId, offset: u64, data: &[u8], checksums: &[u32]) -> bool {
    let mut expected = checksums.iter();
    sections(offset, data)
        .all(|(block, section)| expected.next() == Some(&of_section(replica, block, section)))
        && expected.next().is_none()
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;

    use super::*;

    #[test]
    fn checksum_depends_on_location() {
        let data = vec![7; 100_000];
        let chunk = ReplicaId::full_copy(ChunkId::from_raw(9));
        let other = ReplicaId::full_copy(ChunkId::from_raw(10));
        let [first, second] = [1, 2].map(|index| ReplicaId::new(chunk.chunk(), index).unwrap());
        let sums = of_range(chunk, 1000, &data);
        assert_eq!(sums.len(), 2);
        assert!(matches(chunk, 1000, &data, &sums));
        assert!(!matches(other, 1000, &data, &sums));
        assert!(!matches(first, 1000, &data, &sums));
        assert!(!matches(second, 1000, &data, &of_range(first, 1000, &data)));
        assert!(!matches(chunk, 1000 + BLOCK_SIZE, &data, &sums));
        assert!(!matches(chunk, 1000, &data, &sums[..1]));
        assert!(!matches(chunk, 1000, &data[..10], &sums));
    }

    #[test]
    fn checksum_matches_golden_value() {
        let chunk = ChunkId::from_raw(1);
        assert_eq!(of_section(ReplicaId::full_copy(chunk), 0, b"moose"), 0x920d_3083);
        assert_eq!(
            seed(ReplicaId::full_copy(chunk), 2),
            crc32c::crc32c(&[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0])
        );
        let replica = ReplicaId::new(chunk, 3).unwrap();
        assert_eq!(seed(replica, 2), crc32c::crc32c(&[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3]));
        assert_eq!(of_section(replica, 0, b"moose"), 0xe5f4_4be0);
    }
}
