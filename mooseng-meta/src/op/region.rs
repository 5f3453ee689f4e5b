//! Changes to the cluster's regions and their state.

use mooseng_types::region::check_name;
use mooseng_types::{FormatVersion, FsError, RegionLayout, RegionState};

use crate::key;
use crate::regions::{PLACED_MASTERS_MAX, Regions};
use crate::reply::Reply;
use crate::tables::Tables;

/// Replaces the layout.
pub(crate) fn configure(t: &mut Tables, generation: u64, layout: &RegionLayout) -> Result<Reply, FsError> {
    let old = current(t, generation)?;
    layout.check().map_err(|_| FsError::Invalid)?;
    t.put_regions(old.configured(layout.clone(), t.counters.totals.chunks > 0));
    Ok(Reply::Done)
}

/// Changes the state. Only `Recovering` follows `Degraded`, because chunks written meanwhile lack that region.
pub(crate) fn set_state(t: &mut Tables, generation: u64, state: &RegionState) -> Result<Reply, FsError> {
    let old = current(t, generation)?;
    let is_known = state.degraded().is_none_or(|region| old.layout.holds_data(region));
    let may_follow = *state == RegionState::Recovering
        || old.state.degraded().is_none_or(|region| state.degraded() == Some(region));
    if !(old.layout.protects_data() && is_known && may_follow) {
        return Err(FsError::Invalid);
    }
    t.put_regions(Regions { state: state.clone(), generation: generation + 1, ..old });
    Ok(Reply::Done)
}

/// Records or removes the region of a master.
pub(crate) fn place_master(t: &mut Tables, number: u64, region: &str) -> Result<Reply, FsError> {
    let mut regions = current(t, t.regions.generation)?;
    if region.is_empty() {
        regions.masters.remove(&number);
    } else {
        check_name(region).map_err(|_| FsError::Invalid)?;
        regions.masters.insert(number, region.to_owned());
    }
    if regions.masters.len() > PLACED_MASTERS_MAX {
        return Err(FsError::NoSpace);
    }
    t.put_regions(regions);
    Ok(Reply::Done)
}

/// Returns the regions, if they may be changed and still have this generation.
fn current(t: &Tables, generation: u64) -> Result<Regions, FsError> {
    if t.format_version < FormatVersion::REGIONS {
        Err(FsError::NotSupported)
    } else if t.regions.generation != generation {
        Err(FsError::Stale)
    } else {
        Ok(t.regions.clone())
    }
}

impl Tables {
    /// Replaces the regions, in memory and in their row.
    pub(crate) fn put_regions(&mut self, regions: Regions) {
        self.rows.put(&key::REGIONS, regions.encode().into());
        self.regions = regions;
    }
}
