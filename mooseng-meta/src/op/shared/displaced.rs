//! Displaced orphans: open files whose versions a merge has superseded. A write links one back as a concurrent version.

use mooseng_types::{ChunkIndex, FileKind, FileName, FsError, InodeId, NewObject};

use super::attributes::{apply_attributes, attributes_of};
use super::moves;
use super::versions;
use crate::crdt::{Attributes, PathHash, PathKey, conflict_name};
use crate::inode::InodeRow;
use crate::key::shared as keys;
use crate::op::{class, links};
use crate::shared::{Displaced, PlacedVersion};
use crate::snapshot::ObjectId;
use crate::tables::{PathTable, PathTableMut, Tables};

/// The mode of a recreated directory whose attributes are unknown.
const PRIVATE_MODE: u16 = 0o700;

impl PathTableMut<'_> {
    /// Records the path of a file that a merge makes an orphan. The rows of the directories above it must still exist.
    pub(crate) fn displace(&mut self, inode: InodeId, key: &PathKey) {
        let mut directories = Vec::new();
        let mut parent = key.parent;
        while parent != PathHash::ROOT
            && let Some(above) = self.tables.path_table().path_by_hash(parent)
        {
            let attributes = self.tables.path_table().path_row(&above).entry.directory_attributes().cloned();
            let private = Attributes { mode: PRIVATE_MODE, ..Attributes::default() };
            parent = above.parent;
            directories.push((above.name, attributes.unwrap_or(private)));
        }
        directories.reverse();
        let row = Displaced { directories, name: key.name.clone() };
        self.tables.rows.put(&keys::displaced(inode), row.encode().into());
    }

    /// Makes a displaced orphan an ordinary one, if it is displaced.
    pub(crate) fn undisplace(&mut self, inode: InodeId) {
        if self.tables.path_table().is_displaced(inode) {
            self.tables.rows.delete(&keys::displaced(inode));
        }
    }
}

impl PathTable<'_> {
    /// Whether a write would link this orphan back.
    #[must_use]
    pub fn is_displaced(self, inode: InodeId) -> bool {
        self.tables.rows.contains(&keys::displaced(inode))
    }

    /// Whether a displaced orphan has a write lease. Its commit will link it back, so it must not be reaped.
    #[must_use]
    pub fn awaits_commit(self, inode: InodeId) -> bool {
        let is_leased =
            |&(_, chunk): &(_, _)| self.tables.chunk(chunk).is_some_and(|row| row.lease.is_some());
        self.tables.is_shared()
            && self.is_displaced(inode)
            && self.tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX).iter().any(is_leased)
    }
}

/// Creates a directory under a free name, without changing the map.
pub(crate) fn make_directory(
    tables: &mut Tables,
    parent: InodeId,
    name: &FileName,
    attributes: &Attributes,
) -> Result<InodeId, FsError> {
    let inode = tables.new_inode()?;
    let &Attributes { mode, uid, gid, .. } = attributes;
    let new = NewObject { kind: FileKind::Directory, mode, uid, gid, rdev: 0, target_bytes: 0 };
    tables.goals_mut().join_class(class::DEFAULT);
    tables.put_inode(
        inode,
        &InodeRow::new(&new.attributes(inode, 0, gid, tables.context.stamp), parent, class::DEFAULT),
    );
    apply_attributes(tables, inode, attributes);
    links::link(tables, parent, name, inode);
    Ok(inode)
}

/// Links a file back if it is displaced. It gets a conflict name even if it ranks first: a client may hold a delegation
/// of the directory, and have given the path's own name to another file.
pub(super) fn relink(tables: &mut Tables, inode: InodeId) {
    let Some(Displaced { directories, name }) = tables.row(&keys::displaced(inode)) else { return };
    let Some(mut row) = tables.inode(inode) else { return };
    let mut directory = tables.cell.root();
    let mut parent = PathHash::ROOT;
    for (name, attributes) in directories {
        let key = PathKey { parent, name };
        // Without a free inode number, the file goes to the deepest directory that exists.
        let Ok(next) = find_or_make(tables, directory, &key, &attributes) else { break };
        directory = next;
        parent = key.path_hash();
    }

    let key = PathKey { parent, name };
    let change = tables.path_table_mut().next_change();
    let name = conflict_name(&key.name, change.dot);
    tables.path_table_mut().undisplace(inode);
    links::revive(tables, inode, &mut row);
    tables.put_inode(inode, &row);
    links::link(tables, directory, &name, inode);
    let mut path = tables.path_table().path_row(&key);
    path.entry.add_concurrent(change, ObjectId::of(inode), attributes_of(tables, inode, &row));
    path.files.push(PlacedVersion { dot: change.dot, inode, conflict_name: Some(name) });
    tables.path_table_mut().put_path_row(&key, &path);
}

/// Returns the directory at a path. A new one takes the name from a file, and prefers the attributes in its tombstone.
fn find_or_make(
    tables: &mut Tables,
    parent: InodeId,
    key: &PathKey,
    attributes: &Attributes,
) -> Result<InodeId, FsError> {
    // While the map lags behind a rename, only the tree tells what has the name.
    let named = tables.dentry(parent, &key.name).map(|dentry| dentry.inode);
    if tables.path_table().is_moving_paths()
        && named.is_some_and(|inode| tables.path_table().path_of(inode).as_ref() != Some(key))
    {
        moves::move_entry(tables, parent, &key.name);
    }
    let mut path = tables.path_table().path_row(key);
    if let Some(directory) = path.directory.filter(|directory| Some(*directory) == named) {
        return Ok(directory);
    }
    // This fails before a file is renamed if no inode number is left for the directory.
    tables.cells().own_inode(tables.counters.next_inode)?;
    // A file that has the directory's name makes way, and becomes a conflict file.
    if let Some(file) = path.files.iter_mut().find(|file| Some(file.inode) == named) {
        let visible = path.entry.visible(&key.name, true).files;
        let wanted = visible.into_iter().find(|shown| shown.version.dot == file.dot).map(|shown| shown.name);
        // Another version may have that name until the path is materialized.
        let name = wanted.filter(|name| tables.dentry(parent, name).is_none());
        let name =
            name.unwrap_or_else(|| conflict_name(&key.name, tables.path_table_mut().next_change().dot));
        links::unlink(tables, parent, &key.name, file.inode);
        links::link(tables, parent, &name, file.inode);
        file.conflict_name = Some(name);
        tables.path_table_mut().put_path_row(key, &path);
    }
    let directory =
        make_directory(tables, parent, &key.name, path.entry.directory_attributes().unwrap_or(attributes))?;
    versions::add(tables, key, directory, None);
    Ok(directory)
}
