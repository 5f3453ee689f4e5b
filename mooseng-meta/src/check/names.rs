//! Checks directories, their objects, and per-object data other than chunks.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{FileKind, FileName, INLINE_MAX, InodeFlags, InodeId};

use super::{Findings, Object, each};
use crate::codec::v1::row::decode;
use crate::inode::Dentry;
use crate::key;

/// Link information derived from directory entries, for comparison with the inodes.
#[derive(Default)]
struct Links {
    /// For each directory, the last parent found with an entry for it.
    above: BTreeMap<InodeId, InodeId>,
    entries: BTreeMap<InodeId, u64>,
    subdirs: BTreeMap<InodeId, u32>,
}

pub(super) fn check(findings: &mut Findings<'_>) {
    let links = check_entries(findings);
    let inodes = std::mem::take(&mut findings.inodes);
    for (inode, row) in &inodes {
        check_object(findings, &links, *inode, row);
    }
    let orphans = std::mem::take(&mut findings.orphans);
    for inode in orphans.into_iter().chain(std::mem::take(&mut findings.trashed)) {
        let nameless = inodes.get(&inode).is_some_and(|row| row.nlink == 0);
        findings.require(nameless, || format!("orphan {inode} has names or does not exist"));
    }
    findings.inodes = inodes;
    check_tree(findings);
    check_inode_data(findings);
}

fn check_entries(findings: &mut Findings<'_>) -> Links {
    let mut links = Links::default();
    each(findings.state, b"d", |key, value| {
        let (parent, cookie) = (InodeId::from_raw(key::number_at(key, 1)), key::number_at(key, 9));
        let (name, dentry) = (&key[17..], decode::<Dentry>(key, value));
        let what = || format!("entry {} of {parent}", name.escape_ascii());
        let placed = FileName::parse(name).is_ok_and(|name| key::cookie(&name) == cookie);
        findings.require(placed, || format!("{} is stored under the wrong cookie", what()));
        let live = findings.inodes.get(&parent).is_some_and(|row| row.is_dir() && row.nlink > 0);
        findings.require(live, || format!("{} is not in a live directory", what()));
        let kind = findings.inodes.get_mut(&dentry.inode).map(|row| {
            row.names += 1;
            row.kind
        });
        findings.require(kind == Some(dentry.kind), || {
            format!("{} has type {:?}, but {} is {kind:?}", what(), dentry.kind, dentry.inode)
        });
        let is_placed = findings.inodes.get(&dentry.inode).is_none_or(|row| {
            row.is_dir() || row.parent.raw() == 0 || (row.parent == parent && row.nlink == 1)
        });
        findings
            .require(is_placed, || format!("{} leads to an object that records another directory", what()));
        *links.entries.entry(parent).or_default() += 1;
        if dentry.kind == FileKind::Directory {
            *links.subdirs.entry(parent).or_default() += 1;
            links.above.insert(dentry.inode, parent);
        }
    });
    links
}

