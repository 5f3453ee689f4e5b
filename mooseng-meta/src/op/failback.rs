//! Moves the files that a deposed primary has changed since the common cut to `lost+found/failback-GENERATION`.
//!
//! The walk visits every name, because a file does not know its own. Each file gets a new inode, since the successor's
//! version has the same count. Its chunks are not copied.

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
pub(super) fn begin(t: &mut Tables) {
    let earlier = t.row::<Failback>(key::FAILBACK).unwrap_or_default();
    let Ok(name) = FileName::parse(format!("failback-{}", t.role.role.generation).as_bytes()) else { return };
    let copy = earlier.path.first().and_then(|root| root.copy);
    let path = vec![WalkedDirectory { inode: t.cell.root(), name, copy, next: Vec::new() }];
    t.rows.put(key::FAILBACK, Failback { path, ..earlier }.encode().into());
}

/// Returns the oldest cut that a mirror has acknowledged, since any mirror may yet turn out to be the successor. Returns
/// `None` if the changes since are unknown; then everything is kept.
fn common_cut(t: &Tables) -> Option<SnapshotId> {
    let all = t.rows.snapshots();
    all.subscriber(t.role.role.primary)?.acknowledged?;
    let oldest = all.subscribers.values().filter_map(|subscriber| Some(subscriber.acknowledged?.0)).min()?;
    all.is_kept(oldest).then_some(oldest)
}

/// Continues the walk.
pub(super) fn step(t: &mut Tables, stamp: TimeNs) {
    let Some(mut walk) = t.row::<Failback>(key::FAILBACK) else { return };
    let since = common_cut(t);
    let mut cost = 0;
    while cost < STEP_MAX {
        // If no inode number is left, the walk stays at this name and nothing is lost.
        let Ok(spent) = visit_next(t, stamp, &mut walk, since) else { break };
        cost += spent;
    }
    t.rows.put(key::FAILBACK, walk.encode().into());
}

/// Handles one name, and returns the cost.
fn visit_next(
    t: &mut Tables,
    stamp: TimeNs,
    walk: &mut Failback,
    since: Option<SnapshotId>,
) -> Result<usize, FsError> {
    let depth = walk.path.len();
    let Some(at) = walk.path.last() else { return Ok(STEP_MAX) };
    let found = t.rows.collect(&key::dentries(at.inode), &at.next, 1, links::parse_entry).pop().flatten();
    let Some((parent, name, dentry)) = found else {
        walk.path.pop();
        return Ok(1);
    };
    let inode = dentry.inode;
    let row = t.need(dentry.inode)?;
    let mut cost = 1;
    let image =
        |key: &[u8]| since.map_or(Some(Image::Absent), |snapshot| Some(t.rows.first_image(snapshot, key)?.1));
    let object = image(&key::inode(inode));
    let entry = image(&key::dentry(parent, &name));
    if !row.is_dir() && (object.is_some() || entry.is_some()) {
        let directory = copy_path(t, stamp, &mut walk.path)?;
        let copy = match t.row(&key::failback_copy(inode)).map(|Number(id)| InodeId::from_raw(id)) {
            Some(copy) if t.inode(copy).is_some_and(|row| row.nlink > 0) => copy,
            _ => {
                let (copy, chunks) = move_content(t, inode)?;
                walk.files += 1;
                walk.bytes = walk.bytes.saturating_add(row.size);
                cost += chunks;
                copy
            }
        };
        links::link(t, directory, &local::free_name(t, directory, &name), copy);
        remove_name(t, parent, &name, inode, copy);
    }
    walk.path[depth - 1].next = [&key::dentry(parent, &name)[..], &[0]].concat();
    if row.is_dir() && !local::is_local(t, inode) {
        walk.path.push(WalkedDirectory { inode, name, copy: None, next: Vec::new() });
        if matches!(object, Some(Image::Absent)) {
            copy_path(t, stamp, &mut walk.path)?;
        }
    }
    Ok(cost)
}

/// Returns the counterpart of the last directory. Missing ones are created with the permissions of their originals.
fn copy_path(t: &mut Tables, stamp: TimeNs, path: &mut [WalkedDirectory]) -> Result<InodeId, FsError> {
    // Users may remove what has been kept so far.
    let exists =
        |directory: &WalkedDirectory| directory.copy.is_some_and(|copy| t.need_live_dir(copy).is_ok());
    let last = path.iter().rposition(exists);
    let mut parent = last.and_then(|index| path[index].copy);
    for directory in &mut path[last.map_or(0, |index| index + 1)..] {
        let old = t.need(directory.inode)?;
        let copy = local::make_directory(t, stamp, parent, &directory.name, (old.mode, old.uid, old.gid))?;
        copy_attributes(t, directory.inode, copy);
        let row = InodeRow { flags: removable(old.flags), xattr_names: old.xattr_names, ..t.need(copy)? };
        t.put_inode(copy, &row);
        directory.copy = Some(copy);
        parent = Some(copy);
    }
    parent.ok_or(FsError::NotFound)
}

