//! Merges one path, together with the paths that it depends on.
//!
//! These are the paths above it that have no directory yet, and the paths from which it takes a renamed inode. The whole
//! group is planned before anything changes, so it is either merged or skipped.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{FileKind, InodeId};

use super::content::Content;
use super::remote::Remote;
use super::{staging, tree};
use crate::crdt::{Dot, Entry, PathKey, Version};
use crate::key::{self, install as keys};
use crate::op::links;
use crate::op::shared::{apply_attributes, record_edit};
use crate::shared::{self, PathRow, PlacedVersion};
use crate::tables::Tables;

/// Why a path cannot be merged now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Skip {
    /// A chunk or an inode number is missing, for example because a local write has changed a renamed file.
    NoData,
    /// The source left out an object or a directory that this cell lacks. Only a full round has it.
    NoRecord,
    /// The round omits a file of the group.
    Omitted,
}

/// Where a new version gets its inode.
enum Holder {
    Reused(InodeId),
    New(Content),
}

/// The plan for one path.
struct Planned {
    /// Its present row.
    row: PathRow,
    /// Its entry after the merge.
    merged: Entry,
    /// The file versions of `merged` that have no inode at this path yet.
    added: Vec<(Dot, Holder)>,
}

/// Returns the files that have an active write lease. A lapsed writer's file is displaced instead, and its next write
/// links it back. Otherwise a dead client would undo every remote removal until its session ends.
pub(super) fn leased_files(tables: &Tables) -> BTreeSet<InodeId> {
    tables.session_table().active_leases().map(|(_, row)| row.inode).collect()
}

/// Whether a path still has a file that the round should have moved to another path.
pub(super) fn awaits_rename(tables: &Tables, remote: &Remote, key: &PathKey) -> bool {
    tables
        .path_table()
        .path_row(key)
        .files
        .iter()
        .any(|file| tables.rows.contains(&keys::reserved(remote.source, file.inode)))
}

/// Whether a merge would remove an older version of an omitted file, which the source may have renamed.
fn drops_omitted(tables: &Tables, remote: &Remote, row: &PathRow, merged: &Entry) -> bool {
    let dropped = row.files.iter().filter(|file| merged.version(file.dot).is_none());
    dropped
        .filter_map(|file| tables.inode(file.inode))
        .any(|row| tables.rows.contains(&keys::omitted_birth(remote.source, row.btime)))
}

pub(super) fn merge(
    tables: &mut Tables,
    remote: &Remote,
    leased: &BTreeSet<InodeId>,
    key: &PathKey,
) -> Result<(), Skip> {
    let mut group = plan(tables, remote, leased, key)?;
    // Renames can form cycles, so all inodes are released before any is taken.
    for (key, Planned { row, merged, .. }) in &mut group {
        for file in row.files.extract_if(.., |file| merged.version(file.dot).is_none()) {
            tree::displace(tables, key, &file);
        }
    }
    let paths: Vec<_> = group.keys().cloned().collect();
    for (key, planned) in group {
        store(tables, remote, &key, planned);
    }
    for key in &paths {
        tree::materialize(tables, key);
    }
    Ok(())
}

/// Plans the group of `first`. It changes nothing, except that `merge_entry` records the edits of leased files.
fn plan(
    tables: &mut Tables,
    remote: &Remote,
    leased: &BTreeSet<InodeId>,
    first: &PathKey,
) -> Result<BTreeMap<PathKey, Planned>, Skip> {
    let mut group = BTreeMap::new();
    // Each path is queued with whether it is needed as a directory above another one.
    let mut pending = vec![(first.clone(), false)];
    let mut new_inodes = 0;
    while let Some((key, is_ancestor)) = pending.pop() {
        if group.contains_key(&key) {
            continue;
        }
        let (row, merged) = merge_entry(tables, remote, leased, &key);
        // The path has no row here, and the round brings only a tombstone that this member has already collected.
        let is_collected = row == PathRow::default()
            && merged.is_collectable(&tables.path_table().known_vector())
            && !tables.path_table().has_rows_below(key.path_hash());
        if !is_ancestor && (merged == row.entry || is_collected) {
            continue;
        }
        if drops_omitted(tables, remote, &row, &merged) {
            return Err(Skip::Omitted);
        }
        // This loop queues the paths above that have no directory yet.
        let mut at = key.clone();
        while !shared::is_root(&at) && tables.path_table().directory_at(at.parent).is_none() {
            at = match remote.parent(tables, &at) {
                Some(parent) => parent,
                None if merged.is_tombstone() => break,
                None => return Err(Skip::NoRecord),
            };
            if is_ancestor && merged.is_tombstone() {
                // The path below this one has already queued the further ancestors.
                break;
            }
            pending.push((at.clone(), true));
        }
        let mut added = Vec::new();
        for version in merged
            .versions()
            .iter()
            .filter(|version| !version.is_directory() && row.placed(version.dot).is_none())
        {
            let holder = find_holder(tables, remote, &key, version)?;
            if let Holder::Reused(inode) = holder {
                pending.extend(tables.path_table().path_of(inode).map(|from| (from, false)));
            }
            added.push((version.dot, holder));
        }
        // The path may also need an inode for its directory.
        new_inodes += added.len() as u64 + 1;
        group.insert(key, Planned { row, merged, added });
    }
    // This only checks that enough inode numbers are left.
    if new_inodes > 0 {
        tables.cells().own_inode(tables.counters.next_inode + new_inodes).map_err(|_| Skip::NoData)?;
    }
    let mut taken = BTreeSet::new();
    let holders = group.values().flat_map(|planned| &planned.added);
    // The flag keeps the local inode numbers apart from the source's object numbers.
    let mut holders = holders.map(|(_, holder)| match holder {
        Holder::Reused(inode) => (true, inode.raw()),
        Holder::New(content) => (false, content.record.object.count()),
    });
    // A source that names one object twice is damaged.
    let are_distinct = holders.all(|holder| taken.insert(holder));
    if are_distinct { Ok(group) } else { Err(Skip::NoRecord) }
}

