//! Registers the regions of `up` with its masters.

use anyhow::Context as _;
use mooseng_protocol::pb;

use crate::admin::{self, Masters};
use crate::layout::Regions;

/// Adds the regions to a cluster that has none, and returns whether it did. An administrator's later changes stay,
/// except for `rtt_max` if the command line gives a round-trip time.
pub(super) fn register(masters: &Masters, regions: &Regions, sets_rtt: bool) -> anyhow::Result<bool> {
    let is_new = admin::region_status(masters)?.regions.is_empty();
    if is_new || sets_rtt {
        let region = |(number, name): (u8, &String)| pb::Region {
            name: name.clone(),
            holds_data: number <= regions.data_count(),
        };
        let request = pb::ChangeRegionsRequest {
            add: if is_new { (1..).zip(&regions.names).map(region).collect() } else { Vec::new() },
            rtt_max_ms: Some(regions.rtt_ms),
            ..Default::default()
        };
        admin::call_leader(masters, &request).context("set up the regions")?;
    }
    Ok(is_new)
}

/// Returns why the regions are not protected yet, or `None` once they are.
pub(super) fn missing_protection(masters: &Masters) -> Option<String> {
    match admin::region_status(masters) {
        Ok(status) => (status.state != "protected").then(|| format!("the regions are {}", status.state)),
        Err(error) => Some(format!("{error:#}")),
    }
}
