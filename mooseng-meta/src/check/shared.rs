//! Checks that the map of a shared directory, its indexes and the tree agree.
//!
//! The *map* has a row for each path, with that path's concurrent versions and the inodes that hold them. The *tree* is
//! the ordinary directory entries that clients see. A *dot* identifies one change.

use std::collections::BTreeMap;

use mooseng_types::{FileKind, FileName, InodeId};

use super::id_set::IdSet;
use super::{Findings, each};
use crate::codec::v1::row::decode;
use crate::crdt::{PathKey, is_conflict_name};
use crate::inode::Dentry;
use crate::key::{self, shared as keys};
use crate::shared::{self, Move, PathRow, SharedCounts};
use crate::state::MetaState;

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    if !state.is_shared() {
        return;
    }
    let mut counts = SharedCounts::default();
    let mut pending = 0;
    let mut hashes = 0;
    // The inodes that the map refers to.
    let mut bound = IdSet::default();
    each(state, keys::PATHS, |key, value| {
        let Some(path) = keys::parse_path(key) else {
            return findings.require(false, || format!("{} is not a path", key.escape_ascii()));
        };
        let row = decode::<PathRow>(key, value);
        counts.conflicts += u64::from(row.has_conflict());
        counts.tombstones += u64::from(row.entry.is_tombstone());
        pending += u64::from(!row.is_materialized(&path));
        check_indexes(findings, &path, &row);
        if !shared::is_root(&path) {
            hashes += u64::from(has_hash(&row));
            for inode in row.inodes() {
                bound.insert(inode.raw());
            }
            check_inodes(findings, &path, &row);
        }
    });
    findings.require(counts == state.path_table().shared_counts(), || {
        format!("the map has {counts:?}, but the counters are {:?}", state.path_table().shared_counts())
    });
    for (table, wanted) in [
        (keys::CONFLICTS, counts.conflicts),
        (keys::TOMBSTONES, counts.tombstones),
        (keys::PENDING, pending),
        (keys::HASHES, hashes),
        (keys::BINDINGS, bound.count()),
    ] {
        let mut found = 0;
        each(state, table, |_, _| found += 1);
        findings.require(found == wanted, || {
            format!("index {} has {found} rows, but the map implies {wanted}", table.escape_ascii())
        });
    }
    check_names(findings, bound);
    check_moves(findings);
    each(state, keys::DISPLACED, |key, _| {
        let inode = keys::inode_at(key);
        let is_orphan = findings.is_file(inode) && state.tables.rows.contains(&key::orphan(inode));
        findings.require(is_orphan, || format!("{inode} is displaced, but is not an orphaned file"));
    });
}

/// Whether the index of path hashes must list this path: it is a directory, or has been one.
fn has_hash(row: &PathRow) -> bool {
    row.directory.is_some() || row.entry.directory_attributes().is_some()
}

fn describe(path: &PathKey) -> String {
    format!("path {} in {:032x}", path.name.as_bytes().escape_ascii(), u128::from_be_bytes(path.parent.0))
}

fn check_indexes(findings: &mut Findings<'_>, path: &PathKey, row: &PathRow) {
    let tables = &findings.state.tables;
    let is_listed = |table| tables.rows.contains(&keys::path(table, path));
    let is_indexed = is_listed(keys::CONFLICTS) == row.has_conflict()
        && is_listed(keys::TOMBSTONES) == row.entry.is_tombstone()
        && is_listed(keys::PENDING) != row.is_materialized(path)
        && (!has_hash(row) || tables.path_table().path_by_hash(shared::hash_of(path)).as_ref() == Some(path));
    findings.require(is_indexed, || format!("the indexes disagree with {}", describe(path)));
    findings.require(!is_conflict_name(path.name.as_bytes()), || format!("{} is reserved", describe(path)));
    let known = tables.path_table().known_vector();
    let mut own =
        row.entry.seen().dots().iter().filter(|dot| {
            (dot.actor.cell, dot.actor.epoch) == (tables.cell, findings.state.membership().epoch)
        });
    let is_issued = own.all(|dot| known.covers(*dot));
    findings.require(is_issued, || format!("{} has a dot that would be issued again", describe(path)));
}

