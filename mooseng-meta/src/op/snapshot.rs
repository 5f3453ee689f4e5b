//! Cuts, releases and merges snapshots.
//!
//! These snapshots serve other cells, the *subscribers*. A round ships the changes between a subscriber's *base*, which
//! it has, and its *open* snapshot. Each snapshot has a table of *before-images*: rows as they were before their first
//! change after its cut. When no subscriber needs a snapshot, it is *released*, and its table is *merged* into the
//! previous one.

use mooseng_types::{CellId, ChunkId, FsError, TimeNs};

use super::suspension;
use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::key::{self, Versioned};
use crate::membership::Membership;
use crate::snapshot::{
    Image, SNAPSHOTS_MAX, SUBSCRIBERS_MAX, Snapshot, SnapshotId, SnapshotPhase, Subscriber,
};
use crate::tables::{Cuts, CutsMut, Tables};

/// Maximum before-images that one entry moves or deletes, which bounds the delay of other commands.
const MERGE_ROWS_MAX: usize = 1024;
/// A merge step also ends once it has read this many bytes.
const MERGE_BYTES_MAX: usize = 1 << 20;
/// Each epoch of the group has its own range of snapshot numbers, because forced recovery may lose cuts that a
/// subscriber has seen.
const EPOCH_SHIFT: u32 = 32;

/// Takes one snapshot, and opens a round on it for each subscriber. Each comes with the base that it has. The leases of
/// the `stalled` chunks are suspended; any other lease on committed data prevents the cut.
pub(crate) fn cut(
    tables: &mut Tables,
    stamp: TimeNs,
    subscribers: &[(CellId, Option<SnapshotId>)],
    key_limit: u64,
    stalled: &[ChunkId],
) -> Result<(), FsError> {
    let cells: Vec<_> = subscribers.iter().map(|&(cell, _)| cell).collect();
    admit(tables, &cells)?;
    if tables.path_table().is_moving_paths() {
        return Err(FsError::WouldBlock);
    }
    if cells.iter().any(|&cell| {
        tables.rows.snapshots().subscriber(cell).is_some_and(|subscriber| subscriber.open.is_some())
    }) {
        return Err(FsError::Exists);
    }
    let active = tables.cuts().leases_blocking_cut(stalled.len() + 1);
    if active.iter().any(|(chunk, _)| !stalled.contains(chunk)) {
        return Err(FsError::LeaseHeld);
    }

    // The list also has open tails, whose rows were given a holder that the stored ones lack. Only real leases are
    // suspended.
    let active =
        active.into_iter().filter(|(chunk, row)| tables.chunk(*chunk).as_ref() == Some(row)).collect();
    suspension::suspend_leases(tables, next_id(tables), active);
    let id = begin(tables, stamp, SnapshotPhase::Open);
    let all = tables.rows.snapshots_mut();
    all.key_limit = key_limit;
    for &(cell, base) in subscribers {
        let subscriber = all.subscribers.entry(cell).or_default();
        // Without a base that both sides agree on, the round is a full one.
        if subscriber.base != base {
            subscriber.base = None;
        }
        subscriber.open = Some(id);
    }
    release_unused(tables);
    Ok(())
}

/// Declares that the subscribers have the present state, and returns their new base. Their open rounds end.
pub(crate) fn set_base(
    tables: &mut Tables,
    stamp: TimeNs,
    subscribers: &[CellId],
) -> Result<SnapshotId, FsError> {
    admit(tables, subscribers)?;

    let id = begin(tables, stamp, SnapshotPhase::Base);
    let subscriber = Subscriber { base: Some(id), open: None, acknowledged: Some((id, stamp)), allowance: 0 };
    tables.rows.snapshots_mut().subscribers.extend(subscribers.iter().map(|&cell| (cell, subscriber)));
    release_unused(tables);
    Ok(id)
}

/// Adds subscribers that have nothing yet.
pub(crate) fn subscribe(tables: &mut Tables, subscribers: &[CellId]) -> Result<(), FsError> {
    admit(tables, subscribers)?;
    for &cell in subscribers {
        tables.rows.snapshots_mut().subscribers.entry(cell).or_default();
    }
    Ok(())
}

