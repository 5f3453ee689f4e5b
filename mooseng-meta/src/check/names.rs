//! Checks directories and the links of objects.
//!
//! A `Balance` compares the inodes with the entries by sums of hashes. Only the objects whose sums differ are then
//! counted exactly. An *unnamed* object is one that awaits its name from a round of another cell.

use std::collections::BTreeMap;

use mooseng_types::{FileKind, FileName, InodeFlags, InodeId};

use super::balance::Balance;
use super::id_set::IdSet;
use super::{Findings, each};
use crate::codec::v1::row::decode;
use crate::inode::{Dentry, InodeRow};
use crate::key;

/// The facts, for a `Balance`, that a directory has an entry, and that it has a subdirectory. The fact that an object
/// has a name is `[kind, parent]`, which cannot collide with these.
const ENTRY: [u64; 2] = [u64::MAX, 0];
const SUBDIRECTORY: [u64; 2] = [u64::MAX, 1];

/// What the directory entries say about one object.
#[derive(Clone, Copy, Default)]
struct Links {
    /// Number of entries that refer to it.
    names: u32,
    /// For a directory, the last parent found with an entry for it.
    above: Option<InodeId>,
    entries: u64,
    subdirs: u32,
}

impl Links {
    /// Returns the links that agree with an object's row.
    fn implied(findings: &Findings<'_>, inode: InodeId, row: &InodeRow) -> Self {
        if !row.is_dir() {
            return Self { names: row.nlink, ..Self::default() };
        }
        let nameless = findings.is_deleted(inode);
        let is_named = inode != findings.root() && !nameless && !findings.unnamed.contains(inode.raw());
        Self {
            names: is_named.into(),
            above: is_named.then_some(row.parent),
            entries: row.size,
            subdirs: if nameless { 0 } else { row.nlink.saturating_sub(2) },
        }
    }
}

/// The comparison of objects with directory entries: [`Names::expect`] for each object, then [`Names::check_entries`],
/// then [`Names::check_object`] for each object.
pub(super) struct Names {
    balance: Balance,
    /// The objects other than directories that record no parent, which is stored as parent 0.
    parentless: IdSet,
    /// The objects that record a parent, but have several names.
    misplaced: IdSet,
    /// The links that the entries show for the *suspects*: the objects for which the balance may be off, and the
    /// misplaced ones.
    found: BTreeMap<InodeId, Links>,
    /// The directories that lead to the root, or are reported.
    reached: IdSet,
}

impl Names {
    pub(super) fn new(findings: &Findings<'_>) -> Self {
        let balance = Balance::new(findings.state.totals().inodes);
        let mut reached = IdSet::default();
        reached.insert(findings.root().raw());
        Self {
            balance,
            parentless: IdSet::default(),
            misplaced: IdSet::default(),
            found: BTreeMap::new(),
            reached,
        }
    }

    /// Records the entries that an object's row implies.
    pub(super) fn expect(&mut self, findings: &Findings<'_>, inode: InodeId, row: &InodeRow) {
        let id = inode.raw();
        let links = Links::implied(findings, inode, row);
        self.balance.add(id, [row.kind.raw().into(), row.parent.raw()], links.names.into());
        if row.is_dir() {
            self.balance.add(id, ENTRY, links.entries);
            self.balance.add(id, SUBDIRECTORY, links.subdirs.into());
        } else if row.parent.raw() == 0 {
            self.parentless.insert(id);
        } else if row.nlink > 1 {
            self.misplaced.insert(id);
        }
    }

    pub(super) fn check_entries(&mut self, findings: &mut Findings<'_>) {
        let state = findings.state;
        // The entries of a directory are adjacent, so this caches the last directory and whether it is live.
        let mut directory = None;
        each(state, b"d", |key, value| {
            // The key is the table byte, the parent, the cookie and the name.
            let parent = key::number_at(key, 1);
            let dentry = decode::<Dentry>(key, value);
            let name = FileName::parse(key::dentry_name(key));
            let stored_cookie = key::number_at(key, 9);
            let placed = name.is_ok_and(|name| key::cookie(&name) == stored_cookie);
            findings.require(placed, || format!("{} is stored under the wrong cookie", describe(key)));
            directory.take_if(|(id, _)| *id != parent);
            let (_, live) = *directory.get_or_insert_with(|| {
                let row = state.tables.inode(InodeId::from_raw(parent));
                (parent, row.is_some_and(|row| row.is_dir() && row.nlink > 0))
            });
            findings.require(live, || format!("{} is not in a live directory", describe(key)));
            let id = dentry.inode.raw();
            let recorded = if self.parentless.contains(id) { 0 } else { parent };
            self.balance.subtract(id, [dentry.kind.raw().into(), recorded], 1);
            self.balance.subtract(parent, ENTRY, 1);
            if dentry.kind == FileKind::Directory {
                self.balance.subtract(parent, SUBDIRECTORY, 1);
            }
        });
        if self.balance.has_suspects() || self.misplaced.count() > 0 {
            each(state, b"d", |key, value| self.inspect_entry(findings, key, decode(key, value)));
        }
    }

