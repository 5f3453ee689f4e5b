//! `mooseng disk readonly`, `remove` and `enable`.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::{Disk, DiskSelector, find, look_up, set_state};
use crate::Target;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    selector: DiskSelector,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    selector: DiskSelector,
    /// Remove the disk even if it may hold the only copies, which are lost unless it returns
    #[arg(long)]
    force: bool,
    /// Show what would be lost, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The disk's resulting state; its current state for a dry run.
#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    dry_run: bool,
    disk: &'a Disk,
}

pub(super) fn run(target: &Target, args: &SetArgs, state: pb::DiskState) -> anyhow::Result<ExitCode> {
    let (masters, status, disk) = look_up(target, &args.selector)?;
    let server = status.find_server(&args.selector.server)?;
    set_state(&masters, server, &disk, state, false)?;
    let disk = find(&masters, server, &args.selector)?;
    print_result(
        args.json,
        false,
        &disk,
        &format!("{} of {} is {}", disk.disk, disk.name, disk.describe_state()),
    )
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let (masters, status, disk) = look_up(target, &args.selector)?;
    let server = status.find_server(&args.selector.server)?;
    if args.dry_run {
        let text = match disk.copies {
            0 => format!("{} has no copies", disk.disk),
            copies if disk.state == "failed" => {
                format!("{} had {copies} copies, which are re-replicated automatically", disk.disk)
            }
            copies => format!(
                "{copies} copies would be lost; move them first with: mooseng disk drain {} {}",
                disk.name, disk.disk
            ),
        };
        return print_result(args.json, true, &disk, &text);
    }
    set_state(&masters, server, &disk, pb::DiskState::Removed, args.force)?;
    let disk = find(&masters, server, &args.selector)?;
    let text = format!(
        "{0} can be pulled; when another disk is mounted there, run on the machine of {1}: mooseng disk add {0}",
        disk.disk, disk.name
    );
    print_result(args.json, false, &disk, &text)
}

fn print_result(json: bool, dry_run: bool, disk: &Disk, text: &str) -> anyhow::Result<ExitCode> {
    if json {
        output::json(&Json { schema: 1, dry_run, disk })?;
    } else {
        output::line(&output::printable(text));
    }
    Ok(ExitCode::SUCCESS)
}
