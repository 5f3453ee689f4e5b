//! What a member shows to its users.

use std::collections::BTreeMap;

use mooseng_types::{FileKind, InodeId, TimeNs};

/// The content of a file, or the target of a symbolic link.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Content {
    pub(super) size: u64,
    /// The bytes that are not zero, by offset.
    pub(super) bytes: BTreeMap<u64, u8>,
}

impl Content {
    pub(super) fn of(data: &[u8]) -> Self {
        let bytes = (0..).zip(data.iter().copied()).filter(|(_, byte)| *byte != 0).collect();
        Self { size: data.len() as u64, bytes }
    }

    pub(super) fn write(&mut self, offset: u64, byte: u8) {
        self.size = self.size.max(offset + 1);
        self.bytes.insert(offset, byte);
    }

    pub(super) fn truncate(&mut self, size: u64) {
        self.size = size;
        self.bytes.retain(|offset, _| *offset < size);
    }
}

/// An object with a name.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) inode: InodeId,
    pub(super) kind: FileKind,
    pub(super) mode: u16,
    pub(super) owner: (u32, u32),
    pub(super) mtime: TimeNs,
    pub(super) content: Content,
}

impl Node {
    pub(super) fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Whether another member's object is the same. The times of a directory are regional.
    pub(super) fn equals(&self, other: &Self) -> bool {
        (self.kind, self.mode, self.owner, &self.content)
            == (other.kind, other.mode, other.owner, &other.content)
            && (self.is_directory() || self.mtime == other.mtime)
    }
}

/// The objects by path. The root's path is empty, and the others start with a slash.
pub(super) type Tree = BTreeMap<String, Node>;

/// Returns the directory and the name of a path.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or_default()
}

/// Returns the path of which a conflict file is a version; any other path is returned unchanged.
pub(super) fn original(path: &str) -> &str {
    path.split_once(".conflict-").map_or(path, |(stem, _)| stem)
}

pub(super) fn is_conflict(path: &str) -> bool {
    original(path) != path
}

pub(super) fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

/// Describes a tree in one line.
pub(super) fn describe(tree: &Tree) -> String {
    let describe = |(path, node): (&String, &Node)| match node.kind {
        FileKind::Directory => format!("{path}/ {:o}", node.mode),
        _ => format!("{path} {:o} {}{:?}", node.mode, node.content.size, node.content.bytes),
    };
    tree.iter().map(describe).collect::<Vec<_>>().join(", ")
}
