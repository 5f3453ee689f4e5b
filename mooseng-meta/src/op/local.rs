//! Local-only directories, in which a former primary keeps the files that its successor never received.
//!
//! The rounds that the cell receives as a mirror leave their entries alone, and users may remove those. A row, the
//! *mark*, makes a directory local-only. It holds the name under which the directory returns to `lost+found` if a round
//! removes or replaces its place.

use bytes::Bytes;
use mooseng_types::{
    ChunkIndex, FileKind, FileName, FsError, InodeFlags, InodeId, NAME_MAX, NewObject, TimeNs,
};

use super::{links, lost_found};
use crate::inode::InodeRow;
use crate::key;
use crate::tables::Tables;

/// Maximum entries and chunks that one call of [`adopt`] marks, apart from the chunks of its last file.
const ADOPT_MAX: usize = 1024;

/// Whether this is a local-only directory.
pub(crate) fn is_local(tables: &Tables, inode: InodeId) -> bool {
    tables.rows.contains(&key::install::local(inode))
}

/// Makes a directory an ordinary one, if it is local-only.
pub(super) fn unmark(tables: &mut Tables, inode: InodeId) {
    if is_local(tables, inode) {
        tables.rows.delete(&key::install::local(inode));
    }
}

/// Creates a local-only directory in another one, or with `None` in `lost+found`. A name that is taken gets a numeric
/// suffix. `access` is the mode, the owner and the group.
pub(crate) fn make_directory(
    tables: &mut Tables,
    stamp: TimeNs,
    parent: Option<InodeId>,
    name: &FileName,
    access: (u16, u32, u32),
) -> Result<InodeId, FsError> {
    if let Some(parent) = parent {
        tables.need_live_dir(parent)?;
    }
    let inode = new_directory(tables, stamp, name, access)?;
    let parent = parent.unwrap_or_else(|| home(tables, stamp));
    links::link(tables, parent, &free_name(tables, parent, name), inode);
    Ok(inode)
}

fn new_directory(
    tables: &mut Tables,
    stamp: TimeNs,
    name: &FileName,
    (mode, uid, gid): (u16, u32, u32),
) -> Result<InodeId, FsError> {
    let root = tables.cell.root();
    let class = tables.need(tables.cell.root())?.class;
    let inode = tables.new_inode()?;
    let new = NewObject { kind: FileKind::Directory, mode, uid, gid, rdev: 0, target_bytes: 0 };
    let row = InodeRow::new(&new.attributes(inode, 0, gid, stamp), root, class);
    tables.goals_mut().join_class(class);
    tables.put_inode(inode, &InodeRow { flags: InodeFlags::NONE, ..row });
    tables.rows.put(&key::install::local(inode), Bytes::copy_from_slice(name.as_bytes()));
    Ok(inode)
}

/// Returns `lost+found`, which is created as a local-only directory if it is missing. Returns the root if that name
/// belongs to another kind of object or to another user.
fn home(tables: &mut Tables, stamp: TimeNs) -> InodeId {
    let root = tables.cell.root();
    let find_or_create = |tables: &mut Tables| -> Result<InodeId, FsError> {
        if let Some(directory) = lost_found::find(tables)? {
            return Ok(directory);
        }
        let name = FileName::parse(lost_found::NAME)?;
        let uid = tables.need(root)?.uid;
        // Its entries are directories with their own permissions, which their owners must be able to reach.
        let directory = new_directory(tables, stamp, &name, (0o755, uid, 0))?;
        links::link(tables, root, &name, directory);
        Ok(directory)
    };
    find_or_create(tables).unwrap_or(root)
}

/// Returns `name` if it is free in the directory, or else the first free one of `name.1`, `name.2` and so on.
pub(crate) fn free_name(tables: &Tables, parent: InodeId, name: &FileName) -> FileName {
    let numbered = (1u64..).filter_map(|number| {
        let suffix = format!(".{number}");
        let stem = &name.as_bytes()[..name.as_bytes().len().min(NAME_MAX - suffix.len())];
        FileName::parse(&[stem, suffix.as_bytes()].concat()).ok()
    });
    let mut names = std::iter::once(name.clone()).chain(numbered);
    names.find(|name| tables.dentry(parent, name).is_none()).unwrap_or_else(|| name.clone())
}

