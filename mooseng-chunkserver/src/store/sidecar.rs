//! The sidecar format: identity and state in one sector, block checksums in a separate page.
//! `docs/formats/chunk-file.md` gives the layout and rationale.
//!
//! The header also stores the *origin* from the token that created the copy, or 0 for none. An origin distinguishes a
//! new chunk from an older one whose id restored masters have given out again.

use mooseng_protocol::pb::ShardEncoding;
use mooseng_types::{BLOCKS_PER_CHUNK, ChunkId, ChunkVersion, ClusterId, ReplicaId};

/// Bytes of the header; one sector, so that a write of it is never torn.
pub const HEADER_SIZE: usize = 512;
/// Where the table of block checksums begins.
pub const TABLE_OFFSET: u64 = 4096;
/// Bytes of a sidecar.
pub(crate) const SIDECAR_SIZE: u64 = TABLE_OFFSET + 4 * BLOCKS_PER_CHUNK as u64;

const MAGIC: &[u8; 8] = b"MNGCHUNK";
/// The format for a full copy.
const FORMAT_FULL: u16 = 1;
/// The format for a shard, with its index in byte 12.
const FORMAT_SHARD: u16 = 2;
const DIRTY: u16 = 1;
const INTERRUPTED: u16 = 2;
const IN_DOUBT: u16 = 4;
/// A further flag, in the low byte of the same field as the three above.
const SEALED: u8 = 8;
const ORIGIN_AT: usize = 52;
const ENCODING_AT: usize = 56;
const CRC_AT: usize = HEADER_SIZE - 4;

/// The first sector of a sidecar.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The id of the copy or shard.
    pub part: ReplicaId,
    /// The newest write lease that has written to the copy.
    pub version: ChunkVersion,
    /// The owning cluster.
    pub cluster: ClusterId,
    /// The copy may have changed since length and checksums were last stored.
    pub dirty: bool,
    /// A crash may have lost unsynced writes under the lease of `version`.
    pub interrupted: bool,
    /// A crash may have lost data, and the copy has not been rewritten or fetched since.
    pub in_doubt: bool,
    /// The length of the data file; invalid while dirty.
    pub length: u32,
    /// CRC-32C of the used part of the table; invalid while dirty.
    pub table_crc: u32,
}

/// The version and state flags in a header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderFlags {
    pub(crate) version: ChunkVersion,
    pub(crate) interrupted: bool,
    pub(crate) in_doubt: bool,
}

/// Sets the flag `SEALED` in an encoded header. The write lease of the header's version may then no longer write to the
/// copy.
pub(super) fn seal(sector: &mut [u8; HEADER_SIZE]) {
    sector[10] |= SEALED;
    let crc = crc32c::crc32c(&sector[..CRC_AT]);
    sector[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
}

pub(super) fn is_sealed(sector: &[u8; HEADER_SIZE]) -> bool {
    sector[10] & SEALED != 0
}

/// Why a sidecar is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadSidecar {
    /// Wrong magic or checksum.
    #[error("the sidecar is torn or invalid")]
    Torn,
    /// Written by a later release.
    #[error("the sidecar has format {0}; this release supports the formats {FORMAT_FULL} and {FORMAT_SHARD}")]
    Format(u16),
    /// The checksum is valid, but the shard index does not fit the format.
    #[error("the sidecar has format {format}, which does not allow shard index {part:#x}")]
    Part {
        /// Its format.
        format: u16,
        /// The four bytes of the shard index.
        part: u32,
    },
}

impl Header {
    pub(super) fn flags(&self) -> HeaderFlags {
        HeaderFlags { version: self.version, interrupted: self.interrupted, in_doubt: self.in_doubt }
    }

