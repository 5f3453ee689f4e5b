//! The `mooseng region` commands that change something. Each is one request, which the leader checks as a whole.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::{ArgGroup, Args, ValueEnum};
use mooseng_protocol::pb;
use mooseng_types::region::check_name;
use serde::Serialize;

use super::show::describe_state;
use crate::admin::{self, Masters, RegionStatus};
use crate::{Target, output, rtt};

#[derive(Debug, Args)]
struct Common {
    /// Check the change and show what it would do, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Settings {
    /// The longest round-trip time between two regions, up to 300ms; all timers derive from it
    #[arg(long, value_name = "TIME", value_parser = rtt::parse_ms, allow_hyphen_values = true)]
    rtt_max: Option<u32>,
    /// Who declares a region lost
    #[arg(long, value_enum, ignore_case = true, value_name = "POLICY")]
    on_region_loss: Option<Policy>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Policy {
    /// The leader, after a few seconds
    Auto,
    /// Only `mooseng region failover`; writers wait until then
    Wait,
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Regions that hold data
    #[arg(value_name = "REGION", value_delimiter = ',', required_unless_present = "tiebreaker")]
    regions: Vec<String>,
    /// A region that has a master but no chunkservers
    #[arg(long, value_name = "REGION", value_delimiter = ',')]
    tiebreaker: Vec<String>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The regions to remove
    #[arg(value_name = "REGION", value_delimiter = ',', required = true)]
    regions: Vec<String>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct PreferArgs {
    /// The region in which the leader should run
    #[arg(required_unless_present = "none")]
    region: Option<String>,
    /// Prefer no region
    #[arg(long, conflicts_with = "region")]
    none: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").args(["rtt_max", "on_region_loss"]).required(true).multiple(true)))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct LossArgs {
    /// The lost region
    region: String,
    #[command(flatten)]
    common: Common,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    dry_run: bool,
    done: &'a [String],
    #[serde(flatten)]
    status: &'a RegionStatus,
}

impl Settings {
    fn request(&self) -> pb::ChangeRegionsRequest {
        let policy = self.on_region_loss.map(|policy| match policy {
            Policy::Auto => pb::LossPolicy::Auto,
            Policy::Wait => pb::LossPolicy::Wait,
        });
        pb::ChangeRegionsRequest {
            rtt_max_ms: self.rtt_max,
            on_region_loss: policy.map(i32::from),
            ..Default::default()
        }
    }
}

pub(super) fn add(target: &Target, args: &AddArgs) -> anyhow::Result<ExitCode> {
    for name in args.regions.iter().chain(&args.tiebreaker) {
        check_name(name.trim())?;
    }
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let mut known = listed(&masters)?;
    ensure!(
        !known.is_empty() || args.settings.rtt_max.is_some(),
        "the first regions need --rtt-max, the longest round-trip time between two regions, such as 100ms"
    );
    known.extend(status.masters.iter().map(|master| master.region.clone()));
    known.extend(status.servers.iter().map(|server| server.region.clone()));
    let named =
        args.regions.iter().map(|name| (name, true)).chain(args.tiebreaker.iter().map(|name| (name, false)));
    let mut request = args.settings.request();
    for (name, holds_data) in named {
        let name = resolve(&known, name).unwrap_or_else(|| name.trim().to_owned());
        ensure!(request.add.iter().all(|added| added.name != name), "the region {name} is named twice");
        request.add.push(pb::Region { name, holds_data });
    }
    send(&admin::with_discovered(masters, &status), request, &args.common)
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let known = listed(&masters)?;
    let remove = args.regions.iter().map(|name| find(&known, name)).collect::<anyhow::Result<_>>()?;
    send(&masters, pb::ChangeRegionsRequest { remove, ..args.settings.request() }, &args.common)
}

pub(super) fn prefer(target: &Target, args: &PreferArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let region = args.region.as_ref().map(|name| find(&listed(&masters)?, name)).transpose()?;
    // An empty name removes the preference.
    let preferred = Some(region.unwrap_or_default());
    send(&masters, pb::ChangeRegionsRequest { preferred, ..Default::default() }, &args.common)
}

pub(super) fn set(target: &Target, args: &SetArgs) -> anyhow::Result<ExitCode> {
    send(&admin::masters(target)?, args.settings.request(), &args.common)
}

pub(super) fn failover(target: &Target, args: &LossArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let failover = Some(find(&listed(&masters)?, &args.region)?);
    send(&masters, pb::ChangeRegionsRequest { failover, ..Default::default() }, &args.common)
}

pub(super) fn failback(target: &Target, args: &LossArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let failback = Some(find(&listed(&masters)?, &args.region)?);
    send(&masters, pb::ChangeRegionsRequest { failback, ..Default::default() }, &args.common)
}

fn send(masters: &Masters, request: pb::ChangeRegionsRequest, common: &Common) -> anyhow::Result<ExitCode> {
    let Common { dry_run, json } = *common;
    let mut reply = admin::call_leader(masters, &pb::ChangeRegionsRequest { dry_run, ..request })?;
    let done = std::mem::take(&mut reply.notes);
    let status = RegionStatus::from(reply);
    if json {
        output::json(&Json { schema: 1, dry_run, done: &done, status: &status })?;
        return Ok(ExitCode::SUCCESS);
    }
    let prefix = if dry_run { "dry run: " } else { "" };
    if done.is_empty() {
        output::line(&format!("{prefix}nothing to change"));
    }
    for note in &done {
        output::line(&format!("{prefix}{}", output::name(note)));
    }
    if !status.regions.is_empty() {
        output::line(&format!("{prefix}{}", describe_state(&status)));
    }
    for finding in &status.findings {
        output::note(&output::name(&format!(
            "{}: {}; {}",
            finding.severity, finding.message, finding.action
        )));
    }
    Ok(ExitCode::SUCCESS)
}

fn listed(masters: &Masters) -> anyhow::Result<BTreeSet<String>> {
    let mut status = admin::region_status(masters)?;
    if !status.from_leader {
        // This master's list may be outdated. Only a leader answers the next call, which therefore waits for an
        // election.
        admin::chunk_health(masters)?;
        status = admin::region_status(masters)?;
    }
    Ok(status.regions.into_iter().map(|region| region.name).collect())
}

/// Returns the known name that is equal to `typed`, or else the only one that differs from it in letter case.
fn resolve(known: &BTreeSet<String>, typed: &str) -> Option<String> {
    let typed = typed.trim();
    if let Some(name) = known.get(typed) {
        return Some(name.clone());
    }
    let mut similar = known.iter().filter(|name| name.eq_ignore_ascii_case(typed));
    match (similar.next(), similar.next()) {
        (Some(only), None) => Some(only.clone()),
        _ => None,
    }
}

fn find(known: &BTreeSet<String>, typed: &str) -> anyhow::Result<String> {
    ensure!(!known.is_empty(), "the cluster has no regions: add them with `mooseng region add REGION`");
    resolve(known, typed).with_context(|| {
        let names: Vec<&str> = known.iter().map(String::as_str).collect();
        format!("unknown region {typed:?}; the regions are {}", names.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letter_case_matters_only_between_similar_names() {
        let known = ["east", "DC", "dc"].map(str::to_owned).into();
        assert_eq!([" EAST", "DC", "dc"].map(|typed| find(&known, typed).unwrap()), ["east", "DC", "dc"]);
        for typed in ["Dc", "west", ""] {
            assert!(find(&known, typed).unwrap_err().to_string().contains("DC, dc, east"), "{typed}");
        }
    }
}
