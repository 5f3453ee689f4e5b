//! Checks the images of snapshots, and the references to shared chunks.
//!
//! An *image* is the old value of a row, kept in a snapshot's table. A row's *head* lists the tables that have an image
//! of it. A *holder* is what refers to a shared chunk: a position in a live file, a snapshot, a pin, a stand-in or a
//! staged round. It needs a reference to each chunk of its *stack*, which is its chunk and those underneath.

use mooseng_types::{CellId, ChunkId};

use super::id_set::IdSet;
use super::{Findings, each};
use crate::codec::v1::row::{Number, decode};
use crate::key::{self, tree};
use crate::pin::{ExtentId, Pin};
use crate::sharing::{Holder, PendingCopy};
use crate::tables::Tables;
use crate::tree_snapshot::{Head, TreeImage};

/// Adds the detached chunks of pending copies and stand-ins to `owned`.
pub(super) fn check(findings: &mut Findings<'_>, shared: &IdSet, owned: &mut IdSet) {
    let state = findings.state;
    let mut referenced = IdSet::default();
    each(state, tree::REFERENCES, |key, _| {
        let chunk = ChunkId::from_raw(tree::number(key));
        let holder = Holder::in_key(key);
        referenced.insert(chunk.raw());
        let is_in_stack = top_of(&state.tables, holder)
            .is_some_and(|top| state.tables.shared_chunks().stack_ids(top).contains(&chunk));
        findings.require(is_in_stack && shared.contains(chunk.raw()), || {
            format!("{chunk} has a stray reference from {holder:?}")
        });
    });
    for chunk in shared.iter().filter(|chunk| !referenced.contains(*chunk)).map(ChunkId::from_raw) {
        findings.require(false, || format!("{chunk} is shared, but has no reference"));
    }
    each(state, tree::COPIES, |key, value| {
        owned.insert(decode::<PendingCopy>(key, value).chunk.raw());
    });
    each(state, tree::STAND_INS, |key, value| {
        let chunk = decode::<Number>(key, value).chunk();
        owned.insert(chunk.raw());
        check_stand_in(findings, tree::extent(key), chunk);
    });
    each(state, tree::SUCCESSORS, |key, _| {
        let patch = ChunkId::from_raw(tree::number(key));
        let is_patch = state
            .chunk(patch)
            .is_some_and(|row| row.is_detached() || (row.below.is_some() && !row.is_shared()));
        findings.require(is_patch, || format!("{patch} has a successor, but is no file's own patch"));
    });
    check_images(findings);
}

fn check_stand_in(findings: &mut Findings<'_>, at: ExtentId, chunk: ChunkId) {
    let tables = &findings.state.tables;
    let holder = tables.chunk_at(at.0, at.1).and_then(|(_, row)| row.lease);
    findings.require(holder.is_some_and(|holder| tables.lapsed.contains_key(&holder)), || {
        format!("{chunk} stands in for {} {:?}, which no lapsed session has leased", at.0, at.1)
    });
    if tables.shared_chunks().is_shared_chunk(chunk) {
        check_holder(findings, chunk, Holder { table: Holder::STAND_IN, at });
    }
}

/// Returns the chunk that a holder's own row names.
fn top_of(tables: &Tables, Holder { table, at }: Holder) -> Option<ChunkId> {
    let key = key::file_chunk(at.0, at.1);
    // The order of the arms matters, because `STAGED` > `STAND_IN` > `PIN`. Any other value is a snapshot's table.
    match table {
        Holder::LIVE_FILE => tables.row(&key).map(Number::chunk),
        Holder::STAGED.. => {
            let (chunk, row) = tables.imports().staged_at(CellId::from_raw(table as u16), at)?;
            crate::op::staged_patch::first_shared(chunk, &row)
        }
        Holder::STAND_IN => tables.shared_chunks().stand_in(at),
        Holder::PIN.. => match tables.row(&key::pin::pin(table - Holder::PIN, at))? {
            Pin::Preserved(extent) => Some(extent.chunk),
            Pin::Shared(_) | Pin::Released => None,
        },
        _ => {
            let image = tables.row::<TreeImage>(&tree::image(table, &key))?;
            Some(decode::<Number>(&key, &image.value?).chunk())
        }
    }
}

/// Checks that a holder has references to a chunk, and to all chunks underneath it.
pub(super) fn check_holder(findings: &mut Findings<'_>, top: ChunkId, holder: Holder) {
    let tables = &findings.state.tables;
    for chunk in tables.shared_chunks().stack_ids(top) {
        findings.require(tables.rows.contains(&holder.key(chunk)), || {
            format!("{holder:?} has {chunk} without a reference")
        });
    }
}

fn check_images(findings: &mut Findings<'_>) {
    let state = findings.state;
    let rows = &findings.state.tables.rows;
    let mut images = 0;
    let mut listed = 0;
    each(state, tree::IMAGES, |image, value| {
        let table = tree::number(image);
        let key = key::imaged(image);
        let value = decode::<TreeImage>(image, value).value;
        let is_known = rows.trees.snapshots.contains_key(&table) || rows.trees.removed.contains(&table);
        findings.require(is_known && rows.head(key).as_of(table) == Some((table, value.is_some())), || {
            format!("snapshot {table} has a stray image of row {}", key.escape_ascii())
        });
        if let Some(value) = value
            && key.starts_with(b"f")
        {
            check_holder(
                findings,
                decode::<Number>(key, &value).chunk(),
                Holder { table, at: tree::extent(key) },
            );
        }
        images += 1;
    });
    each(state, tree::HEADS, |key, value| listed += decode::<Head>(key, value).0.len());
    findings.require(images == listed, || format!("snapshots have {images} images, but list {listed}"));
}
