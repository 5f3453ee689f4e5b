//! Opens the stores of cells. A damaged one stays as it is, and an empty state takes its place until it is rebuilt.

use std::sync::Arc;

use anyhow::Context as _;
use mooseng_meta::{FormatError, MemoryStore, MetaState};
use mooseng_types::CellId;

use super::{FORMAT_FILE, HOT_ROWS};
use crate::cache_enhanced::{HotRows, RowCache};
use crate::raft::Recovered;
use crate::store::damage::{self, DamagedStore};
use crate::store::{FjallStore, StorePlace};

/// Opens the store of a cell, creating it if needed. The error may be a [`DamagedStore`].
pub(super) fn open_store(
    cache: &RowCache,
    place: &StorePlace,
    cell: CellId,
    hot: &mut Vec<HotRows<FjallStore>>,
) -> anyhow::Result<MetaState> {
    let data = place.dir();
    std::fs::create_dir_all(data).with_context(|| format!("create {}", data.display()))?;
    let dir = place.current().with_context(|| format!("find the store in {}", data.display()))?;
    let opening = || format!("open the store {}", dir.display());
    let damaged = |why| Err(DamagedStore { cell, dir: dir.clone(), why }.into());
    if let Some(why) = damage::marked(&dir) {
        return damaged(why);
    }
    let store = match FjallStore::open(&dir) {
        Err(error) if damage::is_damage(&error) => return damaged(error.to_string()),
        opened => Arc::new(cache.wrap(opened.with_context(opening)?)),
    };
    let rows = HotRows::new(Arc::downgrade(&store), data.join(HOT_ROWS));
    // A store in the legacy format has yet to be converted, so its rows are not probed.
    let may_be_legacy = cell == CellId::ROOT && !data.join(FORMAT_FILE).exists();
    let probe =
        |state: MetaState| if may_be_legacy { Ok(state) } else { state.probe_formats().map(|()| state) };
    match MetaState::open(store, cell).and_then(probe) {
        Err(error @ (FormatError::Damaged { .. } | FormatError::Missing(_))) => {
            damaged(format!("{:#}", anyhow::Error::new(error)))
        }
        opened => {
            let state = opened.with_context(opening)?;
            hot.push(rows);
            Ok(state)
        }
    }
}

/// Returns the replica of a cell that has only its log. Returns `None` if nothing was purged from that log, because its
/// group would then apply it to the empty state.
pub(super) fn storeless(cell: CellId, log: Recovered) -> Option<(MetaState, Recovered)> {
    let state = MetaState::open(Arc::new(MemoryStore::new()), cell).ok()?;
    let (purged_index, _) = log.purged;
    (purged_index > 0).then_some((state, log))
}
