//! The keys of a shared directory's map from paths to their versions, and the names of conflict files.

use mooseng_types::{CellId, FileName, NAME_MAX};
use ring::digest::{Context, SHA256};

use super::{Actor, Dot};

/// Separates a conflict file's name from its tag.
const MARKER: &str = ".conflict-";

/// Identifies a directory by its path from the cell's root. It is the same in all members. The hash is
/// cryptographic, so that no user can make a directory collide with another user's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PathHash(pub [u8; 16]);

impl PathHash {
    /// The cell's root.
    pub const ROOT: Self = Self([0; 16]);

    /// Returns the hash of a path in this directory.
    #[must_use]
    pub fn child(self, name: &FileName) -> Self {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.0);
        hash.update(name.as_bytes());
        let digest = hash.finish();
        Self(std::array::from_fn(|at| digest.as_ref()[at]))
    }
}

/// A path. The keys of one directory are adjacent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PathKey {
    /// The directory.
    pub parent: PathHash,
    /// The name, which is never a conflict name.
    pub name: FileName,
}

impl PathKey {
    /// Returns the hash of this path, which the paths directly below it have as their `parent`.
    #[must_use]
    pub fn path_hash(&self) -> PathHash {
        self.parent.child(&self.name)
    }
}

/// Returns a name such as `report.conflict-c3e1n42`: the tag is the cell, epoch and counter of a dot.
///
/// A long name is shortened, at a UTF-8 character boundary if it has one. The tag alone is unique in the directory.
#[must_use]
pub fn conflict_name(name: &FileName, tag: Dot) -> FileName {
    let bytes = name.as_bytes();
    let suffix = suffix(tag);
    let room = bytes.len().min(NAME_MAX - suffix.len());
    // A byte of the form `10xxxxxx` continues a UTF-8 character, which has at most three of them.
    let is_boundary = |&at: &usize| bytes.get(at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (room.saturating_sub(3).max(1)..=room).rev().find(is_boundary).unwrap_or(room);
    // The result has at most NAME_MAX bytes, none of which is a slash or NUL.
    FileName::parse(&[&bytes[..end], suffix.as_bytes()].concat()).unwrap_or_else(|_| name.clone())
}

/// Splits a conflict name into the original name, which may be shortened, and the tag.
#[must_use]
pub fn parse_conflict_name(name: &[u8]) -> Option<(&[u8], Dot)> {
    let (stem, rest) = name.split_at(name.iter().rposition(|&byte| byte == b'.')?);
    let tag = str::from_utf8(rest.strip_prefix(MARKER.as_bytes())?).ok()?;
    let (cell, tag) = tag.strip_prefix('c')?.split_once('e')?;
    let (epoch, counter) = tag.split_once('n')?;
    let actor = Actor { cell: CellId::from_raw(cell.parse().ok()?), epoch: epoch.parse().ok()? };
    let dot = Dot { actor, counter: counter.parse().ok()? };
    // The comparison rejects other spellings of the same numbers, such as those with leading zeros.
    (!stem.is_empty() && suffix(dot).as_bytes() == rest).then_some((stem, dot))
}

/// Returns whether a name has the reserved form, which users cannot create in a shared directory.
#[must_use]
pub fn is_conflict_name(name: &[u8]) -> bool {
    parse_conflict_name(name).is_some()
}

fn suffix(tag: Dot) -> String {
    format!("{MARKER}c{}e{}n{}", tag.actor.cell.raw(), tag.actor.epoch, tag.counter)
}
