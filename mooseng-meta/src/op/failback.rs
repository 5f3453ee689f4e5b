//! Moves the files that a deposed primary has changed since the common cut to `lost+found/failback-GENERATION`.
//!
//! The walk visits every name, because a file does not know its own. Each file gets a new inode, since the successor's
//! version of it will take the old one. Its chunks are not copied.
//!
//! The *common cut* is the last snapshot that the mirrors are known to have. The *successor* is the new primary.

use bytes::Bytes;
use mooseng_types::{AclKind, ChunkIndex, FileName, FsError, InodeFlags, InodeId, TimeNs};

use super::{lease, links, local, reap};
use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::inode::InodeRow;
use crate::key;
use crate::role::{Failback, WalkedDirectory};
use crate::sharing::Holder;
use crate::snapshot::{Image, SnapshotId};
use crate::tables::Tables;

/// A step ends once it has handled this many names and chunks. A file is never split between steps.
const STEP_MAX: usize = if cfg!(test) { 4 } else { 1024 };

/// Starts the walk at the root. It continues the count and the directory of a walk for an earlier successor.
pub(super) fn begin(tables: &mut Tables) {
    let earlier = tables.row::<Failback>(key::FAILBACK).unwrap_or_default();
    let Ok(name) = FileName::parse(format!("failback-{}", tables.role.role.generation).as_bytes()) else {
        return;
    };
    let copy = earlier.path.first().and_then(|root| root.copy);
    let path = vec![WalkedDirectory { inode: tables.cell.root(), name, copy, next: Vec::new() }];
    tables.rows.put(key::FAILBACK, Failback { path, ..earlier }.encode().into());
}

/// Returns the oldest cut that a mirror has acknowledged, since any mirror may yet turn out to be the successor. Returns
/// `None` if the changes since are unknown; then everything is kept.
fn common_cut(tables: &Tables) -> Option<SnapshotId> {
    let all = tables.rows.snapshots();
    // The changes are known only if the new primary has acknowledged a cut.
    all.subscriber(tables.role.role.primary)?.acknowledged?;
    let acknowledged = all.subscribers.values().filter_map(|subscriber| subscriber.acknowledged);
    let oldest = acknowledged.map(|(snapshot, _)| snapshot).min()?;
    all.is_kept(oldest).then_some(oldest)
}

/// Continues the walk.
pub(super) fn step(tables: &mut Tables, stamp: TimeNs) {
    let Some(mut walk) = tables.row::<Failback>(key::FAILBACK) else { return };
    let since = common_cut(tables);
    let mut cost = 0;
    while cost < STEP_MAX {
        // If no inode number is left, the walk stays at this name and nothing is lost.
        let Ok(spent) = visit_next(tables, stamp, &mut walk, since) else { break };
        cost += spent;
    }
    tables.rows.put(key::FAILBACK, walk.encode().into());
}

/// Handles one name, and returns the cost.
fn visit_next(
    tables: &mut Tables,
    stamp: TimeNs,
    walk: &mut Failback,
    since: Option<SnapshotId>,
) -> Result<usize, FsError> {
    let depth = walk.path.len();
    // An empty path means that the walk is over. The full cost ends the step.
    let Some(current) = walk.path.last() else { return Ok(STEP_MAX) };
    let found = tables
        .rows
        .collect(&key::dentries(current.inode), &current.next, 1, links::parse_entry)
        .pop()
        .flatten();
    let Some((parent, name, dentry)) = found else {
        walk.path.pop();
        return Ok(1);
    };
    let inode = dentry.inode;
    let row = tables.need(dentry.inode)?;
    let mut cost = 1;
    // A row has a before-image if it has changed since the cut. Without a cut, every row counts as new.
    let image = |key: &[u8]| {
        since.map_or(Some(Image::Absent), |snapshot| Some(tables.rows.first_image(snapshot, key)?.1))
    };
    let inode_image = image(&key::inode(inode));
    let entry_image = image(&key::dentry(parent, &name));
    if !row.is_dir() && (inode_image.is_some() || entry_image.is_some()) {
        let directory = copy_path(tables, stamp, &mut walk.path)?;
        // All names of a file with hard links get the copy that was made for the first, unless a user has removed it.
        let copy = match tables.row(&key::failback_copy(inode)).map(|Number(id)| InodeId::from_raw(id)) {
            Some(copy) if tables.inode(copy).is_some_and(|row| row.nlink > 0) => copy,
            _ => {
                let (copy, chunks) = move_content(tables, inode)?;
                walk.files += 1;
                walk.bytes = walk.bytes.saturating_add(row.size);
                cost += chunks;
                copy
            }
        };
        links::link(tables, directory, &local::free_name(tables, directory, &name), copy);
        remove_name(tables, parent, &name, inode, copy);
    }
    // The walk continues at the lowest key after this entry.
    walk.path[depth - 1].next = [&key::dentry(parent, &name)[..], &[0]].concat();
    if row.is_dir() && !local::is_local(tables, inode) {
        walk.path.push(WalkedDirectory { inode, name, copy: None, next: Vec::new() });
        // A directory that was created since the cut is kept even if it is empty.
        if matches!(inode_image, Some(Image::Absent)) {
            copy_path(tables, stamp, &mut walk.path)?;
        }
    }
    Ok(cost)
}

