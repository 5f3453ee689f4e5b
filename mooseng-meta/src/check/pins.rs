//! Checks pins, pending clones and stored content tags.
//!
//! A *pin* is the claim of a mirror's open snapshot on a chunk that the mirror has yet to fetch. A `Shared` pin has its
//! bytes in the file's own chunk, and a `Preserved` pin in a detached or shared chunk.

use std::collections::BTreeMap;

use mooseng_types::ChunkId;

use super::id_set::IdSet;
use super::{Findings, each};
use crate::codec::v1::row::{Number, decode};
use crate::key::pin as key;
use crate::pin::Pin;
use crate::sharing::Holder;
use crate::snapshot::SnapshotId;

/// Adds the detached chunks that snapshots own to `owned`.
pub(super) fn check(findings: &mut Findings<'_>, live: &IdSet, owned: &mut IdSet) {
    let state = findings.state;
    // These are counted from the pins and then compared with the stored numbers: the pins of each detached chunk, and
    // the preserved bytes of each snapshot.
    let mut references = BTreeMap::<u64, u64>::new();
    let mut bytes = BTreeMap::<u64, u64>::new();
    each(state, key::PINS, |key, value| {
        let snapshot = key::number(key);
        let at = key::extent(key);
        let total = bytes.entry(snapshot).or_default();
        // `is_in_place` tells whether the chunk is where its kind of pin needs it: shared, detached, or idle in its
        // file.
        let (extent, is_in_place) = match decode(key, value) {
            Pin::Preserved(extent) if state.tables.shared_chunks().is_shared_chunk(extent.chunk) => {
                *total += u64::from(extent.valid_length);
                super::trees::check_holder(
                    findings,
                    extent.chunk,
                    Holder { table: Holder::PIN | snapshot, at },
                );
                (extent, true)
            }
            Pin::Preserved(extent) => {
                *total += u64::from(extent.valid_length);
                *references.entry(extent.chunk.raw()).or_default() += 1;
                owned.insert(extent.chunk.raw());
                if let Some((below, _)) = &extent.below {
                    owned.insert(below.chunk.raw());
                }
                let is_detached = state.tables.chunk(extent.chunk).is_some_and(|row| row.is_detached());
                (extent, is_detached)
            }
            Pin::Shared(extent) if state.cuts().snapshots().is_open(SnapshotId::from_raw(snapshot)) => {
                let row =
                    state.tables.shared_chunks().chunk_in(extent.chunk, at).filter(|row| row.lease.is_none());
                (extent, row.is_some_and(|row| (row.inode, row.index) == at))
            }
            Pin::Shared(_) | Pin::Released => return,
        };
        let row = state.tables.chunk(extent.chunk).filter(|row| is_in_place && !row.is_uncommitted());
        let below = extent.below.as_ref().map(|(below, _)| below.chunk);
        findings.require(row.is_some_and(|row| row.below.as_ref().map(|below| below.chunk) == below), || {
            format!(
                "snapshot {snapshot} pins {} {:?} in {}, which does not hold it",
                at.0, at.1, extent.chunk
            )
        });
    });
    for (prefix, counted, what) in
        [(key::REFERENCES, references, "pins per chunk"), (key::PRESERVED_BYTES, bytes, "bytes per snapshot")]
    {
        let count = |key: &[u8], value: &[u8]| (key::number(key), decode::<Number>(key, value).0);
        let mut stored: BTreeMap<_, _> =
            state.tables.rows.collect(prefix, &[], usize::MAX, count).into_iter().collect();
        // A sweep may have removed a snapshot's last pin, but not yet its total.
        stored.retain(|id, count| *count > 0 || counted.contains_key(id));
        findings.require(stored == counted, || format!("the stored numbers of {what} do not match the pins"));
    }
    for (_, clone) in state.cuts().pending_clones(usize::MAX) {
        let is_new =
            state.tables.chunk(clone.chunk).is_some_and(|row| row.is_detached() && row.is_uncommitted());
        findings.require(is_new, || format!("{} is being cloned into, but is not a new chunk", clone.chunk));
        owned.insert(clone.chunk.raw());
    }
    for table in [key::CONTENT_TAGS, key::BIRTH_SNAPSHOTS] {
        each(state, table, |key, _| {
            let chunk = ChunkId::from_raw(key::number(key));
            findings.require(live.contains(chunk.raw()), || {
                format!("{chunk} has a content tag or birth but does not exist")
            });
        });
    }
}
