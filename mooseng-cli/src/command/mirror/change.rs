//! `mooseng mirror add`, `set` and `remove`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::{CellId, time};
use serde::Serialize;

use super::{MirrorArgs, junction_at, shown};
use crate::admin::{self, Cells};
use crate::command::cell::removal::confirm;
use crate::command::cell::request::{master_numbers, wait_while};
use crate::command::cell::rounds::RoundSettings;
use crate::command::cell::show::Summary;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    which: MirrorArgs,
    /// The voters, by name or number [default: up to three masters of the region]
    #[arg(long, value_name = "MASTER", value_delimiter = ',')]
    masters: Vec<String>,
    #[command(flatten)]
    settings: RoundSettings,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    which: MirrorArgs,
    #[command(flatten)]
    settings: RoundSettings,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    which: MirrorArgs,
    /// Destroy the mirror even if it or the primary does not answer, or if it has files in lost+found
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

#[derive(Serialize)]
struct Changed<'a> {
    schema: u32,
    dry_run: bool,
    notes: &'a [String],
    #[serde(flatten)]
    cell: Summary,
    bandwidth_limit: Option<u64>,
    interval_ms: u64,
}

/// Prints the result. `done` completes a sentence about the mirror.
fn print(
    which: &MirrorArgs,
    junction: &pb::Junction,
    info: &pb::CellInfo,
    notes: &[String],
    done: &str,
) -> anyhow::Result<()> {
    if which.json {
        return output::json(&Changed {
            schema: 1,
            dry_run: which.dry_run,
            notes,
            cell: Summary::new(&junction.path, info),
            bandwidth_limit: Some(info.bandwidth_limit).filter(|limit| *limit > 0),
            interval_ms: info.interval_ms,
        });
    }
    let region = output::printable(&info.region);
    output::line(&format!("the mirror of {} in {region} (cell {}) {done}", shown(junction), info.cell));
    for note in notes {
        output::note(&output::printable(note));
    }
    Ok(())
}

fn describe_rounds(info: &pb::CellInfo) -> String {
    let every = time::show(Duration::from_millis(info.interval_ms));
    match info.bandwidth_limit {
        0 => format!("a round every {every}, without a bandwidth limit"),
        limit => format!("a round every {every}, at up to {}/s", output::bytes(limit)),
    }
}

pub(super) fn add(
    target: &Target,
    AddArgs { which, masters: voters, settings }: &AddArgs,
) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let masters = cells.masters(CellId::ROOT);
    let junction = junction_at(&cells, &which.path)?;
    let request = pb::AddMirrorRequest {
        junction: junction.id,
        region: which.region.trim().to_owned(),
        masters: master_numbers(&masters, voters)?,
        bandwidth_limit: settings.bandwidth,
        interval_ms: settings.interval_ms(),
        dry_run: which.dry_run,
        member: false,
    };
    let reply = admin::call_leader(&masters, &request)?;
    let map = if which.dry_run {
        reply.cells
    } else {
        admin::call_leader(&masters, &pb::ListCellsRequest { current: true })?.cells
    };
    let is_new = |cell: &pb::CellInfo| cell.junction == junction.id && cell.region == request.region;
    let mut info = map.into_iter().find(is_new).context("the mirror was removed meanwhile")?;
    let voters = Summary::new(&junction.path, &info).voters();
    if !which.dry_run {
        info = wait_while(&masters, info.cell, pb::CellPhase::Creating)?
            .context("the mirror was removed meanwhile")?;
        ensure!(
            info.phase() != pb::CellPhase::Creating,
            "the mirror is still being created, which needs all of {voters}: check them, or give up with `mooseng mirror remove DIR --region REGION`"
        );
    }
    let done = if which.dry_run { "would be added" } else { "was added" };
    print(
        which,
        junction,
        &info,
        &reply.notes,
        &format!("{done}, with the voters {voters} and {}", describe_rounds(&info)),
    )?;
    if !which.dry_run && !which.json {
        output::note("mounts use the mirror after its first round: see `mooseng mirror status`");
    }
    Ok(())
}

pub(super) fn set(target: &Target, SetArgs { which, settings }: &SetArgs) -> anyhow::Result<()> {
    if settings.bandwidth.is_none() && settings.interval.is_none() {
        return Err(crate::exit::Exit::Usage.error(anyhow::anyhow!("give --bandwidth, --interval or both")));
    }
    let cells = Cells::open(target)?;
    let (junction, info) = which.find(&cells)?;
    let request = pb::SetMirrorRequest {
        cell: info.cell,
        bandwidth_limit: settings.bandwidth,
        interval_ms: settings.interval_ms(),
        dry_run: which.dry_run,
    };
    let reply = admin::call_leader(&cells.masters(CellId::ROOT), &request)?;
    let info = reply.cells.first().context("the leader has named no cell")?;
    let verb = if which.dry_run { "would have" } else { "has" };
    print(which, junction, info, &reply.notes, &format!("{verb} {}", describe_rounds(info)))
}

pub(super) fn remove(target: &Target, RemoveArgs { which, force, yes }: &RemoveArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let masters = cells.masters(CellId::ROOT);
    let (junction, info) = which.find(&cells)?;
    ensure!(
        junction.primary != info.cell,
        "the cell in that region is the primary of {}: promote a mirror first, or remove all mirrors and then use `mooseng cell remove DIR`",
        shown(junction)
    );
    let request = |dry_run| pb::RemoveCellRequest { cell: info.cell, force: *force, dry_run };
    if *force && !which.dry_run && !yes {
        // A dry run comes first, so that the user is not asked to confirm a request that the leader refuses.
        admin::call_leader(&masters, &request(true))?;
        confirm(&Summary::new(&junction.path, info))?;
    }
    let reply = admin::call_leader(&masters, &request(which.dry_run))?;
    print(which, junction, info, &reply.notes, if which.dry_run { "would be removed" } else { "was removed" })
}
