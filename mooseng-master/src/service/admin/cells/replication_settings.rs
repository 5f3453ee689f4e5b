//! Applies a request to the settings of a mirror's or member's replication.

use std::time::Duration;

use mooseng_meta::MirrorSettings;
use mooseng_protocol::status::CallError;
use mooseng_types::{size, time};

use crate::service::decoding::rejected;

pub(super) fn changed(
    old: MirrorSettings,
    limit: Option<u64>,
    interval_ms: Option<u64>,
) -> Result<MirrorSettings, CallError> {
    let new = MirrorSettings {
        bandwidth_limit: limit.unwrap_or(old.bandwidth_limit),
        interval: interval_ms.map_or(old.interval, Duration::from_millis),
    };
    if new.is_valid() {
        return Ok(new);
    }
    let (least, most) = MirrorSettings::INTERVALS.into_inner();
    rejected(if MirrorSettings::INTERVALS.contains(&new.interval) {
        format!(
            "the bandwidth must be at least {}, or 0 for no limit",
            size::show(MirrorSettings::BANDWIDTH_MIN)
        )
    } else {
        format!("the interval must be between {} and {}", time::show(least), time::show(most))
    })
}