/// Returns a path's row and its merged entry. A version with a write lease survives, as a concurrent edit.
fn merge_entry(
    tables: &mut Tables,
    remote: &Remote,
    leased: &BTreeSet<InodeId>,
    key: &PathKey,
) -> (PathRow, Entry) {
    let row = tables.path_table().path_row(key);
    let merged = remote.merged(tables, key, &row.entry);
    let is_lost = |file: &&PlacedVersion| leased.contains(&file.inode) && merged.version(file.dot).is_none();
    if !row.files.iter().any(|file| is_lost(&file)) {
        return (row, merged);
    }
    for file in row.files.iter().filter(is_lost) {
        record_edit(tables, file.inode);
    }
    let row = tables.path_table().path_row(key);
    let merged = remote.merged(tables, key, &row.entry);
    (row, merged)
}

/// Decides where a new version gets its inode: a local one with the same content that a merge releases, or else a new
/// one, whose chunks must all be staged.
fn find_holder(tables: &Tables, remote: &Remote, key: &PathKey, version: &Version) -> Result<Holder, Skip> {
    let objects = remote.entry(tables, key).map(|record| record.objects).unwrap_or_default();
    let (_, object) = objects.into_iter().find(|(dot, _)| *dot == version.dot).ok_or(Skip::NoRecord)?;
    if !tables.rows.contains(&keys::needed(remote.source, object.count())) {
        return Err(Skip::NoData);
    }
    let content =
        Content::staged(tables, remote.source, object).filter(|staged| staged.record.kind == version.kind);
    let content = content.ok_or(Skip::NoRecord)?;
    let is_usable = |inode: &InodeId| {
        content.is_held_by(tables, *inode) && is_released(tables, remote, *inode, version.kind)
    };
    if let Some(inode) = remote.reusable(tables, object).filter(is_usable) {
        return Ok(Holder::Reused(inode));
    }
    if tables.imports().is_file_omitted(remote.source, object.in_cell(tables.cell)) {
        return Err(Skip::Omitted);
    }
    let is_fetched =
        content.wanted(tables.cell).all(|wanted| tables.imports().is_staged(remote.source, &wanted));
    if is_fetched { Ok(Holder::New(content)) } else { Err(Skip::NoData) }
}

/// Whether a merge has taken the inode's version away, or this round will.
fn is_released(tables: &Tables, remote: &Remote, inode: InodeId, kind: FileKind) -> bool {
    let Some(key) = tables.path_table().path_of(inode) else {
        // A file that a local user has deleted may still be written, and those writes must not appear anywhere.
        return if kind == FileKind::File {
            tables.path_table().is_displaced(inode)
        } else {
            tables.rows.contains(&key::orphan(inode))
        };
    };
    let row = tables.path_table().path_row(&key);
    row.held_by(inode).is_some_and(|file| remote.merged(tables, &key, &row.entry).version(file.dot).is_none())
}

/// Stores the merged entry, and gives its versions their inodes and attributes.
fn store(tables: &mut Tables, remote: &Remote, key: &PathKey, Planned { mut row, merged, added }: Planned) {
    for (dot, holder) in added {
        let inode = match holder {
            Holder::Reused(inode) => {
                let Some(mut orphan) = tables.inode(inode) else { continue };
                tables.path_table_mut().undisplace(inode);
                links::revive(tables, inode, &mut orphan);
                tables.put_inode(inode, &orphan);
                inode
            }
            Holder::New(content) => {
                // The plan has checked that there is a number.
                let Ok(inode) = tables.new_inode() else { continue };
                content.create(tables, remote.source, inode);
                staging::rebase_rivals(tables, remote, key, inode);
                inode
            }
        };
        row.files.push(PlacedVersion { dot, inode, conflict_name: None });
    }
    for file in &row.files {
        if let Some(version) = merged.version(file.dot) {
            apply_attributes(tables, file.inode, &merged.attributes(version));
        }
    }
    let changed = merged.directory_attributes().filter(|new| Some(*new) != row.entry.directory_attributes());
    if let Some(directory) = row.directory
        && let Some(attributes) = changed
    {
        apply_attributes(tables, directory, attributes);
    }
    tables.path_table_mut().put_path_row(key, &PathRow { entry: merged, ..row });
}
