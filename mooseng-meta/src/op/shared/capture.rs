//! Turns the [journal](Journal) of a client's command into changes of the map.
//!
//! The *map* is the replicated state of a shared directory: for each path, its concurrent versions. A *dot* identifies
//! one change.

use mooseng_types::{FileKind, FileName, FormatVersion, InodeId};

use super::attributes::attributes_of;
use super::versions;
use super::{displaced, moves};
use crate::crdt::{Attributes, PathKey, is_conflict_name};
use crate::inode::InodeRow;
use crate::journal::{ChangedName, Journal};
use crate::op::links;
use crate::shared::{self};
use crate::snapshot::ObjectId;
use crate::tables::Tables;

/// Updates the map after a command.
pub(crate) fn record(tables: &mut Tables, journal: Journal) {
    match journal {
        Journal::Off => {}
        Journal::Names(names) => record_names(tables, &names),
        Journal::Objects(objects) => {
            for (inode, before) in &objects {
                record_object(tables, *inode, before);
            }
        }
    }
}

/// Gives the root of a new shared directory its entry, so that later members get its attributes.
pub(crate) fn record_root(tables: &mut Tables) {
    keep_directory(tables, tables.cell.root(), &shared::root_key());
}

/// Records that a file's content has changed or may change. A displaced orphan gets a name again.
pub(crate) fn record_edit(tables: &mut Tables, inode: InodeId) {
    if let Some(row) = tables.inode(inode) {
        record_file(tables, inode, &row, true);
    }
}

fn record_object(tables: &mut Tables, inode: InodeId, before: &InodeRow) {
    let Some(row) = tables.inode(inode) else { return };
    if row.is_dir() {
        record_directory(tables, inode, &row, row.mtime != before.mtime);
    } else {
        record_file(tables, inode, &row, row.content != before.content);
    }
}

fn record_file(tables: &mut Tables, inode: InodeId, row: &InodeRow, is_edit: bool) {
    let Some(key) = tables.path_table().path_of(inode) else {
        if is_edit {
            displaced::relink(tables, inode);
        }
        return;
    };
    let mut path = tables.path_table().path_row(&key);
    let Some(placed) = path.files.iter_mut().find(|file| file.inode == inode) else { return };
    if is_edit {
        let change = tables.path_table_mut().next_change();
        if path.entry.edit(placed.dot, change, ObjectId::of(inode), row.mtime, path.directory.is_some()) {
            placed.dot = change.dot;
        }
    }
    let attributes = attributes_of(tables, inode, row);
    if path.entry.version(placed.dot).is_some_and(|version| path.entry.attributes(version) != attributes) {
        path.entry.set_attributes(placed.dot, tables.path_table_mut().next_change(), attributes);
    }
    tables.path_table_mut().put_path_row(&key, &path);
}

/// A directory's modification time follows its entries in each member. It is a change only if it was set.
fn record_directory(tables: &mut Tables, inode: InodeId, row: &InodeRow, is_time_set: bool) {
    let Some(key) = tables.path_table().path_of(inode) else { return };
    let mut path = tables.path_table().path_row(&key);
    let new = attributes_of(tables, inode, row);
    let differs = |old: &Attributes| Attributes { mtime: new.mtime, ..old.clone() } != new;
    let is_changed = is_time_set || path.entry.directory_attributes().is_none_or(differs);
    if !is_changed {
        return;
    }
    if path.entry.has_directory() {
        path.entry.set_directory_attributes(tables.path_table_mut().next_change(), new);
    } else {
        path.entry.add(tables.path_table_mut().next_change(), FileKind::Directory, ObjectId::of(inode), new);
    }
    tables.path_table_mut().put_path_row(&key, &path);
}

/// An object in a directory that is renamed before format version 20.
struct Descendant {
    /// Its directory.
    parent: InodeId,
    inode: InodeId,
    /// The name of its path.
    name: FileName,
    conflict_name: Option<FileName>,
}

