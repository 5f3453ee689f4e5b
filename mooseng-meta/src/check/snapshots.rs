//! Checks the snapshots against their subscribers and their before-images.
//!
//! These are the snapshots that are cut for other cells, the *subscribers*. A subscriber's round ships the changes
//! between its `base`, which it has, and its `open` snapshot. A *before-image* is a row as it was before its first
//! change after a cut.

use std::collections::BTreeMap;

use super::{Findings, each};
use crate::codec::v1::row::RowValue as _;
use crate::key::{self, Versioned};
use crate::snapshot::{Image, SnapshotId};

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    let all = state.cuts().snapshots();
    for (cell, subscriber) in &all.subscribers {
        for id in subscriber.base.into_iter().chain(subscriber.open) {
            findings.require(all.is_kept(id), || format!("subscriber {cell} needs {id}, which is not kept"));
        }
        let is_ordered = subscriber.open.is_none() || subscriber.base < subscriber.open;
        findings.require(is_ordered, || format!("subscriber {cell} has a round that precedes its base"));
    }
    let first_open = all.open().next();
    let mut changes = BTreeMap::<SnapshotId, u64>::new();
    each(state, key::IMAGES, |image_key, value| {
        let id = SnapshotId::from_raw(key::number_at(image_key, key::IMAGES.len()));
        let key = key::imaged(image_key);
        // The merge of a released snapshot has already removed its images before `merge_from`.
        let is_reachable = all.snapshots.get(&id).is_some_and(|snapshot| *snapshot.merge_from <= *key);
        let is_usable = match Image::decode(value) {
            // An open snapshot reads the values in its own and all later images, so only earlier ones may lack theirs.
            Ok(Image::KeyOnly) => first_open.is_none_or(|open| id < open),
            Ok(_) => true,
            Err(_) => false,
        };
        findings.require(is_reachable && is_usable && key::versioned(key).is_some(), || {
            format!("{id} has a stray or damaged before-image of row {}", key.escape_ascii())
        });
        *changes.entry(id).or_default() += u64::from(key::versioned(key) == Some(Versioned::Listed));
    });
    for (&id, snapshot) in &all.snapshots {
        let found = changes.get(&id).copied().unwrap_or(0);
        findings.require(found == snapshot.changes, || {
            format!("{id} has {found} changes, but the counter is {}", snapshot.changes)
        });
        findings.require(snapshot.phase == all.required_phase(id), || {
            format!("{id} is in phase {:?}, which does not match its subscribers", snapshot.phase)
        });
        findings.require(id.raw() <= all.last, || format!("{id} would be allocated again"));
    }
}
