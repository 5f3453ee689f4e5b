//! Renames and exchanges directory entries.

use mooseng_types::{FileKind, FsError, InodeFlags, InodeId, NewObject, TimeNs};

use super::Place;
use super::places;
use super::unlink::drop_name;
use super::{DirChange, change_dir, create};
use crate::inode::Dentry;
use crate::reply::Reply;
use crate::tables::Tables;

/// How `rename(2)` treats an existing target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenameMode {
    /// Replace the target.
    Replace,
    /// Fail (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swap the two entries (`RENAME_EXCHANGE`).
    Exchange,
}

fn is_dir(dentry: Dentry) -> bool {
    dentry.kind == FileKind::Directory
}

/// Whether `dir` is `above` or one of its descendants. The walk ends at the cell's root because directories form a
/// tree.
fn is_descendant(tables: &Tables, mut dir: InodeId, above: InodeId) -> Result<bool, FsError> {
    while dir != above {
        if dir == tables.cell.root() {
            return Ok(false);
        }
        dir = tables.need_dir(dir)?.parent;
    }
    Ok(true)
}

/// Rejects moving a directory into its own subtree, or into a directory at its subdirectory limit.
fn check_move(tables: &Tables, moved: Dentry, from: InodeId, to: InodeId) -> Result<(), FsError> {
    if !is_dir(moved) || from == to {
        return Ok(());
    }
    if is_descendant(tables, to, moved.inode)? {
        return Err(FsError::Invalid);
    }
    if tables.need_dir(to)?.nlink == u32::MAX {
        return Err(FsError::TooManyLinks);
    }
    Ok(())
}

/// Whether directories with these flags let an entry move between them.
fn may_move(from: InodeFlags, to: InodeFlags, replaces: bool) -> bool {
    let arrival = if replaces { to.check_unrestricted() } else { to.check_mutable() };
    from.check_unrestricted().is_ok() && arrival.is_ok()
}

/// `renameat2(2)`.
pub(crate) fn rename(
    tables: &mut Tables,
    stamp: TimeNs,
    old: Place<'_>,
    new: Place<'_>,
    mode: RenameMode,
) -> Result<Reply, FsError> {
    let from = tables.need_dir(old.dir)?.flags;
    let to = tables.need_live_dir(new.dir)?.flags;
    let moved = tables.dentry(old.dir, old.name).ok_or(FsError::NotFound)?;
    match (mode, tables.dentry(new.dir, new.name)) {
        (RenameMode::NoReplace, Some(_)) => Err(FsError::Exists),
        (RenameMode::Exchange, None) => Err(FsError::NotFound),
        // If both names refer to the same object, rename(2) keeps both.
        (_, Some(existing)) if existing.inode == moved.inode => Ok(Reply::Done),
        (_, existing) if !may_move(from, to, existing.is_some()) => Err(FsError::NotPermitted),
        (RenameMode::Exchange, Some(existing)) => exchange(tables, stamp, old, moved, new, existing),
        (_, existing) => replace(tables, stamp, old, moved, new, existing),
    }
}

/// `renameat2(2)` with `RENAME_WHITEOUT`: the old name then refers to a new character device with the number 0.
pub(crate) fn leaving_whiteout(
    tables: &mut Tables,
    stamp: TimeNs,
    old: Place<'_>,
    new: Place<'_>,
    mode: RenameMode,
    uid: u32,
    gid: u32,
) -> Result<Reply, FsError> {
    // Once the rename has succeeded, only the lack of an inode number could refuse the whiteout.
    tables.cells().own_inode(tables.counters.next_inode)?;
    rename(tables, stamp, old, new, mode)?;
    // Two names of one object both stay.
    if tables.dentry(old.dir, old.name).is_none() {
        let whiteout = NewObject { kind: FileKind::CharDevice, mode: 0, uid, gid, rdev: 0, target_bytes: 0 };
        create::create(tables, stamp, old.dir, old.name, &whiteout, create::Options::default())?;
    }
    Ok(Reply::Done)
}

fn replace(
    tables: &mut Tables,
    stamp: TimeNs,
    old: Place<'_>,
    moved: Dentry,
    new: Place<'_>,
    existing: Option<Dentry>,
) -> Result<Reply, FsError> {
    check_move(tables, moved, old.dir, new.dir)?;
    tables.need(moved.inode)?.check_movable()?;
    let replaced = match existing {
        None => None,
        Some(existing) => {
            let row = tables.need(existing.inode)?;
            row.check_removable()?;
            match (is_dir(moved), row.is_dir()) {
                (true, false) => return Err(FsError::NotDirectory),
                (false, true) => return Err(FsError::IsDirectory),
                (true, true) if row.size > 0 => return Err(FsError::NotEmpty),
                _ => Some((existing.inode, row)),
            }
        }
    };

    let replaced_entries = i64::from(replaced.is_some());
    let replaced_dirs = i32::from(replaced.is_some() && is_dir(moved));
    tables.delete_dentry(old.dir, old.name);
    change_dir(tables, stamp, old.dir, DirChange { entries: -1, subdirs: -i32::from(is_dir(moved)) });
    if let Some((inode, row)) = replaced {
        drop_name(tables, stamp, inode, row, new);
    }
    let more = DirChange { entries: 1 - replaced_entries, subdirs: i32::from(is_dir(moved)) - replaced_dirs };
    change_dir(tables, stamp, new.dir, more);
    put_moved(tables, stamp, moved, new);
    if let Some(existing) = existing {
        places::unlinked(tables, existing.inode);
    }
    Ok(Reply::Done)
}

fn exchange(
    tables: &mut Tables,
    stamp: TimeNs,
    old: Place<'_>,
    moved: Dentry,
    new: Place<'_>,
    existing: Dentry,
) -> Result<Reply, FsError> {
    check_move(tables, moved, old.dir, new.dir)?;
    check_move(tables, existing, new.dir, old.dir)?;
    tables.need(moved.inode)?.check_movable()?;
    tables.need(existing.inode)?.check_movable()?;

    let subdirs = i32::from(is_dir(existing)) - i32::from(is_dir(moved));
    change_dir(tables, stamp, old.dir, DirChange { entries: 0, subdirs });
    change_dir(tables, stamp, new.dir, DirChange { entries: 0, subdirs: -subdirs });
    put_moved(tables, stamp, moved, new);
    put_moved(tables, stamp, existing, old);
    Ok(Reply::Done)
}

/// Writes an entry at its new location and updates its inode.
pub(super) fn put_moved(tables: &mut Tables, stamp: TimeNs, dentry: Dentry, place: Place<'_>) {
    tables.put_dentry(place.dir, place.name, dentry);
    let Some(mut row) = tables.inode(dentry.inode) else { return };
    row.ctime = stamp;
    row.place_in(place.dir, tables.format_version);
    tables.put_inode(dentry.inode, &row);
    places::moved(tables, dentry.inode, &row, place.dir, place.name);
}
