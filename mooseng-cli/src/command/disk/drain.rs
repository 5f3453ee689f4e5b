//! `mooseng disk drain`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use serde::Serialize;

use super::{Disk, DiskSelector, disks, find, look_up, set_state};
use crate::Target;
use crate::output::{self, Progress};

/// The progress polling interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// Polls without progress before a notice. A busy chunk moves after 30 s.
const POLLS_UNTIL_NOTE: u64 = 60;

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    selector: DiskSelector,
    /// Show how many copies would move and where, without changing anything
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Wait until the disk can be pulled
    #[arg(long)]
    wait: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    dry_run: bool,
    /// Copies on the disk when the drain began.
    copies: u64,
    disk: &'a Disk,
}

pub(super) fn run(target: &Target, args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let (masters, status, before) = look_up(target, &args.selector)?;
    let server = status.find_server(&args.selector.server)?;
    let mut disk = before.clone();
    if !args.dry_run {
        set_state(&masters, server, &disk, pb::DiskState::Draining, false)?;
        disk = if args.wait {
            wait(|| find(&masters, server, &args.selector))?
        } else {
            find(&masters, server, &args.selector)?
        };
    }
    if args.json {
        output::json(&Json { schema: 1, dry_run: args.dry_run, copies: before.copies, disk: &disk })?;
        return Ok(ExitCode::SUCCESS);
    }
    let Disk { name, disk: path, .. } = &disk;
    let name = output::name(name);
    let shown = output::name(path);
    if args.dry_run {
        let others = disks(&masters, server)?;
        let writable = others.iter().filter(|disk| disk.disk != *path && disk.state == "read-write");
        let free_bytes = writable.map(|disk| disk.free_bytes).fold(0, u64::saturating_add);
        output::line(&format!(
            "{} copies would move to other disks of {name} ({} free), and then to other servers",
            before.copies,
            output::bytes(free_bytes)
        ));
    } else if disk.safe_to_pull {
        output::line(&format!(
            "{shown} is drained: safe to pull now, after `mooseng disk remove {name} {shown}`"
        ));
    } else {
        output::line(&format!(
            "{shown} is draining, {} copies left; `mooseng disk list` shows when it can be pulled",
            disk.copies
        ))
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until the disk is safe to pull.
pub(super) fn wait(query: impl Fn() -> anyhow::Result<Disk>) -> anyhow::Result<Disk> {
    let clock = SystemClock::default();
    let mut progress = Progress::new("draining", "copies");
    let mut initial_copies = None;
    let mut last_copies = 0;
    let mut polls_without_progress = 0;
    loop {
        let disk = query()?;
        if disk.state != "draining" {
            bail!("{} is no longer draining; its state is {}", disk.disk, disk.describe_state());
        }
        if disk.safe_to_pull {
            return Ok(disk);
        }
        // A disk without known copies is unsafe to pull only if it has containers that could not be loaded.
        if disk.copies == 0 {
            bail!("{} still has containers that are not loaded: see `mooseng health`", disk.disk);
        }
        let total = *initial_copies.get_or_insert(disk.copies);
        progress.update(total.saturating_sub(disk.copies), Some(total));
        polls_without_progress = if disk.copies == last_copies { polls_without_progress + 1 } else { 0 };
        last_copies = disk.copies;
        if polls_without_progress == POLLS_UNTIL_NOTE {
            output::note(
                "the drain makes no progress; it needs a leader and space on other disks: see `mooseng status`",
            );
        }
        clock.sleep(INTERVAL);
    }
}