    /// Encodes the sector.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_SIZE] {
        self.encode_with_origin(0)
    }

    /// Encodes the sector with the origin from the token that created the copy.
    pub(super) fn encode_with_origin(&self, origin: u32) -> [u8; HEADER_SIZE] {
        self.encode_fetched(origin, ShardEncoding::default())
    }

    /// Encodes the sector with the origin, and with the parameters of the erasure code that produced a shard. The other
    /// encoders need not preserve those parameters, because a committed shard never changes.
    pub(super) fn encode_fetched(&self, origin: u32, encoding: ShardEncoding) -> [u8; HEADER_SIZE] {
        let mut out = [0; HEADER_SIZE];
        out[0..8].copy_from_slice(MAGIC);
        let format = if self.part.is_full_copy() { FORMAT_FULL } else { FORMAT_SHARD };
        out[8..10].copy_from_slice(&format.to_le_bytes());
        let flags = u16::from(self.dirty) * DIRTY
            + u16::from(self.interrupted) * INTERRUPTED
            + u16::from(self.in_doubt) * IN_DOUBT;
        out[10..12].copy_from_slice(&flags.to_le_bytes());
        out[12] = self.part.index();
        out[16..24].copy_from_slice(&self.part.chunk().raw().to_le_bytes());
        out[24..28].copy_from_slice(&self.version.raw().to_le_bytes());
        out[28..32].copy_from_slice(&self.length.to_le_bytes());
        out[32..48].copy_from_slice(&self.cluster.bytes());
        out[48..52].copy_from_slice(&self.table_crc.to_le_bytes());
        out[ORIGIN_AT..ORIGIN_AT + 4].copy_from_slice(&origin.to_le_bytes());
        out[ENCODING_AT] = encoding.data_shards.try_into().unwrap_or(0);
        out[ENCODING_AT + 1] = encoding.parity_shards.try_into().unwrap_or(0);
        out[ENCODING_AT + 4..ENCODING_AT + 8].copy_from_slice(&encoding.chunk_length.to_le_bytes());
        let crc = crc32c::crc32c(&out[..CRC_AT]);
        out[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the sector.
    pub fn decode(sector: &[u8; HEADER_SIZE]) -> Result<Self, BadSidecar> {
        let half = |at: usize| u16::from_le_bytes([sector[at], sector[at + 1]]);
        let word =
            |at: usize| u32::from_le_bytes([sector[at], sector[at + 1], sector[at + 2], sector[at + 3]]);
        if &sector[0..8] != MAGIC || crc32c::crc32c(&sector[..CRC_AT]) != word(CRC_AT) {
            return Err(BadSidecar::Torn);
        }
        let chunk = ChunkId::from_raw(u64::from(word(16)) | u64::from(word(20)) << 32);
        let replica = || u8::try_from(word(12)).ok().and_then(|index| ReplicaId::new(chunk, index));
        let part = match half(8) {
            FORMAT_FULL => replica().filter(|part| part.is_full_copy()),
            FORMAT_SHARD => replica().filter(|part| !part.is_full_copy()),
            unknown => return Err(BadSidecar::Format(unknown)),
        };
        let part = part.ok_or(BadSidecar::Part { format: half(8), part: word(12) })?;
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&sector[32..48]);
        Ok(Self {
            part,
            version: ChunkVersion::from_raw(word(24)),
            cluster: ClusterId::from_bytes(cluster),
            dirty: half(10) & DIRTY != 0,
            interrupted: half(10) & INTERRUPTED != 0,
            in_doubt: half(10) & IN_DOUBT != 0,
            length: word(28),
            table_crc: word(48),
        })
    }
}

/// Returns the origin in a valid or unwritten header; 0 if it has none.
pub(super) fn origin(sector: &[u8; HEADER_SIZE]) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|at| sector[ORIGIN_AT + at]))
}

/// Returns the encoding in a valid header.
pub(super) fn encoding(sector: &[u8; HEADER_SIZE]) -> ShardEncoding {
    ShardEncoding {
        data_shards: sector[ENCODING_AT].into(),
        parity_shards: sector[ENCODING_AT + 1].into(),
        chunk_length: u32::from_le_bytes(std::array::from_fn(|at| sector[ENCODING_AT + 4 + at])),
    }
}

/// Encodes a checksum table.
#[must_use]
pub fn encode_table(table: &[u32]) -> Vec<u8> {
    table.iter().flat_map(|crc| crc.to_le_bytes()).collect()
}