/// Links a local-only directory that has lost its name into `lost+found`, and returns whether it did. It does not link
/// an ordinary directory. Nor does it link a `lost+found` that the source's has replaced and that holds only local-only
/// directories; those move instead.
pub(super) fn relink(tables: &mut Tables, stamp: TimeNs, inode: InodeId) -> bool {
    let Some(name) = tables.rows.get(&key::install::local(inode)) else { return false };
    let holds_only_local =
        || links::entries(tables, inode, usize::MAX).iter().all(|(_, entry)| is_local(tables, entry.inode));
    if name == lost_found::NAME && holds_only_local() {
        return false;
    }
    let Ok(name) = FileName::parse(&name) else { return false };
    let parent = home(tables, stamp);
    links::link(tables, parent, &free_name(tables, parent, &name), inode);
    true
}

/// Makes local-only directories ordinary ones, and marks them and their entries as changed, so that the next round
/// sends them to the other cells. Returns whether none is left; otherwise the caller repeats the call.
pub(crate) fn adopt(tables: &mut Tables) -> bool {
    let mut budget = ADOPT_MAX;
    for _ in 0..ADOPT_MAX {
        let Some(inode) = next_to_adopt(tables) else { break };
        // `ADOPTED` holds the entry at which the previous call ran out of budget.
        let from =
            tables.rows.get(key::install::ADOPTED).filter(|from| from.starts_with(&key::dentries(inode)));
        let entries = tables.rows.collect(
            &key::dentries(inode),
            &from.unwrap_or_default(),
            budget + 1,
            links::parse_entry,
        );
        for (_, name, dentry) in entries.into_iter().flatten() {
            if budget == 0 {
                tables.rows.put(key::install::ADOPTED, Bytes::copy_from_slice(&key::dentry(inode, &name)));
                return false;
            }
            budget -= 1;
            tables.rows.mark_changed(&key::dentry(inode, &name));
            budget = budget.saturating_sub(mark_changed(tables, dentry.inode));
        }
        if let Some(row) = tables.inode(inode).filter(|row| row.nlink > 0)
            && let Some(name) = name_of(tables, row.parent, inode)
        {
            tables.rows.mark_changed(&key::dentry(row.parent, &name));
            mark_changed(tables, row.parent);
        }
        mark_changed(tables, inode);
        unmark(tables, inode);
        if tables.rows.contains(key::install::ADOPTED) {
            tables.rows.delete(key::install::ADOPTED);
        }
    }
    next_to_adopt(tables).is_none()
}

/// Returns a local-only directory whose parent is an ordinary one, so that adoption works from the top down. A failback
/// may interrupt the adoption, and would miss an ordinary directory inside a local-only one.
fn next_to_adopt(tables: &Tables) -> Option<InodeId> {
    let first = tables.rows.collect(key::install::LOCAL, &[], 1, |key, _| key::install::inode_at(key)).pop();
    let above = |at: &InodeId| Some(tables.inode(*at)?.parent).filter(|parent| is_local(tables, *parent));
    std::iter::successors(first, above).last()
}

/// Returns the name of a local-only directory. It is the one in the mark unless that was taken.
fn name_of(tables: &Tables, parent: InodeId, inode: InodeId) -> Option<FileName> {
    let name = FileName::parse(&tables.rows.get(&key::install::local(inode))?).ok()?;
    if tables.dentry(parent, &name).is_some_and(|dentry| dentry.inode == inode) {
        return Some(name);
    }
    links::entries(tables, parent, usize::MAX)
        .into_iter()
        .find(|(_, entry)| entry.inode == inode)
        .map(|(name, _)| name)
}

/// Marks an object and its chunks as changed, so that the next round sends them. Returns the number of chunks.
fn mark_changed(tables: &mut Tables, inode: InodeId) -> usize {
    tables.rows.mark_changed(&key::inode(inode));
    let chunks = tables.shared_chunks().extents_from(inode, ChunkIndex::from_raw(0), usize::MAX);
    for (chunk, row) in &chunks {
        tables.cuts_mut().mark_chunk_changed(*chunk, row);
    }
    chunks.len()
}
