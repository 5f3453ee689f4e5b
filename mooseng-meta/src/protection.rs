//! The rule that no synced byte depends on one region.

use mooseng_types::{Code, RegionLayout, RegionState};

use crate::regions::Regions;

/// The rule of a cluster in which at least two regions hold data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protection<'a> {
    /// The regions.
    pub layout: &'a RegionLayout,
    /// How far the rule holds now.
    pub state: &'a RegionState,
}

impl Regions {
    /// Returns the rule, or `None` if fewer than two regions hold data.
    #[must_use]
    pub fn protection(&self) -> Option<Protection<'_>> {
        self.layout.protects_data().then_some(Protection { layout: &self.layout, state: &self.state })
    }
}

impl Protection<'_> {
    /// Whether the rule holds without exception.
    #[must_use]
    pub fn is_protected(self) -> bool {
        *self.state == RegionState::Protected
    }

    /// Whether `needed` replicas remain after the loss of any one region, given the region of each replica. A replica
    /// outside the data regions does not count, because it may be anywhere.
    #[must_use]
    pub fn survives<'r>(self, regions: impl IntoIterator<Item = &'r str>, needed: usize) -> bool {
        let counted: Vec<&str> = regions.into_iter().filter(|name| self.layout.holds_data(name)).collect();
        let outside = |lost: &str| counted.iter().filter(|region| **region != lost).count();
        self.layout.data_regions().all(|lost| outside(lost) >= needed)
    }

    /// Whether the shards of this code can be spread so that no region holds more of them than the code has parity
    /// shards.
    #[must_use]
    pub fn fits(self, code: Code) -> bool {
        self.layout.data_regions().count() * usize::from(code.parity()) >= usize::from(code.shards())
    }
}
