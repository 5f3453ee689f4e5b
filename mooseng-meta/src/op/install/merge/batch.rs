//! Chooses the paths of the next step of a merge, and predicts the inodes that it will change.

use std::collections::BTreeSet;

use mooseng_types::{CHUNK_SIZE, CellId, InodeId};

use super::remote::Remote;
use crate::crdt::PathKey;
use crate::key::{install as keys, shared as map};
use crate::mirror::{InboundRound, Pass, Source};
use crate::shared;
use crate::snapshot::Record;
use crate::tables::Tables;

/// The rows of the budget that a path uses, apart from its extents. Reads count too, because a step blocks all cells of
/// its master.
const ROWS_PER_PATH: usize = 64;

/// The work of one step.
pub(super) struct Batch {
    /// The paths, each with whether it was staged with a new version. Those come first in a round, so that a renamed
    /// file always has a name.
    pub(super) paths: Vec<(PathKey, bool)>,
    /// Where the following step continues; `None` after the last.
    pub(super) next: Option<(Pass, Vec<u8>)>,
}

/// Returns the paths of the next step: first those that the round has queued, and for a full round then the local paths
/// that it omits. Each scan reads more rows than the budget allows, so that the first one left over tells where to
/// resume.
pub(super) fn next(tables: &Tables, remote: &Remote, round: &InboundRound, mut budget: usize) -> Batch {
    let mut paths = Vec::new();
    let mut from = &round.resume[..];
    let copy = |key: &[u8], _: &[u8]| key.to_vec();
    if round.pass == Pass::Merge {
        for row in tables.rows.collect(&keys::queue(remote.source), from, budget / ROWS_PER_PATH + 2, copy) {
            if budget == 0 {
                return Batch { paths, next: Some((Pass::Merge, row)) };
            }
            let path = keys::parse_queued(&row);
            let extents = path.as_ref().map_or(0, |(key, _)| extents_at_most(tables, remote, key));
            budget = budget.saturating_sub(ROWS_PER_PATH).saturating_sub(extents);
            paths.extend(path);
        }
        // The queue is done, so the next pass starts at its beginning.
        from = &[];
    }
    // A full round also merges the local paths for which the source has sent no entry.
    if remote.is_full {
        for row in tables.rows.collect(map::PATHS, from, budget + 1, copy) {
            if budget == 0 {
                return Batch { paths, next: Some((Pass::MergeOmitted, row)) };
            }
            let omitted =
                map::parse_path(&row).filter(|key| !tables.rows.contains(&keys::entry(remote.source, key)));
            budget = budget.saturating_sub(if omitted.is_some() { ROWS_PER_PATH } else { 1 });
            paths.extend(omitted.map(|key| (key, false)));
        }
    }
    Batch { paths, next: None }
}

/// Estimates the number of extents of a path's staged objects from their sizes.
fn extents_at_most(tables: &Tables, remote: &Remote, key: &PathKey) -> usize {
    let objects = remote.entry(tables, key).into_iter().flat_map(|record| record.objects);
    let heads =
        objects.filter_map(|(_, object)| tables.row(&keys::object_record(remote.source, object.count(), 0)));
    heads.fold(0, |sum: usize, head| match head {
        Record::Object(object) => {
            sum.saturating_add(usize::try_from(object.size / CHUNK_SIZE).unwrap_or(usize::MAX))
        }
        _ => sum,
    })
}

/// Returns every existing inode that the next step may change, if the state stays as it is.
pub(crate) fn touched_by_next(tables: &Tables, source: CellId, budget: usize) -> Vec<InodeId> {
    let round = tables.imports().source(source).filter(Source::is_installing).and_then(|source| source.round);
    let Some((remote, round)) = round.and_then(|round| Some((Remote::of(tables, source, &round)?, round)))
    else {
        return Vec::new();
    };
    // The search starts at the paths that the step changes. It follows each reused inode to its present path, and each
    // path to a directory that may appear or disappear with it.
    let mut pending: Vec<_> =
        next(tables, &remote, &round, budget).paths.into_iter().map(|(key, _)| key).collect();
    pending.retain(|key| {
        let local = tables.path_table().path_row(key).entry;
        remote.merged(tables, key, &local) != local
    });
    let mut inodes = BTreeSet::new();
    let mut visited = BTreeSet::new();
    let mut parents = BTreeSet::new();
    while let Some(key) = pending.pop() {
        let is_first_visit = visited.insert(key.clone());
        if !is_first_visit {
            continue;
        }
        inodes.extend(tables.path_table().path_row(&key).inodes());
        let objects = remote.entry(tables, &key).into_iter().flat_map(|record| record.objects);
        for inode in objects.filter_map(|(_, object)| remote.reusable(tables, object)) {
            inodes.insert(inode);
            pending.extend(tables.path_table().path_of(inode));
        }
        let is_new_parent = parents.insert(key.parent);
        if !is_new_parent {
            continue;
        }
        let Some(parent) = remote.parent(tables, &key) else { continue };
        let row = tables.path_table().path_row(&parent);
        inodes.extend(row.directory);
        // The step may create the directory, or remove it with its last entry.
        let is_lasting =
            row.entry.has_directory() && remote.merged(tables, &parent, &row.entry).has_directory();
        if !is_lasting && !shared::is_root(&parent) {
            pending.push(parent);
        }
    }
    inodes.into_iter().collect()
}
