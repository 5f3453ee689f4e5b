//! *At most one region is left out* (see docs/design/regions.md). Chunks written while a region is Degraded may lack it,
//! so the only way out of that state is Recovering: neither Protected nor another region's loss may follow directly.

use mooseng_meta::Regions;
use mooseng_types::RegionState;

/// Compares the regions after an entry with those after an earlier one. Each change raises the generation by one.
pub(crate) fn one_region_degraded(before: &Regions, after: &Regions) -> Option<String> {
    let lost = before.state.degraded()?;
    let may_have_recovered =
        after.state == RegionState::Recovering || after.generation > before.generation + 1;
    (!may_have_recovered && after.state.degraded() != Some(lost)).then(|| {
        format!(
            "one_region_degraded: the cluster went from {} to {} without recovering",
            before.state, after.state
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recovering_follows_degraded() {
        let degraded = |region: &str| RegionState::Degraded { region: region.into(), by_operator: false };
        let at = |generation, state| Regions { state, generation, ..Regions::default() };
        let follows = |after| one_region_degraded(&at(5, degraded("east")), &after).is_none();
        assert!(follows(at(6, degraded("east"))) && follows(at(6, RegionState::Recovering)));
        assert!(follows(at(7, degraded("west"))), "two entries were applied in one batch");
        assert!(!follows(at(6, degraded("west"))) && !follows(at(6, RegionState::Protected)));
        assert!(!follows(at(4, RegionState::Protected)), "the declaration was lost");
    }
}
