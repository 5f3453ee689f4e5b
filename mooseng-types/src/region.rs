//! Regions: the sites over which one cluster is stretched, so that it survives the loss of any one.

use std::fmt;
use std::time::Duration;

/// Maximum number of regions in a cluster.
pub const REGIONS_MAX: usize = 16;
/// Maximum length of a region's name in bytes.
pub const REGION_NAME_MAX: usize = 63;
/// The longest supported round-trip time between two regions.
pub const RTT_MAX: Duration = Duration::from_millis(300);

/// One region of a cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Region {
    /// The name that its masters, chunkservers and mounts have in their configuration.
    pub name: String,
    /// Whether it stores chunks. Otherwise it only hosts a voter.
    pub holds_data: bool,
}

/// Who declares a region lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LossPolicy {
    /// The leader, after a few seconds.
    #[default]
    Auto,
    /// Only an operator. Writers wait until then.
    Wait,
}

/// What an operator has configured. Without regions, the cluster has a single site.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RegionLayout {
    /// The regions, sorted by name.
    pub regions: Vec<Region>,
    /// The region in which the leader should run.
    pub preferred: Option<String>,
    /// The longest round-trip time between two regions, in whole milliseconds. All timers derive from it.
    pub rtt_max: Duration,
    /// Who declares a region lost.
    pub on_region_loss: LossPolicy,
}

/// Whether synced data survives the loss of a region. A cluster has one state, so at most one region is ever left out.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum RegionState {
    /// No synced byte depends on one region.
    #[default]
    Protected,
    /// Writes may leave out one region.
    Degraded {
        /// That region.
        region: String,
        /// Whether an operator declared the loss.
        by_operator: bool,
    },
    /// New writes survive the loss of any region, but older chunks may not yet.
    Recovering,
}

/// An invalid region name or layout.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegionError {
    /// The name has the wrong form.
    #[error(
        "{0:?} is not a valid region name: use 1 to 63 letters, digits, -, _ and ., starting with a letter or digit"
    )]
    Name(String),
    /// More than [`REGIONS_MAX`] regions.
    #[error("{0} regions: a cluster has at most 16")]
    TooMany(usize),
    /// The regions are not sorted, or a name is repeated.
    #[error("the regions must be sorted by name, without duplicates")]
    Order,
    /// The preferred region is not in the list.
    #[error("the preferred region {0:?} is not a region of the cluster: add it, or prefer another")]
    Preferred(String),
    /// The round-trip time is above [`RTT_MAX`], or not in whole milliseconds.
    #[error("a round-trip time of {0:?} is not supported: give whole milliseconds, at most 300ms")]
    Rtt(Duration),
}

/// Checks the form of a region's name.
///
/// # Errors
///
/// [`RegionError::Name`] if it is empty, too long, or has other characters than ASCII letters, digits, `-`, `_` and `.`.
pub fn check_name(name: &str) -> Result<(), RegionError> {
    let is_valid = name.len() <= REGION_NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_valid { Ok(()) } else { Err(RegionError::Name(name.chars().take(REGION_NAME_MAX + 1).collect())) }
}

impl RegionLayout {
    /// Checks the form of the layout. Whether the cluster's nodes can satisfy it is the leader's decision.
    ///
    /// # Errors
    ///
    /// [`RegionError`] with the first problem.
    pub fn check(&self) -> Result<(), RegionError> {
        if self.regions.len() > REGIONS_MAX {
            return Err(RegionError::TooMany(self.regions.len()));
        }
        for region in &self.regions {
            check_name(&region.name)?;
        }
        if !self.regions.is_sorted_by(|one, next| one.name < next.name) {
            return Err(RegionError::Order);
        }
        if let Some(preferred) = self.preferred.as_ref().filter(|name| self.get(name).is_none()) {
            return Err(RegionError::Preferred(preferred.chars().take(REGION_NAME_MAX + 1).collect()));
        }
        if self.rtt_max > RTT_MAX || !self.rtt_max.subsec_nanos().is_multiple_of(1_000_000) {
            return Err(RegionError::Rtt(self.rtt_max));
        }
        Ok(())
    }

    /// Returns the region with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Region> {
        self.regions.iter().find(|region| region.name == name)
    }

    /// Whether this region is listed and stores chunks.
    #[must_use]
    pub fn holds_data(&self, name: &str) -> bool {
        self.get(name).is_some_and(|region| region.holds_data)
    }

    /// Returns the names of the regions that store chunks.
    pub fn data_regions(&self) -> impl Iterator<Item = &str> + Clone {
        self.regions.iter().filter(|region| region.holds_data).map(|region| region.name.as_str())
    }

    /// Whether data can survive the loss of a region, which takes two regions that store chunks.
    #[must_use]
    pub fn protects_data(&self) -> bool {
        self.data_regions().nth(1).is_some()
    }
}

impl RegionState {
    /// Returns the region that writes may leave out.
    #[must_use]
    pub fn degraded(&self) -> Option<&str> {
        match self {
            Self::Degraded { region, .. } => Some(region),
            Self::Protected | Self::Recovering => None,
        }
    }
}

impl fmt::Display for RegionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Protected => f.write_str("protected"),
            Self::Degraded { region, .. } => write!(f, "degraded ({region})"),
            Self::Recovering => f.write_str("recovering"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(names: &[&str]) -> RegionLayout {
        let region = |name: &&str| Region { name: (*name).into(), holds_data: *name != "c" };
        RegionLayout { regions: names.iter().map(region).collect(), ..RegionLayout::default() }
    }

    #[test]
    fn names_are_plain_words() {
        for good in ["a", "eu-west-1", "DC2", "1", "x.y_z", &"x".repeat(63)] {
            assert_eq!(check_name(good), Ok(()));
        }
        for bad in ["", "-a", ".", "a b", "a|b", "a/b", "a\n", "\u{e9}", &"x".repeat(64)] {
            assert!(matches!(check_name(bad), Err(RegionError::Name(_))), "{bad}");
        }
    }

    #[test]
    fn malformed_layouts_are_refused() {
        let good = layout(&["a", "b", "c"]);
        assert_eq!(RegionLayout { rtt_max: RTT_MAX, ..good.clone() }.check(), Ok(()));
        assert_eq!(layout(&["b", "a"]).check(), Err(RegionError::Order));
        assert_eq!(layout(&["a", "a"]).check(), Err(RegionError::Order));
        assert_eq!(layout(&["a"; 17]).check(), Err(RegionError::TooMany(17)));
        let preferred = Some("d".into());
        assert_eq!(
            RegionLayout { preferred, ..good.clone() }.check(),
            Err(RegionError::Preferred("d".into()))
        );
        for rtt_max in [Duration::from_millis(301), Duration::from_micros(1500)] {
            assert_eq!(RegionLayout { rtt_max, ..good.clone() }.check(), Err(RegionError::Rtt(rtt_max)));
        }
    }

    #[test]
    fn protection_takes_two_data_regions() {
        assert!(layout(&["a", "b"]).protects_data());
        assert!(!layout(&["a", "c"]).protects_data() && !layout(&[]).protects_data());
    }
}
