//! `mooseng mirror promote`. The masters carry out a promotion by themselves once it is logged; the command only waits.
//!
//! In a *planned* promotion, the primary stops its writes and sends its last changes to the mirror. A *forced* one
//! needs only the mirror, which then has the primary's state as of its *recovery point*.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::{CellId, TimeNs, time};
use serde::Serialize;

use super::{MirrorArgs, shown};
use crate::admin::{self, Cells, Masters};
use crate::command::snapshot::schedule;
use crate::exit::Exit;
use crate::output::Progress;
use crate::{Target, output};

/// How long each step may take. It exceeds the time after which the masters abort a planned promotion.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    which: MirrorArgs,
    /// Promote without the primary. Changes after the mirror's recovery point stay behind in the old primary
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

#[derive(Serialize)]
struct Promoted<'a> {
    schema: u32,
    dry_run: bool,
    forced: bool,
    path: String,
    region: &'a str,
    cell: u32,
    generation: u64,
    recovery_point: Option<String>,
    recovery_point_age_ms: Option<u64>,
    notes: &'a [String],
}

pub(super) fn run(target: &Target, args: &PromoteArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let which = &args.which;
    let (junction, info) = which.find(&cells)?;
    let masters_of = |cell: u32| Ok::<_, anyhow::Error>(cells.masters(CellId::from_raw(cell.try_into()?)));
    let mirror = masters_of(info.cell)?;
    let primary = masters_of(junction.primary)?;
    let request = |dry_run| pb::PromoteRequest { cell: info.cell, force: args.force, dry_run };
    let title = format!("the cell in {}", output::printable(&info.region));

    let deciding = if args.force { &mirror } else { &primary };
    let mut reply = admin::call_leader(deciding, &request(true)).map_err(|error| match Exit::of(&error) {
        Exit::NoLeader if !args.force => {
            error.context("a planned promotion needs the primary: if it is lost, use --force")
        }
        _ => error,
    })?;
    // `is_primary` means that the mirror was already promoted before this request.
    let is_change = !reply.is_primary;
    if args.force && is_change && !which.json {
        output::line(&recovery_point(&reply));
        for note in &reply.notes {
            output::line(&output::printable(note));
        }
    }
    if !which.dry_run {
        if is_change && args.force && !args.yes {
            confirm(&title, &reply, which.json)?;
        } else if is_change && !args.force {
            catch_up(&primary, info.cell)?;
        }
        let started = admin::call_leader(deciding, &request(false))?;
        // If the promotion was already done, the reply has no recovery point, so that of the dry run is kept.
        reply = if started.is_primary {
            pb::PromoteReply { generation: started.generation, ..reply }
        } else {
            started
        };
        if !args.force {
            await_handover(&primary, info.cell)?;
        }
        await_takeover(&mirror, info.cell, reply.generation)?;
        if is_change
            && !args.force
            && let Err(error) = schedule::hand_over(&primary, &mirror)
        {
            output::note(&format!("set the snapshot schedules again: {error:#}"));
        }
    }
    if which.json {
        return output::json(&Promoted {
            schema: 1,
            dry_run: which.dry_run,
            forced: args.force,
            path: output::raw_name(&junction.path),
            region: &info.region,
            cell: info.cell,
            generation: reply.generation,
            recovery_point: reply.recovery_point_ns.map(|at| output::time(TimeNs::from_raw(at))),
            recovery_point_age_ms: reply.recovery_point_age_ms,
            notes: &reply.notes,
        });
    }
    let verb = match (is_change, which.dry_run) {
        (false, _) => "is already",
        (true, true) => "would become",
        (true, false) => "is now",
    };
    output::line(&format!(
        "{title} {verb} the primary of {} (generation {})",
        shown(junction),
        reply.generation
    ));
    Ok(())
}

fn recovery_point(reply: &pb::PromoteReply) -> String {
    let Some(at) = reply.recovery_point_ns else { return "recovery point: unknown".into() };
    let age = Duration::from_secs(reply.recovery_point_age_ms.unwrap_or(0).div_ceil(1000));
    format!("recovery point: {} ({} ago)", output::time(TimeNs::from_raw(at)), time::show(age))
}

fn confirm(title: &str, reply: &pb::PromoteReply, is_json: bool) -> anyhow::Result<()> {
    if is_json {
        output::note(&recovery_point(reply));
        for note in &reply.notes {
            output::note(&output::printable(note));
        }
    }
    if !std::io::stdin().is_terminal() {
        return Err(Exit::Usage
            .error(anyhow!("--force gives up the changes after the recovery point: confirm with --yes")));
    }
    output::note(&format!("make {title} the primary, without the later changes? [y/N]"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was changed");
    Ok(())
}

/// Repeats `is_done` until it holds. Returns false after [`TIMEOUT`].
fn poll(label: &str, mut is_done: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<bool> {
    let clock = SystemClock::default();
    let _progress = Progress::new(label, "");
    while !is_done()? {
        if clock.monotonic() >= TIMEOUT {
            return Ok(false);
        }
        clock.sleep(POLL_EVERY);
    }
    Ok(true)
}

/// Waits for a round while the primary still accepts writes, so that the last round is short.
fn catch_up(primary: &Masters, cell: u32) -> anyhow::Result<()> {
    let mut request = pb::AwaitRoundRequest { cells: vec![cell], ..Default::default() };
    let is_done = poll("waiting for the mirror to catch up", || {
        let reply = admin::call_leader(primary, &request)?;
        request.token = reply.token;
        Ok(reply.done)
    })?;
    ensure!(is_done, "the mirror has not caught up, and nothing was changed: see `mooseng mirror status`");
    Ok(())
}

/// Waits until the old primary names `cell` as the primary. Fails if the promotion was aborted or overtaken.
fn await_handover(primary: &Masters, cell: u32) -> anyhow::Result<()> {
    let is_done = poll("waiting for the mounts to flush and for the last round", || {
        let reply = admin::call_leader(primary, &pb::GetRoleRequest {}).context(
            "the promotion continues or aborts once the primary has a leader: see `mooseng mirror status`",
        )?;
        let role = reply.role.unwrap_or_default();
        // `successor` names the mirror while its planned promotion is under way.
        if role.primary == cell || role.successor == cell {
            return Ok(role.primary == cell);
        }
        ensure!(
            role.primary == u32::from(primary.cell().raw()),
            "cell {} was promoted meanwhile",
            role.primary
        );
        let why = if reply.failure.is_empty() { "see `mooseng events`" } else { &reply.failure };
        bail!("the promotion was aborted, and the primary accepts writes again: {}", output::printable(why))
    })?;
    ensure!(is_done, "the promotion is still under way: see `mooseng mirror status`");
    Ok(())
}

/// Waits until the mirror is the primary and accepts writes.
fn await_takeover(mirror: &Masters, cell: u32, generation: u64) -> anyhow::Result<()> {
    let pending =
        "the promotion is logged, and takes effect when the mirror completes it: see `mooseng mirror status`";
    let is_done = poll("waiting for the mirror to take over", || {
        let role =
            admin::call_leader(mirror, &pb::GetRoleRequest {}).context(pending)?.role.unwrap_or_default();
        // Of two promotions, the one with the greater pair of generation and cell is in force.
        let is_superseded = (role.generation, role.primary) > (generation, cell) && role.primary != cell;
        ensure!(!is_superseded, "cell {} was promoted meanwhile, and is the primary", role.primary);
        Ok(role.primary == cell && !role.read_only)
    })?;
    ensure!(is_done, pending);
    Ok(())
}