/// Returns the counterpart of the last directory. Missing ones are created with the permissions of their originals.
fn copy_path(tables: &mut Tables, stamp: TimeNs, path: &mut [WalkedDirectory]) -> Result<InodeId, FsError> {
    // Users may remove what has been kept so far.
    let exists =
        |directory: &WalkedDirectory| directory.copy.is_some_and(|copy| tables.need_live_dir(copy).is_ok());
    let last = path.iter().rposition(exists);
    let mut parent = last.and_then(|index| path[index].copy);
    for directory in &mut path[last.map_or(0, |index| index + 1)..] {
        let old = tables.need(directory.inode)?;
        let copy =
            local::make_directory(tables, stamp, parent, &directory.name, (old.mode, old.uid, old.gid))?;
        copy_attributes(tables, directory.inode, copy);
        let row =
            InodeRow { flags: removable(old.flags), xattr_names: old.xattr_names, ..tables.need(copy)? };
        tables.put_inode(copy, &row);
        directory.copy = Some(copy);
        parent = Some(copy);
    }
    parent.ok_or(FsError::NotFound)
}

/// Clears the flags that would prevent the removal of a kept object. A read-only cell could never clear them later.
fn removable(flags: InodeFlags) -> InodeFlags {
    flags.with(InodeFlags::RESTRICTIONS | InodeFlags::SNAPSHOT, false)
}

/// Copies extended attributes and ACLs.
fn copy_attributes(tables: &mut Tables, from: InodeId, to: InodeId) {
    let prefix = key::xattrs(from);
    let rekeyed = |key: &[u8], value: &[u8]| {
        ([&key::xattrs(to), &key[prefix.len()..]].concat(), Bytes::copy_from_slice(value))
    };
    for (key, value) in tables.rows.collect(&prefix, &[], usize::MAX, rekeyed) {
        tables.rows.put(&key, value);
    }
    for kind in [AclKind::Access, AclKind::Default] {
        if let Some(value) = tables.rows.get(&key::acl(from, kind)) {
            tables.rows.put(&key::acl(to, kind), value);
        }
    }
}

/// Creates an object without a name that takes over the content of another. Returns it and its number of chunks.
fn move_content(tables: &mut Tables, inode: InodeId) -> Result<(InodeId, usize), FsError> {
    end_leases(tables, inode, tables.need(inode)?.size);
    let mut row = tables.need(inode)?;
    let copy = tables.new_inode()?;
    tables.goals_mut().join_class(row.class);
    tables.put_inode(copy, &InodeRow { nlink: 0, flags: removable(row.flags), ..row });
    copy_attributes(tables, inode, copy);
    if let Some(target) = tables.rows.get(&key::target(inode)) {
        tables.rows.put(&key::target(copy), target);
    }
    if let Some(data) = tables.inline(inode) {
        tables.rows.put(&key::inline(copy), data);
        tables.rows.delete(&key::inline(inode));
    }
    if let Some(tail) = tables.session_table_mut().take_tail(inode) {
        tables.session_table_mut().put_tail(copy, tail);
    }
    let chunks = tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX);
    for &(index, chunk) in &chunks {
        tables.shared_chunks_mut().preserve_extent((inode, index));
        tables.rows.delete(&key::file_chunk(inode, index));
        let stack = tables.shared_chunks().stack_ids(chunk);
        for &id in stack.iter().rev() {
            if let Some(reference) = tables.row(&Holder::file((inode, index)).key(id)) {
                tables.shared_chunks_mut().set_reference(id, Holder::file((copy, index)), Some(&reference));
                tables.shared_chunks_mut().set_reference(id, Holder::file((inode, index)), None);
                tables.rows.discard(&key::tree::of_extent(key::tree::MERGEABLE, (inode, index)));
            } else if let Some(old) = tables.chunk(id) {
                tables.put_chunk(id, &ChunkRow { inode: copy, ..old });
            }
        }
        tables.place_chunk(chunk, copy, index);
        for base in stack.into_iter().skip(1) {
            tables.shared_chunks_mut().thaw(base);
        }
    }
    if row.is_file() {
        // The cell's used bytes stay the same.
        row.size = 0;
        row.allocated = None;
        row.count_change();
        tables.put_inode(inode, &row);
    }
    Ok((copy, chunks.len()))
}

/// Ends the leases of mounts that did not flush in time. They know only the old inode, so they could not release them.
fn end_leases(tables: &mut Tables, inode: InodeId, size: u64) {
    for (_, chunk) in tables.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX) {
        if let Some(row) = tables.chunk(chunk).filter(|row| row.lease.is_some()) {
            lease::end_with_session(tables, chunk, row, size);
        }
    }
}

/// Removes an original's name. While it has others, a row records its `copy` for them. With the last name the object
/// goes, even if it is open: it no longer has its content.
fn remove_name(tables: &mut Tables, parent: InodeId, name: &FileName, inode: InodeId, copy: InodeId) {
    links::unlink(tables, parent, name, inode);
    if !links::is_unnamed(tables, inode) {
        return tables.rows.put(&key::failback_copy(inode), Number(copy.raw()).encode().into());
    }
    for key in [&key::failback_copy(inode)[..], &key::install::unnamed(inode)[..]] {
        if tables.rows.contains(key) {
            tables.rows.delete(key);
        }
    }
    tables.add_orphan(inode);
    reap::orphans(tables, &[inode]);
}
