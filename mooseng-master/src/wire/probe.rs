//! Converts the probes that measure the links between masters.

use std::time::Duration;

use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_types::TimeNs;
use mooseng_types::region::check_name;

use crate::multiregion::region_manager::{LinkReport, Probe, REPORTS_MAX};

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

pub(super) fn to_wire(probe: Probe) -> pb::LinkProbe {
    let link = |link: LinkReport| pb::LinkReport {
        from: link.from,
        silent_us: micros(link.silent),
        rtt_us: link.rtt.map(micros),
        skew_us: link.skew_ns.map(|ns| ns / 1000),
    };
    pb::LinkProbe {
        from: probe.from,
        region: probe.region,
        sent_us: micros(probe.sent),
        wall_ns: probe.wall.raw(),
        disk_total_bytes: probe.disk_space.0,
        disk_free_bytes: probe.disk_space.1,
        echo_us: probe.echo.map(|(sent, _)| micros(sent)),
        held_us: probe.echo.map_or(0, |(_, held)| micros(held)),
        links: probe.links.into_iter().map(link).collect(),
    }
}

pub(super) fn read(probe: pb::LinkProbe) -> Result<Probe, BadMessage> {
    if probe.links.len() > REPORTS_MAX || (!probe.region.is_empty() && check_name(&probe.region).is_err()) {
        return Err(BadMessage { field: "probe" });
    }
    let link = |link: pb::LinkReport| LinkReport {
        from: link.from,
        silent: Duration::from_micros(link.silent_us),
        rtt: link.rtt_us.map(Duration::from_micros),
        skew_ns: link.skew_us.map(|us| us.saturating_mul(1000)),
    };
    Ok(Probe {
        from: probe.from,
        region: probe.region,
        sent: Duration::from_micros(probe.sent_us),
        wall: TimeNs::from_raw(probe.wall_ns),
        disk_space: (probe.disk_total_bytes, probe.disk_free_bytes),
        echo: probe.echo_us.map(|sent| (Duration::from_micros(sent), Duration::from_micros(probe.held_us))),
        links: probe.links.into_iter().map(link).collect(),
    })
}
