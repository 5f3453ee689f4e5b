//! Listing a directory.

use mooseng_types::{FileKind, FileName, FsError, InodeId};

use crate::codec::v1::row::decode;
use crate::inode::Dentry;
use crate::key;
use crate::tables::Namespace;

/// One entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// The target inode.
    pub inode: InodeId,
    /// The target's type.
    pub kind: FileKind,
    /// Its name.
    pub name: FileName,
    /// Its position; a listing from this cookie resumes after it.
    pub cookie: u64,
}

/// A page of directory entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listing {
    /// The parent directory (`..`).
    pub parent: InodeId,
    /// The entries in ascending cookie order.
    pub entries: Vec<DirEntry>,
    /// Whether this is the last page.
    pub end: bool,
}

impl Namespace<'_> {
    /// Returns about `entries_max` entries, and at least one, after `cookie` (0 for the start). Entries that share a
    /// cookie are never split across listings. Concurrent changes do not shift entries, because an entry's position
    /// depends only on its name.
    pub fn readdir(self, inode: InodeId, cookie: u64, entries_max: usize) -> Result<Listing, FsError> {
        let parent = self.tables.need_dir(inode)?.parent;
        let mut entries: Vec<DirEntry> = Vec::new();
        let mut end = true;
        let from = key::dentries_from(inode, cookie.saturating_add(1));
        self.tables.rows.scan(&key::dentries(inode), &from, &mut |key, value| {
            // A key is the table (1 byte), the directory (8), the cookie (8) and the name.
            let cookie = key::number_at(key, 9);
            let is_new_cookie = entries.last().is_none_or(|last| last.cookie != cookie);
            if is_new_cookie && entries.len() >= entries_max.max(1) {
                end = false;
                return false;
            }
            let Dentry { inode, kind } = decode(key, value);
            let Ok(name) = FileName::parse(key.get(17..).unwrap_or_default()) else {
                crate::damage::stop(key, None, "invalid name");
            };
            entries.push(DirEntry { inode, kind, name, cookie });
            true
        });
        Ok(Listing { parent, entries, end })
    }
}
