//! `mooseng disk readonly`, `remove` and `enable`.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::{Disk, Which, find, look_up, say};
use crate::Target;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    which: Which,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    which: Which,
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
    let (masters, status, disk) = look_up(target, &args.which)?;
    let server = status.find_server(&args.which.server)?;
    say(&masters, server, &disk, state, false)?;
    let disk = find(&masters, server, &args.which)?;
    tell(args.json, false, &disk, &format!("{} of {} is {}", disk.disk, disk.name, disk.words()))
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let (masters, status, disk) = look_up(target, &args.which)?;
    let server = status.find_server(&args.which.server)?;
    if args.dry_run {
        let text = match disk.copies {
            0 => format!("{} has no copies", disk.disk),
            copies if disk.state == "failed" => {
                format!("{} had {copies} copies, which are made again already", disk.disk)
            }
            copies => format!(
                "{copies} copies would be given up: mooseng disk drain {} {} makes them elsewhere first",
                disk.name, disk.disk
            ),
        };
        return tell(args.json, true, &disk, &text);
    }
    say(&masters, server, &disk, pb::DiskState::Removed, args.force)?;
    let disk = find(&masters, server, &args.which)?;
    let text = format!(
        "{0} can be pulled; when another disk is mounted there: mooseng disk enable {1} {0}",
        disk.disk, disk.name
    );
    tell(args.json, false, &disk, &text)
}

fn tell(json: bool, dry_run: bool, disk: &Disk, text: &str) -> anyhow::Result<ExitCode> {
    if json {
        output::json(&Json { schema: 1, dry_run, disk })?;
    } else {
        output::line(text);
    }
    Ok(ExitCode::SUCCESS)
}
