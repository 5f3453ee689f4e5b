//! `mooseng link`: cuts and restores the links between the regions of a cluster that `mooseng up --regions` runs.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use mooseng_env::{Clock as _, SystemClock};

use crate::layout::Layout;
use crate::layout::links::{self, Action, Reply, Request};
use crate::{Target, output};

/// How long a restarted mount may take to appear.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Link subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum LinkCommand {
    /// Show the links, and the daemons of each region
    List(Format),
    /// Silently drop all traffic between two regions, or between one region and all others
    Cut(CutArgs),
    /// Restore a link; or restore a region, or everything, and restart its dead daemons
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Format {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CutArgs {
    /// The region at one end
    region: String,
    /// The region at the other end [default: all others]
    other: Option<String>,
    /// Drop only what REGION sends
    #[arg(long)]
    one_way: bool,
    /// Also kill the region's masters, chunkservers and mount
    #[arg(long, conflicts_with_all = ["other", "one_way"])]
    kill: bool,
    #[command(flatten)]
    format: Format,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The region at one end [default: all]
    region: Option<String>,
    /// The region at the other end [default: all others]
    other: Option<String>,
    /// Restore only what REGION sends
    #[arg(long, requires = "region")]
    one_way: bool,
    #[command(flatten)]
    format: Format,
}

pub(crate) fn run(target: &Target, command: &LinkCommand) -> anyhow::Result<ExitCode> {
    let data = target.data.as_deref().context(
        "`link` controls a cluster that `mooseng up --regions` runs: run it in the same directory, or name the cluster with --data DIR (or MOOSENG_DATA)",
    )?;
    ensure!(
        Layout::load(data)?.is_some_and(|layout| layout.regions.is_some()),
        "{} holds no cluster with regions: create one with `mooseng up --regions 3 --data DIR`",
        data.display()
    );
    let (request, format) = match command {
        LinkCommand::List(format) => (list(), format),
        LinkCommand::Cut(CutArgs { region, other, one_way, kill, format }) => {
            let action = if *kill { Action::Kill } else { Action::Cut };
            (
                Request { action, region: Some(region.clone()), other: other.clone(), one_way: *one_way },
                format,
            )
        }
        LinkCommand::Restore(RestoreArgs { region, other, one_way, format }) => {
            let region = region.clone();
            let other = other.clone();
            (Request { action: Action::Restore, region, other, one_way: *one_way }, format)
        }
    };
    let reply = links::call(data, &request)?;
    wait_for_mounts(data, &reply)?;
    if format.json {
        output::json(&reply)?;
    } else {
        print(&reply);
    }
    Ok(ExitCode::SUCCESS)
}

fn list() -> Request {
    Request { action: Action::List, region: None, other: None, one_way: false }
}

/// Until a restarted mount appears, files written to its mount point would land on the local disk.
fn wait_for_mounts(data: &Path, reply: &Reply) -> anyhow::Result<()> {
    let clock = SystemClock::default();
    for region in reply.regions.iter().filter(|region| reply.started.contains(&region.mount)) {
        while mooseng_client::mount_source(&region.mount_point).is_none() {
            let regions = links::call(data, &list())?.regions;
            ensure!(
                clock.monotonic() < MOUNT_TIMEOUT
                    && regions.iter().any(|known| known.running.contains(&region.mount)),
                "the links are restored, but {} is not mounted; see {}/log/{}.log",
                region.mount_point.display(),
                data.display(),
                region.mount
            );
            clock.sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

fn print(reply: &Reply) {
    for (what, names) in [("killed", &reply.killed), ("started", &reply.started)] {
        if !names.is_empty() {
            output::note(&format!("{what} {}", names.join(", ")));
        }
    }
    let delay = format!("{} ms", f64::from(reply.rtt_ms) / 2.0);
    let row = |link: &links::Link| {
        vec![link.from.clone(), link.to.clone(), if link.cut { "cut" } else { "up" }.into(), delay.clone()]
    };
    output::table(&["FROM", "TO", "STATE", "DELAY"], &reply.links.iter().map(row).collect::<Vec<_>>());
    output::line("");
    let names = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
    let row = |region: &links::RegionDaemons| {
        vec![region.name.clone(), names(&region.running), names(&region.stopped)]
    };
    output::table(&["REGION", "RUNNING", "STOPPED"], &reply.regions.iter().map(row).collect::<Vec<_>>());
}
