//! The encoding of a container's name, head and entries. `docs/formats/container.md` gives the layout.
//!
//! A container begins with two copies of its *head*, which has a bitmap of the deleted records. A *record* is one
//! packed copy: an *entry* that describes it, the table of its checksums, and its data. The entry is repeated as a
//! *receipt* after the record is synced, and in the *index* that ends a full container.

use std::fmt;

use mooseng_protocol::checksum;
use mooseng_protocol::limits::PACKED_BYTES_MAX;
use mooseng_types::{BLOCK_SIZE, ChunkId, ChunkVersion, ClusterId, ReplicaId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::PackedCopy;
use crate::store::sidecar::decode_table;

/// The unit that a power cut does not tear.
pub(super) const SECTOR: usize = 512;
/// Bytes of each of the two copies of the head.
pub(super) const HEAD_SIZE: usize = 4096;
/// Where the first record begins.
pub(super) const RECORDS_OFFSET: u64 = 2 * HEAD_SIZE as u64;
/// Bytes of an entry, and the alignment of entries and records.
pub(super) const ENTRY_SIZE: usize = 32;
/// The most records in a container: one per bit of the deletion bitmap.
pub(super) const SLOTS_MAX: u16 = (BITMAP_SECTORS * SECTOR_PAYLOAD * 8) as u16;

const MAGIC: &[u8; 8] = b"MNGPACKS";
const FORMAT: u16 = 1;
const HASH_SIZE: usize = 8;
const SECTOR_PAYLOAD: usize = SECTOR - HASH_SIZE;
const BITMAP_SECTORS: usize = 4;

/// The file name of a container.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Name {
    /// Higher for a container that was created later.
    pub(super) number: u32,
    /// The seed of its hashes. File content cannot imitate an entry without it.
    pub(super) salt: u64,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}.{:016x}.pack", self.number, self.salt)
    }
}

impl Name {
    pub(super) fn new(number: u32, seed: u64) -> Self {
        Self { number, salt: xxh3_64_with_seed(&number.to_le_bytes(), seed) }
    }

    /// Parses a canonical name.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (number, salt) = text.strip_suffix(".pack")?.split_once('.')?;
        let name =
            Self { number: u32::from_str_radix(number, 16).ok()?, salt: u64::from_str_radix(salt, 16).ok()? };
        (name.to_string() == text).then_some(name)
    }

    /// Stores in the last bytes of `unit` the hash of its other bytes and its position.
    fn sign(self, unit: &mut [u8], position: u64) {
        let (content, hash) = unit.split_at_mut(unit.len() - HASH_SIZE);
        hash.copy_from_slice(&xxh3_64_with_seed(content, self.salt ^ position).to_le_bytes());
    }

    fn has_signed(self, unit: &[u8], position: u64) -> bool {
        let (content, hash) = unit.split_at(unit.len() - HASH_SIZE);
        hash == xxh3_64_with_seed(content, self.salt ^ position).to_le_bytes()
    }
}

/// The deleted slots of a container.
#[derive(Clone, Default, Debug)]
pub(super) struct Bitmap(Vec<u8>);

impl Bitmap {
    pub(super) fn insert(&mut self, slot: u16) {
        self.set_bits(usize::from(slot / 8), 1 << (slot % 8));
    }

    pub(super) fn contains(&self, slot: u16) -> bool {
        self.0.get(usize::from(slot / 8)).is_some_and(|byte| byte & 1 << (slot % 8) != 0)
    }

    fn set_bits(&mut self, index: usize, bits: u8) {
        if bits != 0 {
            self.0.resize(self.0.len().max(index + 1), 0);
            self.0[index] |= bits;
        }
    }
}

/// Why a container must not be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("it has format {0}, and this release supports format {FORMAT}; run a newer release")]
    Format(u16),
    #[error("it belongs to another cluster; move it out of the directory")]
    Cluster,
}

/// The content of the two copies of a head.
#[derive(Debug)]
pub(super) struct Head {
    /// The slots that either copy marks as deleted.
    pub(super) deleted: Bitmap,
    /// Whether a sector of the bitmap is invalid in both copies.
    pub(super) incomplete: bool,
}

impl Head {
    /// Encodes one copy.
    pub(super) fn encode(name: Name, cluster: ClusterId, deleted: &Bitmap) -> Vec<u8> {
        let mut out = vec![0; HEAD_SIZE];
        out[0..8].copy_from_slice(MAGIC);
        out[8..10].copy_from_slice(&FORMAT.to_le_bytes());
        out[16..32].copy_from_slice(&cluster.bytes());
        for (sector, bits) in out.chunks_mut(SECTOR).skip(1).zip(deleted.0.chunks(SECTOR_PAYLOAD)) {
            sector[..bits.len()].copy_from_slice(bits);
        }
        for (index, sector) in out.chunks_mut(SECTOR).take(1 + BITMAP_SECTORS).enumerate() {
            name.sign(sector, (index * SECTOR) as u64);
        }
        out
    }

