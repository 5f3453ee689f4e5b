//! Queries of a shared directory's conflicts.

use mooseng_types::{FileName, FsError};

use crate::conflict::{Conflict, Resolution};
use crate::crdt::{PathHash, PathKey};
use crate::op;
use crate::snapshot::Record;
use crate::tables::PathTable;

impl PathTable<'_> {
    /// Returns the conflict at a path, if it has one.
    #[must_use]
    pub fn conflict(self, key: &PathKey) -> Option<Conflict> {
        let row = self.path_row(key);
        if !row.has_conflict() {
            return None;
        }
        let placed = row.entry.versions().iter().filter_map(|version| row.placed(version.dot));
        Some(Conflict {
            path: self.path_from_root(key)?,
            parent: self.directory_at(key.parent)?,
            is_directory: row.directory.is_some(),
            versions: placed
                .filter_map(|file| {
                    Some((
                        file.dot,
                        file.name(key).clone(),
                        self.tables.namespace().getattr(file.inode).ok()?,
                    ))
                })
                .collect(),
        })
    }

    /// Returns a path from the cell's root, with a leading slash.
    fn path_from_root(self, key: &PathKey) -> Option<Vec<u8>> {
        let mut names = vec![key.name.clone()];
        let mut above = key.parent;
        while above != PathHash::ROOT {
            let directory = self.path_by_hash(above)?;
            above = directory.parent;
            names.push(directory.name);
        }
        Some(names.iter().rev().flat_map(|name| [b"/", name.as_bytes()]).flatten().copied().collect())
    }

    /// Returns the relative path of a received record, if it is an entry that is too large for a round. `...` stands for
    /// a directory that this member lacks.
    #[must_use]
    pub fn oversized_path(self, record: &[u8]) -> Option<Vec<u8>> {
        let key = Record::oversized_key(record)?;
        let known = self.path_from_root(&key).map(|path| path[1..].to_vec());
        Some(known.unwrap_or_else(|| [b".../", key.name.as_bytes()].concat()))
    }

    /// Returns the key of a path from the cell's root. For a conflict file it is that of the path it belongs to.
    #[must_use]
    pub fn key_at(self, path: &[u8]) -> Option<PathKey> {
        let names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let mut names = names.map(|name| FileName::parse(name).ok());
        let first = PathKey { parent: PathHash::ROOT, name: names.next()?? };
        let key =
            names.try_fold(first, |above, name| Some(PathKey { parent: above.path_hash(), name: name? }))?;
        let named = self
            .directory_at(key.parent)
            .and_then(|parent| self.tables.namespace().lookup(parent, &key.name).ok());
        Some(named.and_then(|attr| self.path_of(attr.inode)).unwrap_or(key))
    }

    /// Returns the error that a resolution would get now.
    pub fn check_resolution(self, resolution: &Resolution) -> Result<(), FsError> {
        if self.tables.cells().is_read_only() {
            return Err(FsError::ReadOnly);
        }
        op::conflict::check(self.tables, resolution).map(drop)
    }
}
