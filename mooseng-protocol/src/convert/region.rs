//! Conversions of the messages that describe regions.

use std::time::Duration;

use mooseng_types::{LossPolicy, RTT_MAX, Region, RegionLayout, RegionState};

use crate::pb;

impl pb::RegionMap {
    /// Returns the round-trip time from which timers derive, at most [`RTT_MAX`].
    #[must_use]
    pub fn rtt_max(&self) -> Duration {
        Duration::from_millis(self.rtt_max_ms.into()).min(RTT_MAX)
    }
}

impl pb::RegionState {
    /// Returns the wire form of a cluster's state.
    #[must_use]
    pub fn of(layout: &RegionLayout, state: &RegionState) -> Self {
        match state {
            _ if !layout.protects_data() => Self::Unprotected,
            RegionState::Protected => Self::Protected,
            RegionState::Degraded { .. } => Self::Degraded,
            RegionState::Recovering => Self::Recovering,
        }
    }
}

impl From<&Region> for pb::Region {
    fn from(region: &Region) -> Self {
        Self { name: region.name.clone(), holds_data: region.holds_data }
    }
}

impl From<LossPolicy> for pb::LossPolicy {
    fn from(policy: LossPolicy) -> Self {
        match policy {
            LossPolicy::Auto => Self::Auto,
            LossPolicy::Wait => Self::Wait,
        }
    }
}

impl From<pb::LossPolicy> for LossPolicy {
    fn from(policy: pb::LossPolicy) -> Self {
        match policy {
            pb::LossPolicy::Auto => Self::Auto,
            pb::LossPolicy::Wait => Self::Wait,
        }
    }
}
