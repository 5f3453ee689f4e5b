//! The keys of table `I`, which holds the *rounds* in which other cells send their changes (docs/design/mirrors.md). A
//! round's records are *staged*, stored where clients cannot see them, until it is installed. Staged rows are keyed by
//! source cell and by inode count, the inode number without its cell.
//!
//! ```text
//! Is source                     installed cut and round in progress
//! It source o count number      staged record of an object, numbered in order of arrival
//! It source n parent name       staged name                It source w count index   extent that must be fetched
//! It source O count             omitted file               It source T time          its creation time
//! It source t count             staged entry into the trash, or exit from it
//! Iu inode                      object that has no name while a round is installed
//! Il inode                      local-only directory       Ia          entry at which their adoption continues
//! ```
//!
//! A member of a shared directory stages no names, and has these rows too:
//!
//! ```text
//! Ik source                     the source's known vector in its last merged round
//! It source k                   that vector in this round  It source e path          staged entry
//! It source q class path        order of merging           It source h hash          path of a staged directory
//! It source x count             object of a new version    It source d fingerprint   inode that the round releases
//! It source u count             inode that has its content It source r inode         that inode must not be reaped
//! It source b inode             local file at the path of the new version whose extents are wanted for this inode
//! ```

use mooseng_types::{CellId, ChunkIndex, FileName, InodeId, TimeNs};

use super::{of_cell, shared};
use crate::crdt::{PathHash, PathKey};

pub(crate) const SOURCES: &[u8] = b"Is";
pub(crate) const STAGED: &[u8] = b"It";
pub(crate) const UNNAMED: &[u8] = b"Iu";
pub(crate) const LOCAL: &[u8] = b"Il";
pub(crate) const ADOPTED: &[u8] = b"Ia";

/// Returns the source in the key of a source's row or of a staged row.
pub(crate) fn source_at(key: &[u8]) -> CellId {
    CellId::from_raw(key.get(2..4).and_then(|bytes| bytes.try_into().ok()).map_or(0, u16::from_be_bytes))
}

/// Returns the inode in a key of [`unnamed`] or [`local`].
pub(crate) fn inode_at(key: &[u8]) -> InodeId {
    InodeId::from_raw(super::number_at(key, 2))
}

pub(crate) fn source(source: CellId) -> Vec<u8> {
    of_cell(SOURCES, source)
}

/// Returns the prefix of all staged rows of a source.
pub(crate) fn staged(source: CellId) -> Vec<u8> {
    of_cell(STAGED, source)
}

pub(crate) fn objects(source: CellId) -> Vec<u8> {
    [&staged(source)[..], b"o"].concat()
}

/// Returns the prefix of an object's records.
pub(crate) fn object(source: CellId, count: u64) -> Vec<u8> {
    [&objects(source)[..], &count.to_be_bytes()].concat()
}

pub(crate) fn object_record(source: CellId, count: u64, number: u64) -> Vec<u8> {
    [&object(source, count)[..], &number.to_be_bytes()].concat()
}

pub(crate) fn names(source: CellId) -> Vec<u8> {
    [&staged(source)[..], b"n"].concat()
}

pub(crate) fn name(source: CellId, parent: u64, name: &FileName) -> Vec<u8> {
    [&names(source)[..], &parent.to_be_bytes(), name.as_bytes()].concat()
}

pub(crate) fn wants(source: CellId) -> Vec<u8> {
    [&staged(source)[..], b"w"].concat()
}

pub(crate) fn want(source: CellId, count: u64, index: ChunkIndex) -> Vec<u8> {
    [&wants(source)[..], &count.to_be_bytes(), &index.raw().to_be_bytes()].concat()
}

pub(crate) fn unnamed(inode: InodeId) -> Vec<u8> {
    [UNNAMED, &inode.raw().to_be_bytes()].concat()
}

pub(crate) fn local(inode: InodeId) -> Vec<u8> {
    [LOCAL, &inode.raw().to_be_bytes()].concat()
}

pub(crate) fn acknowledged(source: CellId) -> Vec<u8> {
    of_cell(b"Ik", source)
}

fn staged_row(source: CellId, table: u8, rest: &[u8]) -> Vec<u8> {
    [&staged(source)[..], &[table], rest].concat()
}

pub(crate) fn omitted(source: CellId, count: u64) -> Vec<u8> {
    staged_row(source, b'O', &count.to_be_bytes())
}

pub(crate) fn omitted_birth(source: CellId, btime: TimeNs) -> Vec<u8> {
    staged_row(source, b'T', &btime.raw().to_be_bytes())
}

pub(crate) fn trash(source: CellId) -> Vec<u8> {
    staged_row(source, b't', &[])
}

pub(crate) fn trashed(source: CellId, count: u64) -> Vec<u8> {
    staged_row(source, b't', &count.to_be_bytes())
}

pub(crate) fn known(source: CellId) -> Vec<u8> {
    staged_row(source, b'k', &[])
}

pub(crate) fn entry(source: CellId, key: &PathKey) -> Vec<u8> {
    shared::path(&staged_row(source, b'e', &[]), key)
}

pub(crate) fn queue(source: CellId) -> Vec<u8> {
    staged_row(source, b'q', &[])
}

/// Returns a path's key in the order of merging. Additions, the paths with a new version, sort first.
pub(crate) fn queued(source: CellId, is_addition: bool, key: &PathKey) -> Vec<u8> {
    shared::path(&staged_row(source, b'q', &[u8::from(!is_addition)]), key)
}

/// Parses a key created by [`queued`] into the path and `is_addition`.
pub(crate) fn parse_queued(key: &[u8]) -> Option<(PathKey, bool)> {
    let rest = key.get(STAGED.len() + size_of::<u16>()..)?;
    Some((shared::parse_path(rest)?, rest.starts_with(b"q\0")))
}

pub(crate) fn directory(source: CellId, hash: PathHash) -> Vec<u8> {
    staged_row(source, b'h', &hash.0)
}

pub(crate) fn needed(source: CellId, count: u64) -> Vec<u8> {
    staged_row(source, b'x', &count.to_be_bytes())
}

pub(crate) fn base(source: CellId, wanted: InodeId) -> Vec<u8> {
    staged_row(source, b'b', &wanted.raw().to_be_bytes())
}

pub(crate) fn released(source: CellId, fingerprint: u64) -> Vec<u8> {
    staged_row(source, b'd', &fingerprint.to_be_bytes())
}

pub(crate) fn reusable(source: CellId, count: u64) -> Vec<u8> {
    staged_row(source, b'u', &count.to_be_bytes())
}

pub(crate) fn reserved(source: CellId, inode: InodeId) -> Vec<u8> {
    staged_row(source, b'r', &inode.raw().to_be_bytes())
}
