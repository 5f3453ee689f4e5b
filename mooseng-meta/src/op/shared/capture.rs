//! Turns the [journal](Journal) of a client's command into changes of the map.

use mooseng_types::{FileKind, FileName, FormatVersion, InodeId};

use super::attributes::attributes_of;
use super::{displaced, moves};
use crate::crdt::{Attributes, PathKey, is_conflict_name};
use crate::inode::InodeRow;
use crate::journal::{ChangedName, Journal};
use crate::op::links;
use crate::shared::{self, PlacedVersion};
use crate::snapshot::ObjectId;
use crate::tables::Tables;

/// Updates the map after a command.
pub(crate) fn record(t: &mut Tables, journal: Journal) {
    match journal {
        Journal::Off => {}
        Journal::Names(names) => record_names(t, &names),
        Journal::Objects(objects) => {
            for (inode, before) in &objects {
                record_object(t, *inode, before);
            }
        }
    }
}

/// Gives the root of a new shared directory its entry, so that later members get its attributes.
pub(crate) fn record_root(t: &mut Tables) {
    keep_directory(t, t.cell.root(), &shared::root_key());
}

/// Records that a file's content has changed or may change. A displaced orphan gets a name again.
pub(crate) fn record_edit(t: &mut Tables, inode: InodeId) {
    if let Some(row) = t.inode(inode) {
        record_file(t, inode, &row, true);
    }
}

fn record_object(t: &mut Tables, inode: InodeId, before: &InodeRow) {
    let Some(row) = t.inode(inode) else { return };
    if row.is_dir() {
        record_directory(t, inode, &row, row.mtime != before.mtime);
    } else {
        record_file(t, inode, &row, row.content != before.content);
    }
}

fn record_file(t: &mut Tables, inode: InodeId, row: &InodeRow, is_edit: bool) {
    let Some(key) = t.path_of(inode) else {
        if is_edit {
            displaced::relink(t, inode);
        }
        return;
    };
    let mut path = t.path_row(&key);
    let Some(placed) = path.files.iter_mut().find(|file| file.inode == inode) else { return };
    if is_edit {
        let change = t.next_change();
        if path.entry.edit(placed.dot, change, ObjectId::of(inode), row.mtime, path.directory.is_some()) {
            placed.dot = change.dot;
        }
    }
    let attributes = attributes_of(t, inode, row);
    if path.entry.version(placed.dot).is_some_and(|version| path.entry.attributes(version) != attributes) {
        path.entry.set_attributes(placed.dot, t.next_change(), attributes);
    }
    t.put_path_row(&key, &path);
}

