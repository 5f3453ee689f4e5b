//! The catalogue lists a disk's copies in one file, so that startup need not read every sidecar.
//!
//! It is written at a clean shutdown and periodically. `disk/change_log.rs` logs later changes, and startup reads the
//! sidecars of those copies. Both files are in `incoming/`. A release that does not know them empties that directory
//! before it changes a copy, so it leaves no outdated catalogue behind. The format is in `docs/formats/chunk-file.md`.

use std::io;
use std::path::Path;

use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};

use crate::store::disk::ChunkDisk;

const MAGIC: &[u8; 8] = b"MNGCOPYS";
const FORMAT: u32 = 2;
/// A catalogue from a clean shutdown that has no change log, and is valid for one start only.
const FORMAT_ONCE: u32 = 1;
const ENTRY: usize = 16;

/// The sorted list of clean copies whose only state is their version.
#[derive(Debug, Default)]
pub(in crate::store) struct Catalogue {
    /// Increases with each catalogue, and names its change log. 0 means that it has no log: it is empty, or is valid
    /// for one start only.
    generation: u64,
    copies: Vec<(ReplicaId, ChunkVersion)>,
}

impl Catalogue {
    /// Builds a catalogue from unsorted copies.
    fn new(generation: u64, mut copies: Vec<(ReplicaId, ChunkVersion)>) -> Self {
        copies.sort_unstable_by_key(|(replica, _)| *replica);
        Self { generation, copies }
    }

    /// Reads the disk's catalogue and resumes its change log. Returns an empty catalogue if there is no valid one.
    pub(in crate::store) fn read(disk: &ChunkDisk) -> Self {
        let read = Self::load(disk).unwrap_or_default();
        let has_log = disk.change_log.resume(read.generation);
        // Without its log, the changes since the catalogue are unknown. Only generation 0 needs none.
        let is_valid = has_log || read.generation == 0;
        if is_valid { read } else { Self::default() }
    }

    fn load(disk: &ChunkDisk) -> Option<Self> {
        disk.read_small_file(disk.change_log.catalogue()).and_then(|bytes| Self::decode(&bytes))
    }

    /// Writes a new catalogue, calling `list` after its change log has started. If the disk is full, the old one stays.
    pub(in crate::store) fn renew(
        disk: &ChunkDisk,
        list: impl FnOnce() -> Vec<(ReplicaId, ChunkVersion)>,
    ) -> io::Result<()> {
        let generation = Self::load(disk).map_or(1, |old| old.generation + 1);
        let path = disk.change_log.path(generation);
        // A process killed during a rewrite may have left this file.
        disk.layout().remove_if_exists(&path)?;
        disk.change_log.begin(generation)?;
        let bytes = Self::new(generation, list()).encode();
        let written = disk.disk.write_whole(&disk.change_log.catalogue(), &bytes);
        let generation_in_force = if written.is_ok() { generation } else { generation - 1 };
        for unused in disk.change_log.keep_only(generation_in_force) {
            disk.layout().remove_if_exists(&unused)?;
        }
        written
    }

    /// Whether startup must keep this file when it empties the directory.
    pub(super) fn needs(&self, disk: &ChunkDisk, path: &Path) -> bool {
        self.generation > 0
            && [disk.change_log.catalogue(), disk.change_log.path(self.generation)]
                .iter()
                .any(|file| file == path)
    }

    /// Returns the version of a listed copy, unless it may have changed since.
    pub(in crate::store) fn find(&self, disk: &ChunkDisk, replica: ReplicaId) -> Option<ChunkVersion> {
        let may_have_changed = self.generation > 0 && disk.change_log.contains(replica);
        if may_have_changed { None } else { self.listed(replica) }
    }

    fn listed(&self, replica: ReplicaId) -> Option<ChunkVersion> {
        let at = self.copies.binary_search_by_key(&replica, |(listed, _)| *listed).ok()?;
        self.copies.get(at).map(|(_, version)| *version)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENTRY * (self.copies.len() + 2));
        bytes.extend(MAGIC);
        bytes.extend(FORMAT.to_le_bytes());
        bytes.extend(self.generation.to_le_bytes());
        for (replica, version) in &self.copies {
            bytes.extend(replica.chunk().raw().to_le_bytes());
            bytes.extend(version.raw().to_le_bytes());
            bytes.extend(u32::from(replica.index()).to_le_bytes());
        }
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Returns `None` unless the bytes are a complete, sorted catalogue in a known format.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        let (format, rest) = body.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (generation, entries) = match u32::from_le_bytes(*format) {
            FORMAT => {
                rest.split_first_chunk().map(|(generation, rest)| (u64::from_le_bytes(*generation), rest))?
            }
            FORMAT_ONCE => (0, rest),
            _ => return None,
        };
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        let (entries, []) = entries.as_chunks::<ENTRY>() else { return None };
        let entry = |bytes: &[u8; ENTRY]| {
            let (chunk, rest) = bytes.split_first_chunk()?;
            let (version, index) = rest.split_first_chunk()?;
            let index = u32::from_le_bytes(index.try_into().ok()?);
            let chunk = ChunkId::from_raw(u64::from_le_bytes(*chunk));
            let replica = ReplicaId::new(chunk, u8::try_from(index).ok()?)?;
            Some((replica, ChunkVersion::from_raw(u32::from_le_bytes(*version))))
        };
        let copies: Vec<_> = entries.iter().map(entry).collect::<Option<_>>()?;
        copies.is_sorted_by(|(one, _), (next, _)| one < next).then(|| Self::new(generation, copies))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replica(chunk: u64, index: u8) -> ReplicaId {
        ReplicaId::new(ChunkId::from_raw(chunk), index).unwrap()
    }

    #[test]
    fn catalogue_format_is_stable() {
        let copies =
            vec![(replica(0x0102, 7), ChunkVersion::from_raw(3)), (replica(1, 0), ChunkVersion::from_raw(2))];
        let bytes = Catalogue::new(9, copies).encode();
        let body = *b"MNGCOPYS\x02\0\0\0\x09\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0\x03\0\0\0\x07\0\0\0";
        assert_eq!(bytes[..bytes.len() - 4], body);
        assert_eq!(bytes[bytes.len() - 4..], crc32c::crc32c(&body).to_le_bytes());
        assert!(Catalogue::decode(b"").is_none());
        let once = *b"MNGCOPYS\x01\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0";
        let once = Catalogue::decode(&[&once[..], &crc32c::crc32c(&once).to_le_bytes()].concat()).unwrap();
        assert_eq!((once.generation, once.listed(replica(1, 0))), (0, Some(ChunkVersion::from_raw(2))));
    }

    proptest! {
        #[test]
        fn catalogue_round_trips_and_detects_bit_flips(
            listed in prop::collection::btree_map((0..9u64, 0..4u8), 0..9u32, 0..20), bit in any::<prop::sample::Index>(),
        ) {
            let copies: Vec<_> =
                listed.iter().rev().map(|(at, version)| (replica(at.0, at.1), ChunkVersion::from_raw(*version))).collect();
            let mut bytes = Catalogue::new(1, copies.clone()).encode();
            let read = Catalogue::decode(&bytes).unwrap();
            prop_assert!(copies.iter().all(|(replica, version)| read.listed(*replica) == Some(*version)));
            prop_assert_eq!(read.listed(replica(9, 0)), None);
            let bit = bit.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(Catalogue::decode(&bytes).is_none());
        }
    }
}
