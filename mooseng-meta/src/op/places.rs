//! Locates the objects whose inode records no directory: those with several names, those from before format version 16,
//! and deleted ones.
//!
//! A *back-reference* names a directory that holds a link to an object. It exists only while that link does, so it proves
//! where the object is. From format version 20 every such name has one. Until their backfill, the leader records one before it
//! returns the object to a confined client.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::{ExportId, FileName, FormatVersion, InodeId};

use super::view::{View, is_recorded};
use crate::confinement::rows::{self, Deleted};
use crate::confinement::{Confinement, DEPTH_MAX};
use crate::inode::InodeRow;
use crate::tables::Tables;

fn put(tables: &mut Tables, key: &[u8], value: Bytes) {
    tables.confined.has_places = true;
    tables.rows.put(key, value);
}

fn has_rows(tables: &Tables, prefix: &[u8]) -> bool {
    !tables.rows.collect(prefix, &[], 1, |_, _| ()).is_empty()
}

fn put_link(tables: &mut Tables, inode: InodeId, directory: InodeId, name: &[u8]) {
    tables.accounts_mut().note_charge(inode);
    put(tables, &rows::link(inode, directory, name), Bytes::from_static(&[1]));
}

/// Returns the exports whose sessions have their root at or above a directory.
fn exports_around(tables: &Tables, directory: InodeId) -> BTreeMap<ExportId, Confinement> {
    if tables.confined.is_empty() {
        return BTreeMap::new();
    }
    let parent = |at: &InodeId| Some(tables.inode(*at)?.parent).filter(|parent| parent != at);
    let ancestors = std::iter::successors(Some(directory), parent).take(DEPTH_MAX);
    ancestors
        .flat_map(|at| tables.confined.rooted_at(at))
        .map(|confinement| (confinement.export, confinement))
        .collect()
}

/// Records back-references for the existing entries of a directory that need them.
pub(crate) fn record(tables: &mut Tables, directory: InodeId, names: &[FileName]) {
    for name in names {
        if let Some(dentry) = tables.dentry(directory, name) {
            record_link(tables, dentry.inode, directory, name);
        }
    }
}

/// Records the back-reference of an existing entry, if it needs one.
pub(super) fn record_link(tables: &mut Tables, inode: InodeId, directory: InodeId, name: &FileName) {
    if !is_recorded(tables, inode, directory, name.as_bytes()) {
        put_link(tables, inode, directory, name.as_bytes());
    }
}

/// Handles a further name of an object, or its first one after it had none. `before` is its row without that name.
pub(crate) fn linked(
    tables: &mut Tables,
    inode: InodeId,
    before: &InodeRow,
    directory: InodeId,
    name: &FileName,
) {
    if before.is_dir() || before.nlink == 0 {
        return end_deletion(tables, inode);
    }
    // An inode with several names records parent 0, so this one is about to lose the record of its only directory.
    // `first` is that directory, unless the record is already gone.
    let first = Some(before.parent).filter(|parent| parent.raw() != 0);
    if needs_links(tables, inode, directory)
        || first.is_some_and(|first| !exports_around(tables, first).is_empty())
    {
        // The first name is not known here, so its back-reference gets an empty name. In a mirror it may have a
        // back-reference already, and a second one would outlive the name.
        if let Some(first) = first.filter(|first| !has_rows(tables, &rows::link(inode, *first, b""))) {
            put_link(tables, inode, first, b"");
        }
        put_link(tables, inode, directory, name.as_bytes());
    }
}

/// Handles the new name of a renamed object, whose row is up to date.
pub(crate) fn moved(
    tables: &mut Tables,
    inode: InodeId,
    row: &InodeRow,
    directory: InodeId,
    name: &FileName,
) {
    if row.parent.raw() == 0 && needs_links(tables, inode, directory) {
        put_link(tables, inode, directory, name.as_bytes());
    }
}

/// Whether a name needs a back-reference. From format version 20 it always does. Before, it does if the request comes
/// from a confined session, the object has back-references already, or the directory lies in an export that is in use.
fn needs_links(tables: &Tables, inode: InodeId, directory: InodeId) -> bool {
    tables.format_version >= FormatVersion::RESILIENCE
        || tables.context.confined.is_some()
        || (tables.confined.has_places && has_rows(tables, &rows::links(inode)))
        || !exports_around(tables, directory).is_empty()
}

/// Handles an object that has lost its last name in this directory, or was created there without one. The sessions that
/// could see it keep it, because they may have it open.
pub(crate) fn deleted(tables: &mut Tables, inode: InodeId, directory: InodeId) {
    let around = exports_around(tables, directory).into_values();
    let could_see = around.filter(|confinement| View::new(tables, *confinement, None).enters(directory));
    let mut exports: Vec<ExportId> = could_see.map(|confinement| confinement.export).collect();
    // The session itself may have acted in its part of `lost+found`.
    exports.extend(
        tables
            .context
            .confined
            .map(|(_, confinement)| confinement.export)
            .filter(|export| !exports.contains(export)),
    );
    if !exports.is_empty() {
        put(
            tables,
            &rows::deleted(inode),
            Deleted { next_session: tables.counters.next_session, exports }.encode(),
        );
    }
}

/// Handles an object that has lost a name and may have others. If a confined session has removed the last one that it
/// sees, the export's sessions keep the object as they would a deleted one. That session could as well have kept the name.
pub(crate) fn unlinked(tables: &mut Tables, inode: InodeId) {
    if let Some((_, confinement)) = tables.context.confined
        && tables.inode(inode).is_some_and(|row| row.nlink > 0)
        && !View::new(tables, confinement, None).sees(inode)
    {
        let row = Deleted { next_session: tables.counters.next_session, exports: vec![confinement.export] };
        put(tables, &rows::deleted(inode), row.encode());
    }
}

/// Handles a deleted object that is reaped or gets a name again.
pub(crate) fn end_deletion(tables: &mut Tables, inode: InodeId) {
    if tables.confined.has_places && tables.rows.contains(&rows::deleted(inode)) {
        tables.rows.delete(&rows::deleted(inode));
    }
}
