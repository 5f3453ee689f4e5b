//! File system check: verifies that the metadata tables are consistent with each other.

mod acls;
mod cells;
mod chunk_reservations;
mod chunks;
mod classes;
mod locks;
mod mirror;
mod names;
mod pins;
mod security;
mod shared;
mod snapshots;
mod staged;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use mooseng_types::{CellId, ClassId, FileKind, InodeFlags, InodeId};

use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key;
use crate::settings::Totals;
use crate::state::{FormatError, MetaState};
use crate::store::{StoreView, ViewStore};
use crate::trash_row::TrashRow;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::Checked;

/// A metadata inconsistency.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation(String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The fields of an inode that the check compares, kept small because there may be very many.
#[derive(Clone, Copy)]
struct Object {
    size: u64,
    parent: InodeId,
    nlink: u32,
    /// Number of directory entries that refer to it.
    names: u32,
    xattr_names: u32,
    class: ClassId,
    kind: FileKind,
    flags: InodeFlags,
}

impl Object {
    fn new(row: &InodeRow) -> Self {
        let InodeRow { size, parent, nlink, xattr_names, class, kind, .. } = *row;
        Self { size, parent, nlink, names: 0, flags: row.flags, xattr_names, class, kind }
    }

    fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    fn is_file(&self) -> bool {
        self.kind == FileKind::File
    }
}

/// The check's working state and results.
struct Findings<'a> {
    state: &'a MetaState,
    inodes: BTreeMap<InodeId, Object>,
    orphans: BTreeSet<InodeId>,
    trashed: BTreeSet<InodeId>,
    /// The objects that have no name while a round is installed.
    unnamed: BTreeSet<InodeId>,
    violations: Vec<Violation>,
}

impl Findings<'_> {
    fn require(&mut self, holds: bool, otherwise: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(Violation(otherwise()));
        }
    }

    fn root(&self) -> InodeId {
        self.state.cell().root()
    }

    fn is_file(&self, inode: InodeId) -> bool {
        self.inodes.get(&inode).is_some_and(Object::is_file)
    }
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckReport {
    /// All inconsistencies; empty if there are none.
    pub violations: Vec<Violation>,
    /// The totals according to the counters.
    pub totals: Totals,
}

/// Runs [`check`] on a point-in-time view of this cell's store. It is slow and needs no lock, so it should run on its
/// own thread.
pub fn check_view(view: Arc<dyn StoreView>, cell: CellId) -> Result<CheckReport, FormatError> {
    let state = MetaState::open(Arc::new(ViewStore(view)), cell)?;
    Ok(CheckReport { violations: check(&state), totals: state.totals() })
}

/// Returns all inconsistencies in the metadata. Memory use is proportional to the namespace.
#[must_use]
pub fn check(state: &MetaState) -> Vec<Violation> {
    let id = |key: &[u8]| InodeId::from_raw(key::number_at(key, 1));
    let mut findings = Findings {
        state,
        inodes: BTreeMap::new(),
        orphans: BTreeSet::new(),
        trashed: BTreeSet::new(),
        unnamed: BTreeSet::new(),
        violations: Vec::new(),
    };
    each(state, b"i", |key, value| {
        findings.inodes.insert(id(key), Object::new(&decode(key, value)));
    });
    each(state, b"o", |key, _| {
        findings.orphans.insert(id(key));
    });
    each(state, key::install::UNNAMED, |key, _| {
        findings.unnamed.insert(key::install::inode_at(key));
    });
    check_trash(&mut findings);
    names::check(&mut findings);
    chunks::check(&mut findings);
    chunk_reservations::check(&mut findings);
    classes::check(&mut findings);
    locks::check(&mut findings);
    acls::check(&mut findings);
    cells::check(&mut findings);
    snapshots::check(&mut findings);
    mirror::check(&mut findings);
    shared::check(&mut findings);
    security::check(&mut findings);
    check_totals(&mut findings);
    findings.violations
}

/// Visits every row of a table without loading them all into memory.
fn each(state: &MetaState, table: &[u8], mut show: impl FnMut(&[u8], &[u8])) {
    state.tables.rows.scan(table, &[], &mut |key, value| {
        show(key, value);
        true
    });
}

/// Checks that exactly the objects in the trash have an expiry row.
fn check_trash(findings: &mut Findings<'_>) {
    let mut wanted = BTreeSet::new();
    each(findings.state, b"w", |key, value| {
        let inode = InodeId::from_raw(key::number_at(key, 1));
        findings.trashed.insert(inode);
        wanted.insert(key::trash_end(decode::<TrashRow>(key, value).due(), inode).to_vec());
    });
    let mut ends = BTreeSet::new();
    each(findings.state, b"e", |key, _| {
        ends.insert(key.to_vec());
    });
    let other = wanted.symmetric_difference(&ends).next().map(|key| key::number_at(key, 9));
    findings.require(other.is_none(), || {
        format!(
            "{} has an expiry row without a trash row, or the reverse",
            InodeId::from_raw(other.unwrap_or(0))
        )
    });
}

fn check_totals(findings: &mut Findings<'_>) {
    let counters = findings.state.tables.counters;
    let inodes = findings.inodes.len() as u64;
    let used: u64 = findings.inodes.values().filter(|row| row.is_file()).map(|row| row.size).sum();
    let totals = counters.totals;
    findings.require(totals.inodes == inodes, || {
        format!("found {inodes} objects, but the counter is {}", totals.inodes)
    });
    findings.require(totals.used_bytes == used, || {
        format!("files have {used} bytes, but the counter is {}", totals.used_bytes)
    });
    let ends = [findings.inodes.first_key_value(), findings.inodes.last_key_value()];
    let cell = findings.state.cell();
    for inode in ends.map(|end| end.map(|(&inode, _)| inode)).into_iter().flatten() {
        findings
            .require(inode.cell() == cell, || format!("{inode} belongs to {}, not to {cell}", inode.cell()));
    }
    // Higher counts belong to the other cells of the junction.
    let unissued = counters.next_inode..=findings.state.cell_state().last_inode_count();
    let early = findings.inodes.keys().copied().rfind(|inode| unissued.contains(&inode.count()));
    if let Some(inode) = early {
        findings.require(false, || format!("{inode} would be allocated again"));
    }
}

#[cfg(test)]
mod tests;
