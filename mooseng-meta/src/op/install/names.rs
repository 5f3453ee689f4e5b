//! Installs the names of a round, and deletes the objects that are left without one.
//!
//! An *unnamed* object has no name for the time being, and may still get one from the round. An *omitted* file is one
//! that the round leaves as it is, because its data could not be fetched.

use bytes::Bytes;
use mooseng_types::{FileKind, FileName, InodeId, TimeNs};

use super::pass::{Progress, Run};
use crate::codec::v1::row::decode;
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::op::{links, local};
use crate::snapshot::Record;
use crate::tables::Tables;

/// Returns the directory, name and target of a staged name. A name without a target is one that the source has removed.
fn parse(tables: &Tables, record: Record) -> Option<(InodeId, FileName, Option<InodeId>)> {
    let Record::Name { parent, name, target } = record else { return None };
    Some((parent.in_cell(tables.cell), name, target.map(|(target, _)| target.in_cell(tables.cell))))
}

/// Continues a pass over the staged names.
fn each_name(
    run: &mut Run<'_>,
    mut visit: impl FnMut(&mut Run<'_>, InodeId, &FileName, Option<InodeId>),
) -> Progress {
    run.each(&key::install::names(run.source), |run, key, value| {
        if let Some((parent, name, target)) = parse(run.tables, decode(key, value)) {
            visit(run, parent, &name, target);
        }
        Ok(())
    })
}

/// Removes the names that the source does not have: those of directories if `of_directories`, and otherwise those of
/// all other objects. A round with a base lists these names. A full round leaves them out, so all local entries are
/// examined.
pub(super) fn remove_outdated(run: &mut Run<'_>, of_directories: bool) -> Progress {
    let is_due = |dentry: &Dentry| (dentry.kind == FileKind::Directory) == of_directories;
    if !run.round.is_full() {
        return each_name(run, |run, parent, name, target| {
            if let Some(dentry) = run.tables.dentry(parent, name).filter(is_due) {
                remove_unless(run, parent, name, dentry, target);
            }
        });
    }
    run.each(b"d", |run, key, value| {
        if let Some((parent, name, dentry)) =
            links::parse_entry(key, value).filter(|(_, _, dentry)| is_due(dentry))
        {
            let staged = run.tables.row(&key::install::name(run.source, parent.count(), &name));
            let target =
                staged.and_then(|record| parse(run.tables, record)).and_then(|(_, _, target)| target);
            remove_unless(run, parent, &name, dentry, target);
        }
        Ok(())
    })
}

/// Removes an entry, unless it is local-only or agrees with the source's `target`. The name of a file is only ever
/// replaced, so that readers always find it. An omitted file keeps its last name.
fn remove_unless(
    run: &mut Run<'_>,
    parent: InodeId,
    name: &FileName,
    dentry: Dentry,
    target: Option<InodeId>,
) {
    if run.round.omitted.any()
        && run.omits(dentry.inode)
        && run.ships_named(dentry.inode)
        && run.tables.inode(dentry.inode).is_some_and(|row| row.nlink == 1)
    {
        return;
    }
    let tables = &mut *run.tables;
    let is_outdated =
        target.is_none_or(|target| dentry.kind == FileKind::Directory && target != dentry.inode);
    if is_outdated && !local::is_local(tables, parent) && !local::is_local(tables, dentry.inode) {
        links::unlink(tables, parent, name, dentry.inode);
    }
}

pub(super) fn link_all(run: &mut Run<'_>) -> Progress {
    each_name(run, |run, parent, name, target| {
        let old = run.tables.dentry(parent, name).map(|dentry| dentry.inode);
        let Some(target) = target.filter(|target| Some(*target) != old) else { return };
        // A file that an omitted one has replaced is the last good version under this name.
        let is_gone = |old: InodeId| !run.ships_named(old);
        let is_omitted = run.omits(target);
        // The name is skipped if it would damage the tree, or displace such a last good version. The round then has a
        // conflict, unless the target is omitted.
        if !may_link(run.tables, parent, target) || (is_omitted && old.is_some_and(is_gone)) {
            run.round.has_conflict |= !is_omitted;
            return;
        }
        if let Some(old) = old {
            links::unlink(run.tables, parent, name, old);
        }
        links::link(run.tables, parent, name, target);
    })
}

/// Whether the namespace is still a tree of live objects with this link.
fn may_link(tables: &Tables, parent: InodeId, target: InodeId) -> bool {
    let Ok(dir) = tables.need_dir(parent) else { return false };
    let Some(row) = tables.inode(target) else { return false };
    if dir.nlink == 0 {
        return false;
    }
    if !row.is_dir() {
        return row.nlink > 0 || links::is_unnamed(tables, target);
    }
    // A directory must have no other name, and must not become its own ancestor.
    let above = |at: &InodeId| tables.inode(*at).map(|row| row.parent).filter(|above| above != at);
    links::is_unnamed(tables, target) && std::iter::successors(Some(parent), above).all(|at| at != target)
}

/// Records the directory of each renamed file, which had two names for a while.
pub(super) fn record_directories(run: &mut Run<'_>) -> Progress {
    each_name(run, |run, parent, name, target| {
        let is_linked =
            |target: &InodeId| run.tables.dentry(parent, name).is_some_and(|dentry| dentry.inode == *target);
        if let Some(target) = target.filter(is_linked)
            && let Some(row) = run.tables.inode(target).filter(|row| row.nlink == 1 && row.parent != parent)
        {
            run.tables.put_inode(target, &InodeRow { parent, ..row });
        }
    })
}

/// Moves the unnamed objects to the trash, or makes orphans of them. Returns whether none is left.
pub(super) fn release(run: &mut Run<'_>, stamp: TimeNs) -> bool {
    loop {
        let first = |from: &[u8]| {
            run.tables
                .rows
                .collect(key::install::UNNAMED, from, 1, |key, _| key::install::inode_at(key))
                .pop()
        };
        // Emptying a directory may leave objects unnamed whose keys precede `resume`, so the search wraps around.
        let Some(inode) = first(&run.round.resume).or_else(|| first(&[])) else { return true };
        if run.budget == 0 {
            return false;
        }
        run.spend(1);
        run.round.resume = Bytes::from(key::install::unnamed(inode));
        let row = run.tables.inode(inode);
        if row.is_some_and(|row| row.is_dir()) {
            let entries = links::entries(run.tables, inode, run.budget + 1);
            if !entries.is_empty() {
                // A local-only directory returns to `lost+found`. Any other is emptied first, and found again later.
                let is_relinked = local::relink(run.tables, stamp, inode);
                if !is_relinked {
                    run.spend(entries.len());
                    for (name, entry) in &entries {
                        links::unlink(run.tables, inode, name, entry.inode);
                    }
                }
                continue;
            }
        }
        run.tables.rows.delete(&key::install::unnamed(inode));
        if let Some(row) = row {
            run.tables.put_inode(inode, &InodeRow { nlink: 0, ..row });
            let is_trashed = super::trash::take(run, stamp, inode);
            if !is_trashed {
                run.tables.add_orphan(inode);
            }
        }
    }
}