    /// Merges the valid sectors of the copies in `bytes`.
    pub(super) fn decode(name: Name, cluster: ClusterId, bytes: &[u8]) -> Result<Self, Unusable> {
        let (heads, _) = bytes.as_chunks::<HEAD_SIZE>();
        // Sector 0 has the format and the cluster, and the bitmap follows. This yields the intact copies of one sector.
        let valid = |index: usize| {
            let copies = heads.iter().map(move |copy| &copy[index * SECTOR..][..SECTOR]);
            copies.filter(move |sector| name.has_signed(sector, (index * SECTOR) as u64))
        };
        for sector in valid(0) {
            match u16::from_le_bytes(field(sector, 8)) {
                FORMAT if sector[16..32] == cluster.bytes() => {}
                FORMAT => return Err(Unusable::Cluster),
                other => return Err(Unusable::Format(other)),
            }
        }
        let mut head = Self { deleted: Bitmap::default(), incomplete: false };
        for part in 0..BITMAP_SECTORS {
            head.incomplete |= valid(1 + part).next().is_none();
            for (index, bits) in
                valid(1 + part).flat_map(|sector| sector[..SECTOR_PAYLOAD].iter().enumerate())
            {
                head.deleted.set_bits(part * SECTOR_PAYLOAD + index, *bits);
            }
        }
        Ok(head)
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

/// The role of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// Begins its record.
    Header,
    /// Written after a sync, as a receipt or in an index: all records before it are complete.
    Receipt,
    /// Ends an index. Its slot is the number of entries in the index.
    Trailer,
}

impl Kind {
    fn tag(self) -> [u8; 2] {
        match self {
            Self::Header => *b"RH",
            Self::Receipt => *b"RC",
            Self::Trailer => *b"RT",
        }
    }
}

/// The description of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub(super) chunk: ChunkId,
    pub(super) version: ChunkVersion,
    /// The length of the copy.
    pub(super) length: u32,
    /// Where the record begins.
    pub(super) offset: u32,
    /// The record's number in its container.
    pub(super) slot: u16,
}

impl Entry {
    /// The trailer of an index with `count` entries.
    pub(super) fn trailer(count: u16) -> Self {
        Self {
            chunk: ChunkId::from_raw(0),
            version: ChunkVersion::from_raw(0),
            length: 0,
            offset: 0,
            slot: count,
        }
    }

    pub(super) fn copy(self) -> PackedCopy {
        PackedCopy { chunk: self.chunk, version: self.version, length: self.length }
    }

    pub(super) fn table_offset(self) -> u64 {
        u64::from(self.offset) + ENTRY_SIZE as u64
    }

    pub(super) fn table_length(self) -> usize {
        4 * u64::from(self.length).div_ceil(BLOCK_SIZE) as usize
    }

    pub(super) fn data_offset(self) -> u64 {
        self.table_offset() + self.table_length() as u64
    }

    /// Bytes of the table and the data.
    pub(super) fn body_length(self) -> usize {
        self.table_length() + self.length as usize
    }

    /// Where the record ends, with its padding.
    pub(super) fn end(self) -> u64 {
        (self.table_offset() + self.body_length() as u64).next_multiple_of(ENTRY_SIZE as u64)
    }

    /// Bytes of the record, its receipt and its index entry.
    pub(super) fn footprint(self) -> u64 {
        self.end() - u64::from(self.offset) + 2 * ENTRY_SIZE as u64
    }

    /// Whether the data in the record's `body` matches the table before it.
    pub(super) fn verifies(self, body: &[u8]) -> bool {
        let (table, data) = body.split_at(self.table_length());
        checksum::matches(ReplicaId::full_copy(self.chunk), 0, data, &decode_table(table))
    }

    /// Encodes the entry for `position` in the container `name`.
    pub(super) fn encode(self, kind: Kind, name: Name, position: u64) -> [u8; ENTRY_SIZE] {
        let mut out = [0; ENTRY_SIZE];
        out[0..2].copy_from_slice(&kind.tag());
        out[2..4].copy_from_slice(&self.slot.to_le_bytes());
        out[4..8].copy_from_slice(&self.offset.to_le_bytes());
        out[8..16].copy_from_slice(&self.chunk.raw().to_le_bytes());
        out[16..20].copy_from_slice(&self.version.raw().to_le_bytes());
        out[20..24].copy_from_slice(&self.length.to_le_bytes());
        name.sign(&mut out, position);
        out
    }

    /// Decodes the bytes at `position` in the container `name`; `None` if they are not a valid entry there.
    pub(super) fn decode(bytes: &[u8; ENTRY_SIZE], name: Name, position: u64) -> Option<(Kind, Self)> {
        let kind =
            [Kind::Header, Kind::Receipt, Kind::Trailer].into_iter().find(|kind| kind.tag() == bytes[..2])?;
        let entry = Self {
            slot: u16::from_le_bytes(field(bytes, 2)),
            offset: u32::from_le_bytes(field(bytes, 4)),
            chunk: ChunkId::from_raw(u64::from_le_bytes(field(bytes, 8))),
            version: ChunkVersion::from_raw(u32::from_le_bytes(field(bytes, 16))),
            length: u32::from_le_bytes(field(bytes, 20)),
        };
        let is_record = entry.slot < SLOTS_MAX
            && entry.length as usize <= PACKED_BYTES_MAX
            && u64::from(entry.offset) >= RECORDS_OFFSET;
        let is_possible = match kind {
            Kind::Header => is_record && u64::from(entry.offset) == position,
            Kind::Receipt => is_record && entry.end() <= position,
            Kind::Trailer => RECORDS_OFFSET + u64::from(entry.slot) * ENTRY_SIZE as u64 <= position,
        };
        (is_possible && name.has_signed(bytes, position)).then_some((kind, entry))
    }
}

/// Encodes consecutive receipts from `position` on.
pub(super) fn encode_receipts(entries: &[Entry], name: Name, position: u64) -> Vec<u8> {
    let positions = (position..).step_by(ENTRY_SIZE);
    entries.iter().zip(positions).flat_map(|(entry, at)| entry.encode(Kind::Receipt, name, at)).collect()
}

/// Encodes an index and its trailer from `position` on.
pub(super) fn encode_index(entries: &[Entry], name: Name, position: u64) -> Vec<u8> {
    let mut out = encode_receipts(entries, name, position);
    let trailer = Entry::trailer(entries.len() as u16);
    out.extend(trailer.encode(Kind::Trailer, name, position + out.len() as u64));
    out
}
