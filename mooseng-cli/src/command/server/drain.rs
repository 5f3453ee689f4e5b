//! `mooseng server drain`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Cells, Masters};
use crate::exit::Exit;
use crate::output::{self, Progress};

/// The progress polling interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long `--wait` bears with a cell that does not answer; longer than any election.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Polls without progress before a notice.
const POLLS_UNTIL_NOTE: u64 = 60;

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Name or number of the chunkserver
    server: String,
    /// Cancel the drain so that the server receives copies again
    #[arg(long, conflicts_with_all = ["force", "wait"])]
    undo: bool,
    /// Start even if some copies have no destination
    #[arg(long)]
    force: bool,
    /// Show what would move and what prevents it, without changing anything
    #[arg(long, conflicts_with_all = ["undo", "wait"])]
    dry_run: bool,
    /// Wait until the server can be removed
    #[arg(long)]
    wait: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Drained<'a> {
    schema: u32,
    server: &'a str,
    mode: &'static str,
    dry_run: bool,
    /// Copies on the server when the drain began.
    copies: u64,
    warnings: Vec<String>,
    /// Whether no chunk counts a copy on it any more.
    safe_to_pull: bool,
}

pub(super) fn run(target: &Target, args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let server = status.find_server(&args.server)?;
    let masters = admin::with_discovered(masters, &status);
    let mode = if args.undo { pb::ServerMode::Normal } else { pb::ServerMode::Draining };
    let request = |dry_run| pb::SetServerModeRequest {
        server: server.id,
        mode: mode.into(),
        force: args.force,
        dry_run,
        ..Default::default()
    };
    let plan = admin::call_leader(&masters, &request(true))?;
    let mut safe = server.empty == Some(true);
    if !args.dry_run {
        admin::call_leader(&masters, &request(false))?;
        if let Ok(Some(why)) = silent_cells(&masters, &status)
            && !args.undo
        {
            output::note(&why);
        }
        if args.wait {
            wait(&masters, server.id)?;
            safe = true;
        }
    }
    let name = &server.name;
    if args.json {
        let mode = if args.undo { "normal" } else { "draining" };
        let copies = plan.copies;
        let dry_run = args.dry_run;
        let warnings = plan.warnings;
        let safe_to_pull = safe && !args.undo;
        let drained = Drained { schema: 1, server: name, mode, dry_run, copies, warnings, safe_to_pull };
        output::json(&drained)?;
        return Ok(ExitCode::SUCCESS);
    }
    let name = output::name(name);
    if args.undo {
        output::line(&format!("drain cancelled: {name} accepts new copies again"))
    } else if args.dry_run {
        output::line(&format!("{} copies of {name} would move to other servers", plan.copies));
        for warning in &plan.warnings {
            output::line(&format!("blocked: {warning}"));
        }
    } else if safe {
        output::line(&format!("{name} is drained: safe to pull now"))
    } else {
        output::line(&format!(
            "{name} is draining, {} copies left; `mooseng server list` shows when it can be removed",
            plan.copies
        ))
    }
    Ok(ExitCode::SUCCESS)
}

/// Names the cells without a leader, if any. Their copies on a server are unknown.
fn silent_cells(masters: &Masters, status: &admin::ClusterStatus) -> anyhow::Result<Option<String>> {
    let cells = Cells::new(masters, admin::map_after(masters, status)?);
    let names: Vec<String> = cells.silent().into_iter().map(|cell| cells.masters(cell).cell_name()).collect();
    Ok((!names.is_empty())
        .then(|| format!("the drain cannot finish without an answer from {}", names.join(", "))))
}

/// Waits until no chunk counts a copy on the server.
pub(crate) fn wait(masters: &Masters, id: u32) -> anyhow::Result<()> {
    let clock = SystemClock::default();
    let mut progress = Progress::new("draining", "copies");
    let mut initial_copies = None;
    let mut all_answered_at = Duration::ZERO;
    let mut last_copies = None;
    let mut polls_unchanged = 0;
    loop {
        let status = admin::cluster_status(masters)?;
        let Some(server) = status.servers.iter().find(|server| server.id == id) else {
            bail!("the server is no longer registered");
        };
        if server.mode != "draining" {
            bail!("the drain of {} was cancelled", output::name(&server.name));
        }
        if server.empty == Some(true) {
            return Ok(());
        }
        match silent_cells(masters, &status) {
            Ok(Some(why)) if clock.monotonic() > all_answered_at + SILENCE_MAX => {
                return Err(
                    Exit::NoLeader.error(anyhow!("{why}; the server is still draining: see mooseng health"))
                );
            }
            Ok(Some(_)) => {}
            // An error counts like an answer, so that an election in the root cell does not end the wait.
            Ok(None) | Err(_) => all_answered_at = clock.monotonic(),
        }
        if let Some(copies) = server.chunks {
            let total = *initial_copies.get_or_insert(copies);
            progress.update(total.saturating_sub(copies), Some(total));
        }
        polls_unchanged = if last_copies == server.chunks { polls_unchanged + 1 } else { 0 };
        last_copies = server.chunks;
        if polls_unchanged == POLLS_UNTIL_NOTE {
            output::note(
                "the drain makes no progress; it needs a leader and space on other chunkservers: see `mooseng status`",
            );
        }
        clock.sleep(INTERVAL);
    }
}
