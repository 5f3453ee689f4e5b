//! The replicated record of the cluster's regions.

use std::collections::BTreeMap;

use mooseng_types::{RegionLayout, RegionState};

/// Maximum number of masters whose region is recorded.
pub(crate) const PLACED_MASTERS_MAX: usize = 64;

/// The regions of a cluster, stored in the root cell.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Regions {
    /// What the operator has configured.
    pub layout: RegionLayout,
    /// Whether synced data survives the loss of a region. Meaningful only if [`RegionLayout::protects_data`].
    pub state: RegionState,
    /// Rises with every change of the layout or the state, and is 0 in a cluster that never had regions. A command
    /// names the generation on which it was decided, and is refused under any other.
    pub generation: u64,
    /// The region that each master has reported, by its configured number.
    pub masters: BTreeMap<u64, String>,
}

impl Regions {
    /// Whether the cluster has regions.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.layout.regions.is_empty()
    }

    /// Returns these regions with another layout. If the regions that hold data change, existing chunks must be checked.
    #[must_use]
    pub fn configured(&self, layout: RegionLayout, has_chunks: bool) -> Self {
        let state = match self.state.degraded() {
            // `Protected` is also the state of a cluster without regions.
            _ if layout.regions.is_empty() => RegionState::Protected,
            _ if !layout.protects_data() => RegionState::Recovering,
            // A degraded region that still holds data stays degraded.
            Some(region) if layout.holds_data(region) => self.state.clone(),
            _ if layout.data_regions().eq(self.layout.data_regions()) => self.state.clone(),
            _ if has_chunks => RegionState::Recovering,
            _ => RegionState::Protected,
        };
        Self { layout, state, generation: self.generation + 1, masters: self.masters.clone() }
    }

    /// Returns the region of the master with this number; empty if it has none.
    #[must_use]
    pub fn of_master(&self, number: u64) -> &str {
        self.masters.get(&number).map_or("", String::as_str)
    }
}