/// A directory's modification time follows its entries in each member. It is a change only if it was set.
fn record_directory(t: &mut Tables, inode: InodeId, row: &InodeRow, is_time_set: bool) {
    let Some(key) = t.path_of(inode) else { return };
    let mut path = t.path_row(&key);
    let new = attributes_of(t, inode, row);
    let differs = |old: &Attributes| Attributes { mtime: new.mtime, ..old.clone() } != new;
    if !is_time_set && !path.entry.directory_attributes().is_none_or(differs) {
        return;
    }
    if path.entry.has_directory() {
        path.entry.set_directory_attributes(t.next_change(), new);
    } else {
        path.entry.add(t.next_change(), FileKind::Directory, ObjectId::of(inode), new);
    }
    t.put_path_row(&key, &path);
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
fn record_names(t: &mut Tables, names: &[ChangedName]) {
    let is_vacated = |name: &&ChangedName| t.dentry(name.directory, &name.name).is_none();
    let vacated: Vec<_> =
        names.iter().filter(is_vacated).filter_map(|name| t.path_of(name.before?)).collect();
    let mut moved = Vec::new();
    let mut has_scheduled = false;
    for inode in
        names.iter().filter(|name| !is_saved_over(t, name)).filter_map(|name| name.before).collect::<Vec<_>>()
    {
        if !t.moves_in_steps() {
            let descendants = descendants(t, inode);
            for descendant in &descendants {
                remove(t, descendant.inode);
            }
            moved.extend(descendants);
        }
        remove(t, inode);
    }
    for changed @ ChangedName { directory, name, before } in names {
        // A directory that awaits its path passes it on to its entries later.
        let above = t.path_of(*directory);
        if let Some(key) = above.as_ref().filter(|key| !shared::is_root(key)) {
            keep_directory(t, *directory, key);
        }
        let Some(target) = t.dentry(*directory, name) else { continue };
        if let Some(old) = before.filter(|_| is_saved_over(t, changed)) {
            replace_version(t, old, target.inode);
        } else if let Some(key) = above {
            add(t, &PathKey { parent: shared::hash_of(&key), name: name.clone() }, target.inode, None);
            has_scheduled |= t.moves_in_steps() && moves::schedule(t, target.inode);
        }
    }
    for Descendant { parent, inode, name, conflict_name } in moved {
        let Some(directory) = t.path_of(parent) else { continue };
        add(t, &PathKey { parent: directory.path_hash(), name }, inode, conflict_name);
    }
    if t.format_version >= FormatVersion::RESILIENCE {
        for key in &vacated {
            renew_survivor(t, key);
        }
    }
    if has_scheduled {
        moves::advance(t);
    }
}

/// Gives a new dot to the best file that is left at a path. A user who removes one version of a conflict relies on it,
/// and another region may be removing it for the same reason.
fn renew_survivor(t: &mut Tables, key: &PathKey) {
    let path = t.path_row(key);
    if let Some(file) = path.entry.versions().iter().find_map(|version| path.placed(version.dot)) {
        record_edit(t, file.inode);
    }
}

/// Whether a rename has put another file in the place of a conflict file.
fn is_saved_over(t: &Tables, changed: &ChangedName) -> bool {
    changed.before.is_some()
        && is_conflict_name(changed.name.as_bytes())
        && t.dentry(changed.directory, &changed.name).is_some()
}

/// Records `new` as an edit of the version that `old` holds, so that it keeps that version's rank and name.
fn replace_version(t: &mut Tables, old: InodeId, new: InodeId) {
    let Some(key) = t.path_of(old) else { return };
    let mut path = t.path_row(&key);
    for file in path.files.iter_mut().filter(|file| file.inode == old) {
        file.inode = new;
    }
    t.put_path_row(&key, &path);
    record_edit(t, new);
}

/// Returns everything in a directory, parents first. The versions of a path come in ascending rank, so that they keep
/// their order when they are added.
fn descendants(t: &Tables, top: InodeId) -> Vec<Descendant> {
    let mut all = Vec::new();
    let mut directories = vec![top];
    while let Some(parent) = directories.pop() {
        if t.inode(parent).is_none_or(|row| !row.is_dir() || row.size == 0) {
            continue;
        }
        let mut ranked = Vec::new();
        for (name, dentry) in links::entries(t, parent, usize::MAX) {
            let inode = dentry.inode;
            let Some(key) = t.path_of(dentry.inode) else { continue };
            let path = t.path_row(&key);
            let rank =
                path.held_by(inode).and_then(|file| path.entry.version(file.dot)).map(|version| version.rank);
            let conflict_name = Some(name).filter(|name| *name != key.name);
            ranked.push((rank, Descendant { parent, inode, name: key.name, conflict_name }));
            directories.extend((dentry.kind == FileKind::Directory).then_some(inode));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        all.extend(ranked.into_iter().map(|(_, descendant)| descendant));
    }
    all
}

/// Removes the version that an inode holds.
pub(super) fn remove(t: &mut Tables, inode: InodeId) {
    let Some(key) = t.path_of(inode) else { return };
    let mut path = t.path_row(&key);
    let dot = t.next_change().dot;
    if let Some(at) = path.files.iter().position(|file| file.inode == inode) {
        path.entry.remove(path.files.remove(at).dot, dot);
    } else {
        path.entry.remove_directory(dot);
        path.directory = None;
    }
    t.put_path_row(&key, &path);
}

/// Adds a version for an inode that has a name.
pub(super) fn add(t: &mut Tables, key: &PathKey, inode: InodeId, conflict_name: Option<FileName>) {
    let Some(row) = t.inode(inode) else { return };
    let mut path = t.path_row(key);
    let named = path.files.iter().find(|file| file.conflict_name.is_none()).map(|file| file.inode);
    if let Some(former) = path.directory.or(named).filter(|directory| *directory != inode)
        && conflict_name.is_none()
        && t.moves_in_steps()
    {
        // It has left with a renamed directory, and awaits its new path.
        remove(t, former);
        path = t.path_row(key);
    }
    let change = t.next_change();
    path.entry.add(change, row.kind, ObjectId::of(inode), attributes_of(t, inode, &row));
    if row.is_dir() {
        path.directory = Some(inode);
    } else {
        path.files.push(PlacedVersion { dot: change.dot, inode, conflict_name });
    }
    t.put_path_row(key, &path);
}

/// Gives a version to a directory that exists only through its children, so that it outlasts them.
fn keep_directory(t: &mut Tables, inode: InodeId, key: &PathKey) {
    if !t.path_row(key).entry.has_directory() {
        add(t, key, inode, None);
    }
}
