//! File system check: verifies that the metadata tables are consistent with each other.
//!
//! The check runs on a leader, beside its other work, so it holds no table in memory. It scans the tables in order, and
//! keeps only [sets of ids](id_set) and [sums of hashes](balance).

mod acls;
mod balance;
mod cells;
mod chunk_reservations;
mod chunks;
mod classes;
mod contents;
mod id_set;
mod locks;
mod mirror;
mod names;
mod pins;
mod security;
mod shared;
mod snapshots;
mod staged;
mod trees;
mod usage;

use std::fmt;
use std::sync::Arc;

use mooseng_types::{CellId, InodeId};

use self::balance::Balance;
use self::classes::Classes;
use self::contents::Contents;
use self::id_set::IdSet;
use self::names::Names;
use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key;
use crate::settings::Totals;
use crate::state::{FormatError, MetaState};
use crate::store::StoreView;
use crate::trash_row::TrashRow;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::Checked;

/// The most inconsistencies that are described. Further ones are counted.
const VIOLATIONS_MAX: usize = 1000;

/// A metadata inconsistency.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation(String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The check's working state and results.
struct Findings<'a> {
    state: &'a MetaState,
    inodes: IdSet,
    /// The regular files.
    files: IdSet,
    /// The objects with inline content.
    inlined: IdSet,
    orphans: IdSet,
    trashed: IdSet,
    /// The objects that have no name while a round is installed.
    unnamed: IdSet,
    violations: Vec<Violation>,
    /// The number of further violations.
    omitted: u64,
}

impl Findings<'_> {
    /// Records a violation, which `otherwise` describes, unless the condition `holds`.
    fn require(&mut self, holds: bool, otherwise: impl FnOnce() -> String) {
        if !holds && self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation(otherwise()));
        } else {
            self.omitted += u64::from(!holds);
        }
    }

    fn root(&self) -> InodeId {
        self.state.cell().root()
    }

    fn exists(&self, inode: InodeId) -> bool {
        self.inodes.contains(inode.raw())
    }

    fn is_file(&self, inode: InodeId) -> bool {
        self.files.contains(inode.raw())
    }

    fn is_deleted(&self, inode: InodeId) -> bool {
        self.orphans.contains(inode.raw()) || self.trashed.contains(inode.raw())
    }
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckReport {
    /// The inconsistencies, as [`check`] returns them.
    pub violations: Vec<Violation>,
    /// The totals according to the counters.
    pub totals: Totals,
}

/// Runs [`check`] on a point-in-time view of this cell's store. It is slow and needs no lock, so it should run on its
/// own thread.
pub fn check_view(view: Arc<dyn StoreView>, cell: CellId) -> Result<CheckReport, FormatError> {
    let state = MetaState::of_view(view, cell)?;
    Ok(CheckReport { violations: check(&state), totals: state.totals() })
}

/// Returns the inconsistencies in the metadata. After the first 1,000, a last one gives the number of the others.
#[must_use]
pub fn check(state: &MetaState) -> Vec<Violation> {
    let [inodes, files, inlined, orphans, trashed, unnamed] = Default::default();
    let mut findings = Findings {
        state,
        inodes,
        files,
        inlined,
        orphans,
        trashed,
        unnamed,
        violations: Vec::new(),
        omitted: 0,
    };
    // Table `o` has the orphans. docs/formats/metadata-rows.md lists all tables.
    each(state, b"o", |key, _| {
        findings.orphans.insert(inode_of(key).raw());
    });
    each(state, key::install::UNNAMED, |key, _| {
        findings.unnamed.insert(key::install::inode_at(key).raw());
    });
    check_trash(&mut findings);
    check_objects(&mut findings);
    chunks::check(&mut findings);
    if let Some(chunk) = state.chunk_table().spared_chunk() {
        findings.require(false, || format!("a command has removed {chunk}, which was still needed"));
    }
    for (inode, tail) in state.session_table().tails() {
        let is_placed = state.chunk(tail.chunk).is_some_and(|row| row.inode == *inode);
        findings.require(is_placed, || {
            format!("the open tail of {inode} is {}, which the file lacks", tail.chunk)
        });
    }
    chunk_reservations::check(&mut findings);
    locks::check(&mut findings);
    acls::check(&mut findings);
    cells::check(&mut findings);
    snapshots::check(&mut findings);
    mirror::check(&mut findings);
    shared::check(&mut findings);
    security::check(&mut findings);
    usage::check(&mut findings);
    let Findings { mut violations, omitted, .. } = findings;
    if omitted > 0 {
        violations.push(Violation(format!("and {omitted} more")));
    }
    violations
}