/// Checks that there is room for another snapshot with these subscribers.
fn admit(tables: &Tables, cells: &[CellId]) -> Result<(), FsError> {
    let all = tables.rows.snapshots();
    let new = cells.iter().filter(|cell| !all.subscribers.contains_key(cell)).count();
    if cells.is_empty() || cells.contains(&tables.cell) {
        return Err(FsError::Invalid);
    }
    let is_full = all.subscribers.len() + new > SUBSCRIBERS_MAX || all.snapshots.len() >= SNAPSHOTS_MAX;
    if is_full { Err(FsError::NoSpace) } else { Ok(()) }
}

fn next_id(tables: &Tables) -> SnapshotId {
    let epoch = tables.row::<Membership>(&key::MEMBERSHIP).map_or(0, |membership| membership.epoch);
    SnapshotId::from_raw(tables.rows.snapshots().last.max(epoch.saturating_sub(1) << EPOCH_SHIFT) + 1)
}

fn begin(tables: &mut Tables, cut_at: TimeNs, phase: SnapshotPhase) -> SnapshotId {
    let id = next_id(tables);
    let all = tables.rows.snapshots_mut();
    all.last = id.raw();
    all.snapshots.insert(id, Snapshot { cut_at, phase, changes: 0, merge_from: Vec::new() });
    id
}

/// Makes a subscriber's open snapshot its base. A repetition succeeds.
pub(crate) fn acknowledge(tables: &mut Tables, cell: CellId, id: SnapshotId) -> Result<(), FsError> {
    let all = tables.rows.snapshots();
    let subscriber = all.subscriber(cell).ok_or(FsError::NotFound)?;
    if subscriber.open != Some(id) {
        return if subscriber.base == Some(id) { Ok(()) } else { Err(FsError::NotFound) };
    }

    let acknowledged = all.cut_at(id).map(|cut_at| (id, cut_at));
    let subscriber = Subscriber { base: Some(id), open: None, acknowledged, allowance: all.backlog(id) };
    tables.rows.snapshots_mut().subscribers.insert(cell, subscriber);
    release_unused(tables);
    Ok(())
}

/// Ends the open round on this snapshot of one subscriber, or of all. They keep their bases.
pub(crate) fn abandon(tables: &mut Tables, cell: Option<CellId>, id: SnapshotId) {
    if !tables.rows.snapshots().is_open(id) {
        return;
    }
    for (&other, subscriber) in &mut tables.rows.snapshots_mut().subscribers {
        if subscriber.open == Some(id) && cell.is_none_or(|cell| cell == other) {
            subscriber.open = None;
        }
    }
    release_unused(tables);
}

/// Releases a subscriber's base if it is this snapshot and no round is open.
pub(crate) fn drop_base(tables: &mut Tables, cell: CellId, id: SnapshotId) {
    if tables
        .rows
        .snapshots()
        .subscriber(cell)
        .is_some_and(|subscriber| subscriber.base == Some(id) && subscriber.open.is_none())
    {
        tables.rows.snapshots_mut().subscribers.entry(cell).and_modify(|subscriber| subscriber.base = None);
        release_unused(tables);
    }
}

/// Removes a subscriber, if it exists.
pub(crate) fn unsubscribe(tables: &mut Tables, cell: CellId) {
    if tables.rows.snapshots().subscribers.contains_key(&cell) {
        tables.rows.snapshots_mut().subscribers.remove(&cell);
        release_unused(tables);
    }
}

/// Moves each snapshot to the phase that the subscribers require. This is the only place where a snapshot stops being
/// open.
fn release_unused(tables: &mut Tables) {
    let all = tables.rows.snapshots();
    let phases: Vec<_> =
        all.snapshots.iter().map(|(&id, snapshot)| (id, snapshot.phase, all.required_phase(id))).collect();
    for (id, _, phase) in phases.into_iter().filter(|(_, old, new)| old != new) {
        tables.rows.snapshots_mut().snapshots.entry(id).and_modify(|snapshot| snapshot.phase = phase);
    }
}

/// Does one bounded step of merging released snapshots, oldest first.
pub(crate) fn merge(tables: &mut Tables) {
    merge_rows(tables, MERGE_ROWS_MAX);
}