/// Decodes a checksum table.
#[must_use]
pub fn decode_table(bytes: &[u8]) -> Vec<u32> {
    let (words, _) = bytes.as_chunks();
    words.iter().copied().map(u32::from_le_bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            part: ReplicaId::full_copy(ChunkId::from_raw(0x0102_0304_0506_0708)),
            version: ChunkVersion::from_raw(9),
            cluster: ClusterId::from_bytes([0xcc; 16]),
            dirty: true,
            interrupted: true,
            in_doubt: true,
            length: 65_537,
            table_crc: 0x1122_3344,
        }
    }

    #[test]
    fn header_format_is_stable() {
        let bytes = header().encode();
        assert_eq!(
            bytes[..52],
            *b"MNGCHUNK\x01\0\x07\0\0\0\0\0\x08\x07\x06\x05\x04\x03\x02\x01\x09\0\0\0\x01\0\x01\0\
            \xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\xcc\x44\x33\x22\x11"
        );
        assert!(bytes[52..CRC_AT].iter().all(|byte| *byte == 0));
        assert_eq!(bytes[CRC_AT..], crc32c::crc32c(&bytes[..CRC_AT]).to_le_bytes());
        assert_eq!(encode_table(&[1, 0xffff_fffe]), [1, 0, 0, 0, 0xfe, 0xff, 0xff, 0xff]);
        assert_eq!(SIDECAR_SIZE, 8192);
    }

    #[test]
    fn header_round_trips_and_detects_bit_flips() {
        let bytes = header().encode();
        assert_eq!(Header::decode(&bytes), Ok(header()));
        for at in 0..HEADER_SIZE * 8 {
            let mut changed = bytes;
            changed[at / 8] ^= 1 << (at % 8);
            assert_eq!(Header::decode(&changed), Err(BadSidecar::Torn), "bit {at}");
        }
        assert_eq!(decode_table(&encode_table(&[7, 8])), [7, 8]);
    }

    #[test]
    fn newer_format_is_distinguished_from_damage() {
        let later = Header::decode(&with(&header(), 3, [0; 4])).unwrap_err();
        assert_eq!(later, BadSidecar::Format(3));
        assert_eq!(later.to_string(), "the sidecar has format 3; this release supports the formats 1 and 2");
    }

    /// Encodes `header` with another format and shard index, and a valid CRC.
    fn with(header: &Header, format: u16, part: [u8; 4]) -> [u8; HEADER_SIZE] {
        let mut bytes = header.encode();
        bytes[8..10].copy_from_slice(&format.to_le_bytes());
        bytes[12..16].copy_from_slice(&part);
        let crc = crc32c::crc32c(&bytes[..CRC_AT]);
        bytes[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    #[test]
    fn shard_header_format_is_stable() {
        let whole = header();
        let part = Header { part: ReplicaId::new(whole.part.chunk(), 7).unwrap(), ..whole };
        let bytes = part.encode();
        assert_eq!(bytes[..16], *b"MNGCHUNK\x02\0\x07\0\x07\0\0\0");
        assert_eq!(bytes[16..CRC_AT], whole.encode()[16..CRC_AT]);
        assert_eq!(bytes[CRC_AT..], crc32c::crc32c(&bytes[..CRC_AT]).to_le_bytes());
        assert_eq!(Header::decode(&bytes), Ok(part));
    }

    #[test]
    fn invalid_shard_index_is_rejected() {
        let bad = [
            (1, [1, 0, 0, 0]),
            (1, [0, 1, 0, 0]),
            (1, [0, 0, 0, 1]),
            (2, [0, 0, 0, 0]),
            (2, [49, 0, 0, 0]),
            (2, [1, 1, 0, 0]),
            (2, [1, 0, 1, 0]),
        ];
        for (format, bytes) in bad {
            let part = u32::from_le_bytes(bytes);
            let refused = Header::decode(&with(&header(), format, bytes));
            assert_eq!(refused, Err(BadSidecar::Part { format, part }), "{bytes:?}");
        }
        let last = Header::decode(&with(&header(), 2, [ReplicaId::INDEX_MAX, 0, 0, 0])).unwrap();
        assert_eq!(last.part.index(), ReplicaId::INDEX_MAX);
    }
}
