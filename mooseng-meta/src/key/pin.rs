//! The keys of content tags and pins. A *content tag* identifies the bytes of a chunk across cells. A *pin* is a
//! snapshot's claim on bytes that another cell has yet to fetch (docs/design/mirrors.md).
//!
//! ```text
//! Tc chunk                   content tag that is not derived from the chunk      Tr   number of forced recoveries
//! Tb chunk                   newest snapshot at the chunk's last change
//! Pp snapshot inode index    pin                 Pb snapshot   bytes preserved for a snapshot that has pins
//! Pr chunk                   number of pins that hold a detached chunk           Pc inode index   pending clone
//! ```

use mooseng_types::{ChunkId, ChunkIndex, InodeId};

use super::{number_at, short_number_at};

pub(crate) const CONTENT_TAGS: &[u8] = b"Tc";
pub(crate) const BIRTH_SNAPSHOTS: &[u8] = b"Tb";
pub(crate) const RECOVERIES: &[u8] = b"Tr";
pub(crate) const PINS: &[u8] = b"Pp";
pub(crate) const PRESERVED_BYTES: &[u8] = b"Pb";
pub(crate) const REFERENCES: &[u8] = b"Pr";
pub(crate) const CLONES: &[u8] = b"Pc";

pub(crate) fn numbered(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

pub(crate) fn of_extent(prefix: &[u8], (inode, index): (InodeId, ChunkIndex)) -> Vec<u8> {
    [prefix, &inode.raw().to_be_bytes(), &index.raw().to_be_bytes()].concat()
}

pub(crate) fn content_tag(chunk: ChunkId) -> Vec<u8> {
    numbered(CONTENT_TAGS, chunk.raw())
}

pub(crate) fn birth(chunk: ChunkId) -> Vec<u8> {
    numbered(BIRTH_SNAPSHOTS, chunk.raw())
}

pub(crate) fn pins(snapshot: u64) -> Vec<u8> {
    numbered(PINS, snapshot)
}

pub(crate) fn pin(snapshot: u64, extent: (InodeId, ChunkIndex)) -> Vec<u8> {
    of_extent(&pins(snapshot), extent)
}

pub(crate) fn preserved_bytes(snapshot: u64) -> Vec<u8> {
    numbered(PRESERVED_BYTES, snapshot)
}

pub(crate) fn references(chunk: ChunkId) -> Vec<u8> {
    numbered(REFERENCES, chunk.raw())
}

pub(crate) fn pending_clone(extent: (InodeId, ChunkIndex)) -> Vec<u8> {
    of_extent(CLONES, extent)
}

/// Returns the snapshot or chunk that follows the prefix.
pub(crate) fn number(key: &[u8]) -> u64 {
    number_at(key, 2)
}

/// Returns the extent at the end of the key of a pin or a pending clone.
pub(crate) fn extent(key: &[u8]) -> (InodeId, ChunkIndex) {
    // An extent is an inode of 8 bytes and an index of 4.
    let at = key.len().saturating_sub(12);
    (InodeId::from_raw(number_at(key, at)), ChunkIndex::from_raw(short_number_at(key, at + 8)))
}