/// Like [`merge`], for at most this many before-images.
pub(crate) fn merge_rows(tables: &mut Tables, mut rows_left: usize) {
    let mut bytes = 0;
    loop {
        let all = tables.rows.snapshots();
        let Some(id) = all.in_phase(SnapshotPhase::Released).next() else { return };
        let previous = all.snapshots.range(..id).next_back().map(|(&previous, _)| previous);
        // Only an older snapshot that is still open reads the values. A base needs only the keys that have changed.
        let keeps_values = all.open().any(|open| open < id);
        let from = key::image(id.raw(), &all.snapshots[&id].merge_from);
        let mut keys = Vec::new();
        let mut rest = None;
        tables.rows.scan(&key::image(id.raw(), &[]), &from, &mut |key, value| {
            let key = key::imaged(key).to_vec();
            if rows_left == 0 || bytes >= MERGE_BYTES_MAX {
                rest = Some(key);
                return false;
            }
            rows_left -= 1;
            bytes += value.len();
            keys.push(key);
            true
        });
        for key in keys {
            if let Some(previous) = previous {
                pass_image(tables, &key, id, previous, keeps_values);
            }
            tables.rows.delete_image(id, &key);
        }
        let snapshots = &mut tables.rows.snapshots_mut().snapshots;
        if let Some(rest) = rest {
            snapshots.entry(id).and_modify(|snapshot| snapshot.merge_from = rest);
            return;
        }
        snapshots.remove(&id);
    }
}

/// Copies an image to the previous table, unless that has an older one or no use for it.
fn pass_image(tables: &mut Tables, key: &[u8], from: SnapshotId, to: SnapshotId, keeps_values: bool) {
    let is_needed = keeps_values || key::versioned(key) == Some(Versioned::Listed);
    if !is_needed || tables.rows.image(to, key).is_some() {
        return;
    }
    match tables.rows.image(from, key) {
        Some(Image::Value(_)) if !keeps_values => tables.rows.put_image(to, key, &Image::KeyOnly),
        Some(image) => tables.rows.put_image(to, key, &image),
        None => {}
    }
}

/// Completes an entry: applies the key limit, and stores the snapshots' row if it has changed. A subscriber without an
/// open round loses its base once more keys have changed than the limit allows, so its next round is a full one.
pub(crate) fn end_entry(tables: &mut Tables) {
    if !tables.rows.has_unsaved_snapshots() {
        return;
    }
    let all = tables.rows.snapshots();
    let is_over = |subscriber: &Subscriber| {
        let limit = all.key_limit.saturating_add(subscriber.allowance);
        subscriber.open.is_none() && subscriber.base.is_some_and(|base| all.backlog(base) > limit)
    };
    let over: Vec<_> =
        all.subscribers.iter().filter(|(_, subscriber)| is_over(subscriber)).map(|(&cell, _)| cell).collect();
    for cell in over {
        tables.rows.snapshots_mut().subscribers.entry(cell).and_modify(|subscriber| subscriber.base = None);
        release_unused(tables);
    }
    tables.rows.save_snapshots();
}

impl Cuts<'_> {
    /// Returns up to `limit` committed chunks that have an active write lease or an open tail. Their bytes may change.
    #[must_use]
    pub fn leases_blocking_cut(self, limit: usize) -> Vec<(ChunkId, ChunkRow)> {
        let rows = self.tables.session_table().active_leases().chain(
            self.tables.session_table().other_tails(|holder| !self.tables.lapsed.contains_key(&holder)),
        );
        rows.filter(|(_, row)| !row.is_uncommitted() || row.below.is_some()).take(limit).collect()
    }
}

impl CutsMut<'_> {
    /// Marks a file as changed if this new row of one of its chunks changes its extent or lets a writer do so. A new
    /// layout alone is not a change.
    pub(crate) fn note_extent_change(&mut self, chunk: ChunkId, new: &ChunkRow) {
        if self.tables.rows.snapshots().snapshots.is_empty() || new.is_uncommitted() {
            return;
        }
        let placed = self.tables.row::<Number>(&key::file_chunk(new.inode, new.index)).map(Number::chunk);
        if placed != Some(chunk) {
            return;
        }
        let Some(old) = self.tables.chunk(chunk) else { return };
        let is_new = old.is_uncommitted() || old.is_detached();
        if is_new || (old.lease, old.valid_length, &old.holes) != (new.lease, new.valid_length, &new.holes) {
            self.mark_chunk_changed(chunk, new);
        }
    }
}

/// Makes the next rounds full ones if the trash has objects, which no round of an earlier format version has shipped.
pub(super) fn begin_mirroring_trash(tables: &mut Tables) {
    if tables.rows.collect(b"w", &[], 1, |_, _| ()).is_empty() {
        return;
    }
    for (cell, subscriber) in tables.rows.snapshots().subscribers.clone() {
        if let Some(open) = subscriber.open {
            abandon(tables, Some(cell), open);
        }
        if let Some(base) = subscriber.base {
            drop_base(tables, cell, base);
        }
    }
}