/// A read-only cell could never clear these flags.
fn removable(flags: InodeFlags) -> InodeFlags {
    flags.with(InodeFlags::RESTRICTIONS | InodeFlags::SNAPSHOT, false)
}

/// Copies extended attributes and ACLs.
fn copy_attributes(t: &mut Tables, from: InodeId, to: InodeId) {
    let prefix = key::xattrs(from);
    let rekeyed = |key: &[u8], value: &[u8]| {
        ([&key::xattrs(to), &key[prefix.len()..]].concat(), Bytes::copy_from_slice(value))
    };
    for (key, value) in t.rows.collect(&prefix, &[], usize::MAX, rekeyed) {
        t.rows.put(&key, value);
    }
    for kind in [AclKind::Access, AclKind::Default] {
        if let Some(value) = t.rows.get(&key::acl(from, kind)) {
            t.rows.put(&key::acl(to, kind), value);
        }
    }
}

/// Creates an object without a name that takes over the content of another. Returns it and its number of chunks.
fn move_content(t: &mut Tables, inode: InodeId) -> Result<(InodeId, usize), FsError> {
    end_leases(t, inode, t.need(inode)?.size);
    let mut row = t.need(inode)?;
    let copy = t.new_inode()?;
    t.join_class(row.class);
    t.put_inode(copy, &InodeRow { nlink: 0, flags: removable(row.flags), ..row });
    copy_attributes(t, inode, copy);
    if let Some(target) = t.rows.get(&key::target(inode)) {
        t.rows.put(&key::target(copy), target);
    }
    if let Some(data) = t.inline(inode) {
        t.rows.put(&key::inline(copy), data);
        t.rows.delete(&key::inline(inode));
    }
    if let Some(tail) = t.take_tail(inode) {
        t.put_tail(copy, tail);
    }
    let chunks = t.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX);
    for &(index, chunk) in &chunks {
        t.preserve_extent((inode, index));
        t.rows.delete(&key::file_chunk(inode, index));
        let stack = t.stack_ids(chunk);
        for &id in stack.iter().rev() {
            if let Some(reference) = t.row(&Holder::file((inode, index)).key(id)) {
                t.set_reference(id, Holder::file((copy, index)), Some(&reference));
                t.set_reference(id, Holder::file((inode, index)), None);
                t.rows.discard(&key::tree::of_extent(key::tree::MERGEABLE, (inode, index)));
            } else if let Some(old) = t.chunk(id) {
                t.put_chunk(id, &ChunkRow { inode: copy, ..old });
            }
        }
        t.place_chunk(chunk, copy, index);
        for base in stack.into_iter().skip(1) {
            t.thaw(base);
        }
    }
    if row.is_file() {
        // The cell's used bytes stay the same.
        row.size = 0;
        row.allocated = None;
        row.count_change();
        t.put_inode(inode, &row);
    }
    Ok((copy, chunks.len()))
}

/// Ends the leases of mounts that did not flush in time. They know only the old inode, so they could not release them.
fn end_leases(t: &mut Tables, inode: InodeId, size: u64) {
    for (_, chunk) in t.chunks_from(inode, ChunkIndex::from_raw(0), usize::MAX) {
        if let Some(row) = t.chunk(chunk).filter(|row| row.lease.is_some()) {
            lease::end_with_session(t, chunk, row, size);
        }
    }
}

/// Removes an original's name, and with the last one the object, even if it is open: it no longer has its content.
fn remove_name(t: &mut Tables, parent: InodeId, name: &FileName, inode: InodeId, copy: InodeId) {
    links::unlink(t, parent, name, inode);
    if !links::is_unnamed(t, inode) {
        return t.rows.put(&key::failback_copy(inode), Number(copy.raw()).encode().into());
    }
    for key in [&key::failback_copy(inode)[..], &key::install::unnamed(inode)[..]] {
        if t.rows.contains(key) {
            t.rows.delete(key);
        }
    }
    t.add_orphan(inode);
    reap::orphans(t, &[inode]);
}