/// Removes all former targets before it adds the new ones, which covers every mode of a rename.
fn record_names(tables: &mut Tables, names: &[ChangedName]) {
    // `emptied` has the paths of the objects whose names now lead nowhere.
    let is_emptied = |name: &&ChangedName| tables.dentry(name.directory, &name.name).is_none();
    let emptied: Vec<_> = names
        .iter()
        .filter(is_emptied)
        .filter_map(|name| tables.path_table().path_of(name.before?))
        .collect();
    // Before format version 20, everything below a renamed directory gets its new path in this command, and is
    // collected here. Later versions schedule that work for further steps.
    let mut moved = Vec::new();
    let mut has_scheduled = false;
    for inode in names
        .iter()
        .filter(|name| !is_saved_over(tables, name))
        .filter_map(|name| name.before)
        .collect::<Vec<_>>()
    {
        if !tables.path_table().moves_in_steps() {
            let descendants = descendants(tables, inode);
            for descendant in &descendants {
                versions::remove(tables, descendant.inode);
            }
            moved.extend(descendants);
        }
        versions::remove(tables, inode);
    }
    for changed @ ChangedName { directory, name, before } in names {
        // A directory that awaits its path passes it on to its entries later.
        let above = tables.path_table().path_of(*directory);
        if let Some(key) = above.as_ref().filter(|key| !shared::is_root(key)) {
            keep_directory(tables, *directory, key);
        }
        let Some(target) = tables.dentry(*directory, name) else { continue };
        if let Some(old) = *before
            && is_saved_over(tables, changed)
        {
            replace_version(tables, old, target.inode);
        } else if let Some(key) = above {
            versions::add(
                tables,
                &PathKey { parent: shared::hash_of(&key), name: name.clone() },
                target.inode,
                None,
            );
            if tables.path_table().moves_in_steps() {
                has_scheduled |= moves::schedule(tables, target.inode);
            }
        }
    }
    for Descendant { parent, inode, name, conflict_name } in moved {
        let Some(directory) = tables.path_table().path_of(parent) else { continue };
        versions::add(tables, &PathKey { parent: directory.path_hash(), name }, inode, conflict_name);
    }
    if tables.format_version >= FormatVersion::RESILIENCE {
        for key in &emptied {
            renew_survivor(tables, key);
        }
    }
    if has_scheduled {
        moves::advance(tables);
    }
}

/// Gives a new dot to the highest-ranking file that is left at a path. A user who removes one version of a conflict
/// relies on the other to stay, while a user in another region may be removing that other one. With a new dot, it
/// survives that removal.
fn renew_survivor(tables: &mut Tables, key: &PathKey) {
    let path = tables.path_table().path_row(key);
    if let Some(file) = path.entry.versions().iter().find_map(|version| path.placed(version.dot)) {
        record_edit(tables, file.inode);
    }
}

/// Whether a rename has put another file in the place of a conflict file.
fn is_saved_over(tables: &Tables, changed: &ChangedName) -> bool {
    changed.before.is_some()
        && is_conflict_name(changed.name.as_bytes())
        && tables.dentry(changed.directory, &changed.name).is_some()
}

/// Records `new` as an edit of the version that `old` holds, so that it keeps that version's rank and name.
fn replace_version(tables: &mut Tables, old: InodeId, new: InodeId) {
    let Some(key) = tables.path_table().path_of(old) else { return };
    let mut path = tables.path_table().path_row(&key);
    for file in path.files.iter_mut().filter(|file| file.inode == old) {
        file.inode = new;
    }
    tables.path_table_mut().put_path_row(&key, &path);
    record_edit(tables, new);
}

/// Returns everything in a directory, parents first. The versions of a path come in ascending rank, so that they keep
/// their order when they are added.
fn descendants(tables: &Tables, top: InodeId) -> Vec<Descendant> {
    let mut all = Vec::new();
    let mut directories = vec![top];
    while let Some(parent) = directories.pop() {
        if tables.inode(parent).is_none_or(|row| !row.is_dir() || row.size == 0) {
            continue;
        }
        let mut ranked = Vec::new();
        for (name, dentry) in links::entries(tables, parent, usize::MAX) {
            let inode = dentry.inode;
            let Some(key) = tables.path_table().path_of(dentry.inode) else { continue };
            let path = tables.path_table().path_row(&key);
            let rank =
                path.held_by(inode).and_then(|file| path.entry.version(file.dot)).map(|version| version.rank);
            let conflict_name = Some(name).filter(|name| *name != key.name);
            ranked.push((rank, Descendant { parent, inode, name: key.name, conflict_name }));
            if dentry.kind == FileKind::Directory {
                directories.push(inode);
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        all.extend(ranked.into_iter().map(|(_, descendant)| descendant));
    }
    all
}

/// Gives a version to a directory that exists only through its children, so that it outlasts them.
fn keep_directory(tables: &mut Tables, inode: InodeId, key: &PathKey) {
    if !tables.path_table().path_row(key).entry.has_directory() {
        versions::add(tables, key, inode, None);
    }
}
