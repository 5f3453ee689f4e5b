//! Loads the snapshots of trees.

use mooseng_types::InodeId;

use super::{FormatError, needed, stored};
use crate::key::tree as key;
use crate::overlay::Overlay;
use crate::tree_snapshot::Catalog;

pub(super) fn load(rows: &Overlay) -> Result<Catalog, FormatError> {
    let keys = |table: &[u8]| rows.collect(table, &[], usize::MAX, |key, _| (key::number(key), key.to_vec()));
    let mut catalog = Catalog::default();
    catalog.counters = stored(rows, key::COUNTERS)?.unwrap_or_default();
    catalog.removed = keys(key::REMOVED).into_iter().map(|(number, _)| number).collect();
    for (number, key) in keys(key::SNAPSHOTS) {
        catalog.insert(number, needed(rows, &key)?);
    }
    for (offset, key) in keys(key::SNAPSHOTS_DIRS) {
        catalog.insert_snapshots_dir(offset, needed(rows, &key)?);
    }
    for (directory, key) in keys(key::SCHEDULES) {
        catalog.schedules.insert(InodeId::from_raw(directory), needed(rows, &key)?);
    }
    for (_, key) in keys(key::JOBS) {
        catalog.insert_job(needed(rows, &key)?);
    }
    Ok(catalog)
}
