//! The keys of table `V`, for the snapshots that users take of trees (docs/design/snapshots.md). Each snapshot has a
//! *table* of *before-images*, the old values of the rows that changed after it. A table has its snapshot's number.
//!
//! ```text
//! Vs number        snapshot              Vd number      removed snapshot whose table is left     Vc   counters
//! Vx number key    before-image          Vh key         the tables that have an image of it
//! Vl inode         snapshots of the trees that it has left              Vb number   bytes that a table holds
//! Vp count         `.snapshots`          Vt inode       schedule      Vz class    its images of inodes
//! Vr chunk table inode index   reference to a shared chunk
//! Vu inode index   pending private copy  Vm inode index patch whose base nothing else refers to
//! Vn chunk         a patch's successor   Vw inode index stand-in of a chunk that a lapsed session has leased
//! Vj token         job on a tree         Vk token inode what a job has noted about an object
//! ```

use mooseng_types::InodeId;

pub(crate) use super::pin::{extent, number, numbered, of_extent};

pub(crate) const COUNTERS: &[u8] = b"Vc";
pub(crate) const SNAPSHOTS: &[u8] = b"Vs";
pub(crate) const REMOVED: &[u8] = b"Vd";
pub(crate) const IMAGES: &[u8] = b"Vx";
pub(crate) const HEADS: &[u8] = b"Vh";
pub(crate) const LEFT: &[u8] = b"Vl";
pub(crate) const HELD_BYTES: &[u8] = b"Vb";
pub(crate) const CLASSES: &[u8] = b"Vz";
pub(crate) const SNAPSHOTS_DIRS: &[u8] = b"Vp";
pub(crate) const SCHEDULES: &[u8] = b"Vt";
pub(crate) const REFERENCES: &[u8] = b"Vr";
pub(crate) const COPIES: &[u8] = b"Vu";
pub(crate) const MERGEABLE: &[u8] = b"Vm";
pub(crate) const SUCCESSORS: &[u8] = b"Vn";
pub(crate) const STAND_INS: &[u8] = b"Vw";
pub(crate) const JOBS: &[u8] = b"Vj";
pub(crate) const OBJECT_STATES: &[u8] = b"Vk";
/// The back-references of `op::places`.
pub(crate) const LINKS: &[u8] = b"El";

pub(crate) fn image(table: u64, key: &[u8]) -> Vec<u8> {
    [IMAGES, &table.to_be_bytes(), key].concat()
}

pub(crate) fn object_state(token: u64, inode: InodeId) -> Vec<u8> {
    [OBJECT_STATES, &token.to_be_bytes(), &inode.raw().to_be_bytes()].concat()
}

pub(crate) fn head(key: &[u8]) -> Vec<u8> {
    [HEADS, key].concat()
}

/// Returns the object that a row belongs to, and the offset of its inode number in the key. Returns `None` for a row
/// that snapshots do not keep.
pub(crate) fn owner(key: &[u8]) -> Option<(InodeId, usize)> {
    let at = match key {
        [b'i' | b'd' | b'f' | b'n' | b't' | b'x' | b'A' | b'Q', ..] => 1,
        [b'E', b'l', ..] => 2,
        // The totals of a directory. The 0 is the kind of account.
        [b'U', b't', 0, ..] => 3,
        _ => return None,
    };
    Some((InodeId::from_raw(u64::from_be_bytes(*key[at..].first_chunk()?)), at))
}

/// Returns the key with another inode number at this offset.
pub(crate) fn with_inode(key: &[u8], at: usize, inode: InodeId) -> Vec<u8> {
    [&key[..at], &inode.raw().to_be_bytes(), &key[at + 8..]].concat()
}
