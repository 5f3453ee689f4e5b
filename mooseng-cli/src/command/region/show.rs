//! `mooseng region list` and `status`.

use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use crate::admin::{self, RegionSettings, RegionStatus};
use crate::exit::Exit;
use crate::{Target, output};

const NO_REGIONS: &str = "the cluster has no regions; docs/regions.md shows how to stretch it";

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct ListJson<'a> {
    schema: u32,
    #[serde(flatten)]
    settings: &'a RegionSettings,
    regions: Vec<Listed<'a>>,
}

#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    holds_data: bool,
    masters: &'a [String],
    servers: u32,
}

#[derive(Serialize)]
struct StatusJson<'a> {
    schema: u32,
    #[serde(flatten)]
    status: &'a RegionStatus,
}

pub(super) fn list(target: &Target, args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let status = admin::region_status(&admin::masters(target)?)?;
    let regions = status.regions.iter().map(|region| Listed {
        name: &region.name,
        holds_data: region.holds_data,
        masters: &region.masters,
        servers: region.servers,
    });
    if args.json {
        output::json(&ListJson { schema: 1, settings: &status.settings, regions: regions.collect() })?;
    } else if status.regions.is_empty() {
        output::note(NO_REGIONS);
    } else {
        let row = |listed: Listed<'_>| {
            let masters = output::name(&listed.masters.join(","));
            vec![listed.name.to_owned(), holds(listed.holds_data), masters, listed.servers.to_string()]
        };
        output::table(&["REGION", "DATA", "MASTERS", "CHUNKSERVERS"], &regions.map(row).collect::<Vec<_>>());
        output::line("");
        output::line(&describe_settings(&status.settings));
    }
    Ok(exit(&status))
}

pub(super) fn status(target: &Target, args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let status = admin::region_status(&admin::masters(target)?)?;
    if args.json {
        output::json(&StatusJson { schema: 1, status: &status })?;
    } else if status.regions.is_empty() {
        output::note(NO_REGIONS);
    } else {
        print(&status);
    }
    Ok(exit(&status))
}

fn exit(status: &RegionStatus) -> ExitCode {
    if status.from_leader {
        return ExitCode::SUCCESS;
    }
    output::note("no leader is reachable, so this status may be out of date");
    Exit::NoLeader.into()
}

fn print(status: &RegionStatus) {
    output::line(&describe_state(status));
    output::line(&describe_settings(&status.settings));
    output::line("");
    let rows = status.regions.iter().map(|region| {
        let is = |name: &Option<String>| name.as_ref() == Some(&region.name);
        let roles = [(is(&status.leader_region), "leader"), (is(&status.degraded), "left out")];
        let roles: Vec<&str> = roles.into_iter().filter_map(|(has, role)| has.then_some(role)).collect();
        vec![
            region.name.clone(),
            holds(region.holds_data),
            format!("{} of {}", region.voters_reachable, region.voters),
            format!("{} of {}", region.servers_up, region.servers),
            roles.join(", "),
        ]
    });
    output::table(&["REGION", "DATA", "VOTERS UP", "CHUNKSERVERS UP", "ROLE"], &rows.collect::<Vec<_>>());
    if !status.links.is_empty() {
        let ms = |us: Option<f64>| us.map_or_else(|| "-".to_owned(), |us| format!("{:.1} ms", us / 1e3));
        let rows = status.links.iter().map(|link| {
            let rtt = ms(link.rtt_us.map(|us| us as f64));
            let skew = ms(link.clock_skew_us.map(|us| us as f64));
            vec![output::name(&link.from), output::name(&link.to), link.state.to_owned(), rtt, skew]
        });
        output::line("");
        output::table(&["FROM", "TO", "LINK", "ROUND TRIP", "CLOCK SKEW"], &rows.collect::<Vec<_>>());
    }
    if !status.findings.is_empty() {
        output::line("");
    }
    for finding in &status.findings {
        output::line(&format!("{}: {}", finding.severity, output::name(&finding.message)));
        output::line(&format!("    {}", output::name(&finding.action)));
    }
}

fn holds(holds_data: bool) -> String {
    if holds_data { "yes" } else { "no" }.to_owned()
}

/// The state, and what it means for the data.
pub(super) fn describe_state(status: &RegionStatus) -> String {
    let silent = status
        .regions
        .iter()
        .find(|region| region.holds_data && region.servers > 0 && region.servers_up == 0);
    if let Some(region) = silent
        && status.degraded.is_none()
    {
        return format!("{}, but {} is unreachable and not yet declared lost", status.state, region.name);
    }
    let meaning = match (status.state, &status.degraded) {
        (_, Some(region)) => {
            let by = if status.by_operator { "an operator" } else { "the leader" };
            format!("{by} has declared {region} lost, and writes go on without it")
        }
        ("protected", _) => "no synced data depends on one region".to_owned(),
        ("recovering", _) => {
            "new writes survive the loss of any region; older chunks are being checked".to_owned()
        }
        _ => "fewer than two regions hold data".to_owned(),
    };
    let exposed = status.exposed_chunks.filter(|count| *count > 0);
    let exposed = exposed.map(|count| format!("; {count} chunks depend on one region")).unwrap_or_default();
    format!("{}: {meaning}{exposed}", status.state)
}

fn describe_settings(settings: &RegionSettings) -> String {
    let RegionSettings { preferred, rtt_max_ms, on_region_loss } = settings;
    let preferred = preferred.as_deref().unwrap_or("none");
    format!("preferred region {preferred}, rtt_max {rtt_max_ms}ms, on_region_loss {on_region_loss}")
}