fn check_object(findings: &mut Findings<'_>, links: &Links, inode: InodeId, row: &Object) {
    let names = row.names;
    let (is_orphan, is_trashed) = (findings.orphans.contains(&inode), findings.trashed.contains(&inode));
    findings.require(!(is_orphan && is_trashed), || format!("{inode} is both in the trash and an orphan"));
    let nameless = is_orphan || is_trashed;
    let is_unnamed = findings.unnamed.contains(&inode);
    findings.require(!is_unnamed || (!nameless && names == 0), || {
        format!("{inode} awaits a name from a round, but has one or is deleted")
    });
    findings.require((nameless || (is_unnamed && !row.is_dir())) == (row.nlink == 0), || {
        let not = if nameless { "" } else { "not " };
        format!("{inode} has {} links and is {not}an orphan or in the trash", row.nlink)
    });
    let is_linkable = is_orphan && findings.state.tables.rows.contains(&key::linkable(inode));
    findings.require(is_linkable == row.flags.has(InodeFlags::LINKABLE), || {
        format!("the flags of {inode} and the table of orphans disagree on whether it may be linked")
    });
    if !row.is_dir() {
        findings.require(row.nlink == names, || format!("{inode} has {} links, {names} entries", row.nlink));
        return;
    }
    let root = inode == findings.root();
    let names_wanted = u32::from(!root && !nameless && !is_unnamed);
    findings
        .require(names == names_wanted, || format!("directory {inode} has {names} entries that refer to it"));
    let entries = links.entries.get(&inode).copied().unwrap_or(0);
    findings
        .require(row.size == entries, || format!("{inode} has {entries} entries, but records {}", row.size));
    if nameless {
        return;
    }
    let links_wanted = 2 + links.subdirs.get(&inode).copied().unwrap_or(0);
    findings.require(row.nlink == links_wanted, || {
        format!("{inode} has {} links, not {links_wanted}", row.nlink)
    });
    let top = findings.root();
    let above = if root || is_unnamed { Some(&top) } else { links.above.get(&inode) };
    findings.require(above == Some(&row.parent), || {
        format!("{inode} records the parent {}, but its entry is in {above:?}", row.parent)
    });
}

/// Checks that the parent chain of every linked directory reaches the root. The code that counts entries checks that
/// files have entries and that entries are in live directories.
fn check_tree(findings: &mut Findings<'_>) {
    let mut reached = BTreeSet::from([findings.root()]);
    let dirs: Vec<InodeId> =
        findings.inodes.iter().filter(|(_, row)| row.is_dir() && row.nlink > 0).map(|(&id, _)| id).collect();
    for dir in dirs {
        let mut way = BTreeSet::new();
        let mut at = dir;
        while !reached.contains(&at) && way.insert(at) {
            at = findings.inodes.get(&at).map_or(at, |row| row.parent);
        }
        findings.require(reached.contains(&at), || format!("{dir} cannot be reached from the root"));
        reached.extend(way);
    }
}

fn check_inode_data(findings: &mut Findings<'_>) {
    let rows = &findings.state.tables.rows;
    let sized = |key: &[u8], value: &[u8]| (InodeId::from_raw(key::number_at(key, 1)), value.len() as u64);
    let inlines = rows.collect(b"n", &[], usize::MAX, sized);
    let targets = rows.collect(b"t", &[], usize::MAX, sized);
    for (inode, length) in inlines {
        let fits = findings.is_file(inode) && (1..=INLINE_MAX).contains(&length);
        findings.require(fits, || {
            format!("{inode} has {length} bytes of inline content but is not a small file")
        });
        let size = findings.inodes.get(&inode).map_or(0, |row| row.size);
        findings.require(length <= size, || format!("{inode} has inline content beyond its end"));
    }
    let symlinks = findings.inodes.iter().filter(|(_, row)| row.kind == FileKind::Symlink);
    let symlinks: Vec<(InodeId, u64)> = symlinks.map(|(&inode, row)| (inode, row.size)).collect();
    findings.require(symlinks == targets, || "symbolic links and their targets do not match".to_owned());
    let names = rows
        .collect(b"x", &[], usize::MAX, |key, _| (InodeId::from_raw(key::number_at(key, 1)), key.len() - 8));
    let mut listed: BTreeMap<InodeId, u64> = BTreeMap::new();
    for (inode, bytes) in names {
        let exists = findings.inodes.contains_key(&inode);
        findings
            .require(exists, || format!("an extended attribute belongs to {inode}, which does not exist"));
        *listed.entry(inode).or_default() += bytes as u64;
    }
    let inodes = std::mem::take(&mut findings.inodes);
    for (inode, row) in &inodes {
        let (existing, recorded) = (listed.get(inode).copied().unwrap_or(0), u64::from(row.xattr_names));
        findings.require(existing == recorded, || {
            format!(
                "the names of {inode}'s extended attributes have {existing} bytes, but it records {recorded}"
            )
        });
    }
    findings.inodes = inodes;
}