/// Scans the objects twice: to learn what the other tables must hold, and to check each object against them.
fn check_objects(findings: &mut Findings<'_>) {
    let state = findings.state;
    let mut names = Names::new(findings);
    let mut used = 0_u64;
    each(state, b"i", |key, value| {
        let inode = inode_of(key);
        let row = decode::<InodeRow>(key, value);
        findings.inodes.insert(inode.raw());
        if row.is_file() {
            findings.files.insert(inode.raw());
            used = used.wrapping_add(row.size);
        }
        names.expect(findings, inode, &row);
    });
    names.check_entries(findings);
    let mut contents = Contents::check_rows(findings);
    let mut classes = Classes::check_rows(findings);
    let pinned = state.cell_map().pinned();
    each(state, b"i", |key, value| {
        let inode = inode_of(key);
        let row = decode::<InodeRow>(key, value);
        names.check_object(findings, inode, &row);
        contents.check_object(findings, inode, &row);
        if let Some(classes) = &mut classes {
            classes.check_object(findings, inode, row.class);
        }
        chunks::check_allocation(findings, inode, &row);
        acls::check_object(findings, inode, &row);
        cells::check_object(findings, inode, row.flags, pinned.contains(&inode));
    });
    names::check_deleted(findings);
    contents.finish(findings);
    if let Some(classes) = classes {
        classes.finish(findings);
    }
    check_totals(findings, used);
}

/// Returns the inode id that follows the table byte of a key.
fn inode_of(key: &[u8]) -> InodeId {
    InodeId::from_raw(key::number_at(key, 1))
}

/// Visits every row of a table without loading them all into memory.
fn each(state: &MetaState, table: &[u8], mut show: impl FnMut(&[u8], &[u8])) {
    state.tables.rows.scan(table, &[], &mut |key, value| {
        show(key, value);
        true
    });
}

/// Checks that exactly the objects in the trash (table `w`) have an expiry row (table `e`). An expiry key is the table
/// byte, the due time at offset 1, and the inode at offset 9.
fn check_trash(findings: &mut Findings<'_>) {
    let state = findings.state;
    let mut balance = Balance::new(findings.state.totals().inodes);
    // Returns the expiry key that a trash row should have.
    let end = |key: &[u8], value: &[u8]| key::trash_end(decode::<TrashRow>(key, value).due(), inode_of(key));
    let fact = |end: &[u8]| [key::number_at(end, 1), end.len() as u64];
    each(state, b"w", |key, value| {
        findings.trashed.insert(inode_of(key).raw());
        balance.add(inode_of(key).raw(), fact(&end(key, value)), 1);
    });
    each(state, b"e", |key, _| balance.subtract(key::number_at(key, 9), fact(key), 1));
    if !balance.has_suspects() {
        return;
    }
    // The tables differ. Scan both again for the suspect inodes, to find the earliest expiry row that is missing or
    // stray.
    let rows = &state.tables.rows;
    let mut first = None;
    let mut inspect = |end: &[u8], is_matched: &dyn Fn(InodeId) -> bool| {
        let due = key::number_at(end, 1);
        let inode = InodeId::from_raw(key::number_at(end, 9));
        if balance.is_suspect(inode.raw()) && !is_matched(inode) {
            first = first.into_iter().chain([(due, inode)]).min();
        }
    };
    each(state, b"w", |key, value| inspect(&end(key, value), &|_| rows.contains(&end(key, value))));
    each(state, b"e", |found, _| {
        let matches = |key: &[u8]| rows.read(key, |value| end(key, value) == found) == Some(true);
        inspect(found, &|inode| matches(&key::trashed(inode)));
    });
    if let Some((_, inode)) = first {
        findings.require(false, || format!("{inode} has an expiry row without a trash row, or the reverse"));
    }
}

/// Checks the counters against the objects that were found. `used` is the sum of the files' lengths.
fn check_totals(findings: &mut Findings<'_>, used: u64) {
    let counters = findings.state.tables.counters;
    let inodes = findings.inodes.count();
    let totals = counters.totals;
    findings.require(totals.inodes == inodes, || {
        format!("found {inodes} objects, but the counter is {}", totals.inodes)
    });
    findings.require(totals.used_bytes == used, || {
        format!("files have {used} bytes, but the counter is {}", totals.used_bytes)
    });
    // Ids sort by their cell first, so all belong to this cell if the lowest and the highest do.
    let ends = [findings.inodes.iter().next(), findings.inodes.iter().next_back()];
    let cell = findings.state.cell();
    for inode in ends.into_iter().flatten().map(InodeId::from_raw) {
        findings
            .require(inode.cell() == cell, || format!("{inode} belongs to {}, not to {cell}", inode.cell()));
    }
    // No object may have a count that this cell has yet to allocate. Counts above its range belong to the other cells
    // of the junction.
    let unissued = counters.next_inode..=findings.state.cells().cell_state().last_inode_count();
    let early =
        findings.inodes.iter().map(InodeId::from_raw).rfind(|inode| unissued.contains(&inode.count()));
    if let Some(inode) = early {
        findings.require(false, || format!("{inode} would be allocated again"));
    }
}

#[cfg(test)]
mod tests;
