//! The directories of the cells in the cell map.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use mooseng_env::{Disk as _, FsDisk};
use mooseng_meta::MetaState;
use mooseng_types::CellId;

use super::{OUT_OF_SERVICE, open_store};
use crate::cache_enhanced::RowCache;
use crate::group::follows_map;
use crate::raft::Recovered;
use crate::raft::log::Segments;
use crate::store::StorePlace;

/// The prefix of a cell's directory once it has been moved aside.
const REMOVED: &str = "removed-";

/// The cells of the map that have a directory.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) in_service: Vec<CellId>,
    pub(super) closed: Vec<CellId>,
}

/// Sorts the cells of the map in `root` by the state of their directories. Cells that only the `cells` setting names
/// are left out.
///
/// A cell without a directory, or with the marker file in it, does not run. Its log is emptied, because it would keep
/// the segments that all cells share from being deleted.
pub(super) fn find(
    place: &StorePlace,
    root: &MetaState,
    segments: &mut Segments,
    recovered: &mut BTreeMap<CellId, Recovered>,
) -> anyhow::Result<Found> {
    let mut found = Found::default();
    let map = root.cell_map();
    let cells: BTreeSet<CellId> =
        map.cells.keys().chain(&map.removed).chain(recovered.keys()).copied().collect();
    for cell in cells.into_iter().filter(|cell| follows_map(root, *cell)) {
        let dir = place.of(cell).dir().to_owned();
        let was_removed = map.was_removed(cell);
        let exists =
            |path: &PathBuf| path.try_exists().with_context(|| format!("look for {}", path.display()));
        let has_dir = exists(&dir)?;
        let marker = dir.join(OUT_OF_SERVICE);
        if has_dir && !exists(&marker)? {
            found.in_service.push(cell);
            continue;
        }
        let log = recovered.remove(&cell);
        let has_entries = log.as_ref().is_some_and(|log| log.purged.0 > 0 || !log.entries.is_empty());
        // The directory has been lost, and only the administrator may decide to give up the replica.
        if has_entries && !has_dir && !was_removed {
            bail!(
                "the log has entries of {cell}, but {} is missing: restore it, or create the file {} to give up this master's replica of the cell",
                dir.display(),
                marker.display()
            );
        }
        // An empty log still holds a term and a vote, which a removed cell no longer needs.
        if has_entries || (was_removed && log.is_some()) {
            segments.reset(cell, was_removed).with_context(|| format!("empty the log of {cell}"))?;
        }
        if has_dir {
            tracing::warn!(%cell, marker = %marker.display(), "this master's replica of a cell is out of service");
            found.closed.push(cell);
        }
    }
    Ok(found)
}

/// Creates the empty store of a cell.
pub(crate) fn create(cache: &RowCache, place: &StorePlace, cell: CellId) -> anyhow::Result<MetaState> {
    let own = place.of(cell);
    let state = open_store(cache, &own, cell, &mut Vec::new())?;
    ensure!(
        state.applied_index() == 0,
        "{} has rows that this master's log does not continue: move it away",
        own.dir().display()
    );
    for dir in [own.dir(), place.dir()] {
        FsDisk.sync_dir(dir).with_context(|| format!("sync {}", dir.display()))?;
    }
    Ok(state)
}

/// Moves the directory of a cell aside, and returns its new path. Nothing is deleted.
pub(crate) fn discard(place: &StorePlace, cell: CellId) -> io::Result<PathBuf> {
    let own = place.of(cell);
    let name = own.dir().file_name().unwrap_or_default().to_string_lossy();
    let mut number = 1;
    let aside = loop {
        let aside = place.dir().join(format!("{REMOVED}{name}-{number}"));
        if !aside.try_exists()? {
            break aside;
        }
        number += 1;
    };
    super::rename_if_there(own.dir(), &aside)?;
    FsDisk.sync_dir(place.dir())?;
    Ok(aside)
}