/// Checks that each version has an inode of its type, which has the recorded name.
fn check_inodes(findings: &mut Findings<'_>, path: &PathKey, row: &PathRow) {
    let state = findings.state;
    let files = row.entry.versions().iter().filter(|version| !version.is_directory());
    let is_complete =
        files.clone().count() == row.files.len() && (row.directory.is_some() || !row.entry.has_directory());
    findings.require(is_complete, || format!("the versions and inodes of {} differ", describe(path)));
    let directory = row.directory.map(|inode| (&path.name, Dentry { inode, kind: FileKind::Directory }));
    findings.require(directory.is_none_or(|(name, dentry)| is_named(state, path, name, dentry)), || {
        format!("the directory of {} lacks its name", describe(path))
    });
    for version in files {
        let is_placed = row.placed(version.dot).is_some_and(|file| {
            is_named(state, path, file.name(path), Dentry { inode: file.inode, kind: version.kind })
        });
        findings.require(is_placed, || format!("{:?} of {} lacks its name", version.dot, describe(path)));
    }
}

/// Whether an inode is bound to this path, and has this name in the path's directory.
fn is_named(state: &MetaState, path: &PathKey, name: &FileName, wanted: Dentry) -> bool {
    let tables = &state.tables;
    // While the map lags behind a rename, the name may differ. `check_names` then compares those that must be current.
    (tables.path_table().is_moving_paths()
        || tables.path_table().directory_at(path.parent).and_then(|parent| tables.dentry(parent, name))
            == Some(wanted))
        && tables.path_table().path_of(wanted.inode).as_ref() == Some(path)
}

/// Checks that each directory entry is the only name of an inode of the map, unless it awaits its path.
fn check_names(findings: &mut Findings<'_>, mut bound: IdSet) {
    let state = findings.state;
    let tables = &state.tables;
    let is_moving = state.path_table().is_moving_paths();
    each(state, b"d", |key, value| {
        let parent = InodeId::from_raw(key::number_at(key, 1));
        let name = key::dentry_name(key);
        let inode = decode::<Dentry>(key, value).inode;
        let is_current = |path: PathKey| {
            tables.path_table().directory_at(path.parent) == Some(parent)
                && tables
                    .path_table()
                    .path_row(&path)
                    .held_by(inode)
                    .map_or(&path.name, |file| file.name(&path))
                    .as_bytes()
                    == name
        };
        // Each inode leaves `bound` with its first name. A second name is thus reported here, and an inode without any
        // at the end.
        let is_mapped = bound.remove(inode.raw())
            && (!is_moving || tables.path_table().path_of(inode).is_some_and(is_current));
        // An entry below a renamed directory may have yet to get its new path.
        let waits = is_moving
            && FileName::parse(name).is_ok_and(|name| tables.path_table().awaits_move(parent, &name));
        findings.require(is_mapped || waits, || {
            format!("entry {} of {parent} is not in the map", name.escape_ascii())
        });
    });
    findings.require(bound.count() == 0, || format!("{} inodes of the map have no name", bound.count()));
}

/// Checks that the stack links all renamed directories, and ends.
fn check_moves(findings: &mut Findings<'_>) {
    let mut moves = BTreeMap::new();
    let mut next = findings.state.tables.path_table().next_move();
    each(findings.state, keys::MOVES, |key, value| {
        moves.insert(keys::inode_at(key), decode::<Move>(key, value).below);
    });
    while let Some(below) = next.and_then(|directory| moves.remove(&directory)) {
        next = below;
    }
    findings.require(next.is_none() && moves.is_empty(), || {
        "the stack of renamed directories is broken".to_owned()
    });
}
