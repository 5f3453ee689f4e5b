//! Changes to the cluster's regions and their state.

use mooseng_types::region::check_name;
use mooseng_types::{FormatVersion, FsError, RegionLayout, RegionState};

use crate::key;
use crate::regions::{PLACED_MASTERS_MAX, Regions};
use crate::reply::Reply;
use crate::tables::{GoalsMut, Tables};

/// Replaces the layout.
pub(crate) fn configure(
    tables: &mut Tables,
    generation: u64,
    layout: &RegionLayout,
) -> Result<Reply, FsError> {
    let old = current(tables, generation)?;
    layout.check().map_err(|_| FsError::Invalid)?;
    let regions = old.configured(layout.clone(), tables.counters.totals.chunks > 0);
    tables.goals_mut().put_regions(regions);
    Ok(Reply::Done)
}

/// Changes the state. A `Degraded` state can only stay as it is or become `Recovering`, because the chunks written
/// meanwhile lack copies in the missing region.
pub(crate) fn set_state(tables: &mut Tables, generation: u64, state: &RegionState) -> Result<Reply, FsError> {
    let old = current(tables, generation)?;
    let is_known = state.degraded().is_none_or(|region| old.layout.holds_data(region));
    let may_follow = *state == RegionState::Recovering
        || old.state.degraded().is_none_or(|region| state.degraded() == Some(region));
    if !(old.layout.protects_data() && is_known && may_follow) {
        return Err(FsError::Invalid);
    }
    tables.goals_mut().put_regions(Regions { state: state.clone(), generation: generation + 1, ..old });
    Ok(Reply::Done)
}

/// Records or removes the region of a master.
pub(crate) fn place_master(tables: &mut Tables, number: u64, region: &str) -> Result<Reply, FsError> {
    let mut regions = current(tables, tables.regions.generation)?;
    if region.is_empty() {
        regions.masters.remove(&number);
    } else {
        check_name(region).map_err(|_| FsError::Invalid)?;
        regions.masters.insert(number, region.to_owned());
    }
    if regions.masters.len() > PLACED_MASTERS_MAX {
        return Err(FsError::NoSpace);
    }
    tables.goals_mut().put_regions(regions);
    Ok(Reply::Done)
}

/// Returns the regions, if they may be changed and still have this generation.
fn current(tables: &Tables, generation: u64) -> Result<Regions, FsError> {
    if tables.format_version < FormatVersion::REGIONS {
        Err(FsError::NotSupported)
    } else if tables.regions.generation != generation {
        Err(FsError::Stale)
    } else {
        Ok(tables.regions.clone())
    }
}

impl GoalsMut<'_> {
    /// Replaces the regions, in memory and in their row.
    pub(crate) fn put_regions(&mut self, regions: Regions) {
        self.tables.rows.put(&key::REGIONS, regions.encode().into());
        self.tables.regions = regions;
    }
}