    fn is_suspect(&self, inode: InodeId) -> bool {
        self.balance.is_suspect(inode.raw()) || self.misplaced.contains(inode.raw())
    }

    /// Checks and counts an entry that concerns a suspect.
    fn inspect_entry(&mut self, findings: &mut Findings<'_>, key: &[u8], dentry: Dentry) {
        let parent = InodeId::from_raw(key::number_at(key, 1));
        let is_dir = dentry.kind == FileKind::Directory;
        if self.is_suspect(parent) {
            let links = self.found.entry(parent).or_default();
            links.entries += 1;
            links.subdirs += u32::from(is_dir);
        }
        if !self.is_suspect(dentry.inode) {
            return;
        }
        let row = findings.state.tables.inode(dentry.inode);
        let kind = row.as_ref().map(|row| row.kind);
        findings.require(kind == Some(dentry.kind), || {
            format!("{} has type {:?}, but {} is {kind:?}", describe(key), dentry.kind, dentry.inode)
        });
        let is_placed = row.is_none_or(|row| {
            row.is_dir() || row.parent.raw() == 0 || (row.parent == parent && row.nlink == 1)
        });
        findings.require(is_placed, || {
            format!("{} leads to an object that records another directory", describe(key))
        });
        let links = self.found.entry(dentry.inode).or_default();
        links.names += 1;
        links.above = is_dir.then_some(parent).or(links.above);
    }

    pub(super) fn check_object(&mut self, findings: &mut Findings<'_>, inode: InodeId, row: &InodeRow) {
        let links = if self.is_suspect(inode) {
            self.found.remove(&inode).unwrap_or_default()
        } else {
            Links::implied(findings, inode, row)
        };
        check_links(findings, links, inode, row);
        if row.is_dir() && row.nlink > 0 {
            self.check_path(findings, inode, row.parent);
        }
    }

    /// Checks that the parent chain of a linked directory reaches the root.
    fn check_path(&mut self, findings: &mut Findings<'_>, dir: InodeId, parent: InodeId) {
        let tables = &findings.state.tables;
        let mut visited = IdSet::default();
        let mut at = dir;
        // The walk ends at a directory that was checked before, or at one that it has already passed. A missing
        // directory counts as its own parent.
        while !self.reached.contains(at.raw()) && visited.insert(at.raw()) {
            at = if at == dir { parent } else { tables.inode(at).map_or(at, |row| row.parent) };
        }
        findings
            .require(self.reached.contains(at.raw()), || format!("{dir} cannot be reached from the root"));
        for id in visited.iter() {
            self.reached.insert(id);
        }
    }
}

fn describe(key: &[u8]) -> String {
    format!("entry {} of {}", key::dentry_name(key).escape_ascii(), InodeId::from_raw(key::number_at(key, 1)))
}

fn check_links(findings: &mut Findings<'_>, links: Links, inode: InodeId, row: &InodeRow) {
    let Links { names, above, entries, subdirs } = links;
    let is_orphan = findings.orphans.contains(inode.raw());
    let is_trashed = findings.trashed.contains(inode.raw());
    findings.require(!(is_orphan && is_trashed), || format!("{inode} is both in the trash and an orphan"));
    let nameless = is_orphan || is_trashed;
    // Once for each table that lists it.
    for is_listed in [is_orphan, is_trashed] {
        findings.require(!is_listed || row.nlink == 0, || not_nameless(inode));
    }
    let is_unnamed = findings.unnamed.contains(inode.raw());
    findings.require(!is_unnamed || (!nameless && names == 0), || {
        format!("{inode} awaits a name from a round, but has one or is deleted")
    });
    // The link count is 0 exactly for a deleted object, and for an unnamed one that is not a directory.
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
    let is_root = inode == findings.root();
    let names_wanted = u32::from(!is_root && !nameless && !is_unnamed);
    findings
        .require(names == names_wanted, || format!("directory {inode} has {names} entries that refer to it"));
    findings
        .require(row.size == entries, || format!("{inode} has {entries} entries, but records {}", row.size));
    if nameless {
        return;
    }
    let links_wanted = 2 + subdirs;
    findings.require(row.nlink == links_wanted, || {
        format!("{inode} has {} links, not {links_wanted}", row.nlink)
    });
    let above = if is_root || is_unnamed { Some(findings.root()) } else { above };
    findings.require(above == Some(row.parent), || {
        format!("{inode} records the parent {}, but its entry is in {above:?}", row.parent)
    });
}

/// Checks that the orphans and the objects in the trash exist.
pub(super) fn check_deleted(findings: &mut Findings<'_>) {
    for deleted in [std::mem::take(&mut findings.orphans), std::mem::take(&mut findings.trashed)] {
        for inode in deleted.iter().map(InodeId::from_raw) {
            findings.require(findings.exists(inode), || not_nameless(inode));
        }
    }
}

fn not_nameless(inode: InodeId) -> String {
    format!("orphan {inode} has names or does not exist")
}
