//! Resolves a conflict in a shared directory.

use mooseng_types::{FsError, InodeId, TimeNs};

use super::Place;
use super::rename::{self, RenameMode};
use super::{shared, unlink};
use crate::conflict::Resolution;
use crate::crdt::PathKey;
use crate::reply::Reply;
use crate::shared::{PathRow, hash_of};
use crate::tables::Tables;

/// Returns the path and its row if the whole resolution can be applied.
pub(crate) fn check(tables: &Tables, resolution: &Resolution) -> Result<(PathKey, PathRow), FsError> {
    if !tables.is_shared() || tables.path_table().is_moving_paths() {
        return Err(FsError::Stale);
    }
    let directory = tables.path_table().path_of(resolution.parent).ok_or(FsError::Stale)?;
    let key = PathKey { parent: hash_of(&directory), name: resolution.name.clone() };
    let row = tables.path_table().path_row(&key);
    let mut inodes: Vec<InodeId> = Vec::new();
    for &(dot, inode) in resolution.versions() {
        let is_current = row.placed(dot).is_some_and(|placed| placed.inode == inode);
        if !is_current {
            return Err(FsError::Stale);
        }
        if inodes.contains(&inode) {
            return Err(FsError::Invalid);
        }
        inodes.push(inode);
        tables.need(inode)?.check_movable()?;
    }
    // Exactly one object must remain for the path's own name: the kept version or a directory.
    match (resolution.keep, row.directory) {
        (Some(_), Some(_)) => return Err(FsError::IsDirectory),
        (None, None) => return Err(FsError::Stale),
        _ => {}
    }
    tables.need_live_dir(resolution.parent)?.flags.check_unrestricted()?;
    Ok((key, row))
}

/// Unlinks the discarded versions, and makes the kept one a new version, by a rename or an edit. Another region cannot
/// have discarded that new version. Without it, two regions that keep different versions would each delete the one that
/// the other has kept.
pub(crate) fn resolve(tables: &mut Tables, stamp: TimeNs, resolution: &Resolution) -> Result<Reply, FsError> {
    let (key, row) = check(tables, resolution)?;
    for placed in resolution.discard.iter().filter_map(|(dot, _)| row.placed(*dot)) {
        unlink::unlink(tables, stamp, resolution.parent, placed.name(&key))?;
    }
    if let Some(kept) = resolution.keep.and_then(|(dot, _)| row.placed(dot)) {
        if tables.dentry(resolution.parent, &key.name).is_none() {
            let [old, new] = [kept.name(&key), &key.name].map(|name| Place { dir: resolution.parent, name });
            rename::rename(tables, stamp, old, new, RenameMode::NoReplace)?;
        } else {
            shared::record_edit(tables, kept.inode);
        }
    }
    Ok(Reply::Done)
}
