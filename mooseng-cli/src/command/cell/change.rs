//! `mooseng cell create` and `mooseng cell remove`. Each logs a request, and then waits for the masters to complete it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::CellId;
use serde::Serialize;

use super::removal::{RemoveArgs, confirm};
use super::request::{master_numbers, wait_while};
use super::rounds::RoundSettings;
use super::shared;
use super::show::{Summary, path_of};
use crate::admin::{self, Cells};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// A new or empty directory, on a mount or from the file system root
    path: PathBuf,
    /// The region that holds the cell's voters and chunks
    #[arg(long)]
    region: Option<String>,
    /// Make it writable in several regions, which merge their changes in the background
    #[arg(long, requires = "regions", conflicts_with_all = ["region", "masters"])]
    shared: bool,
    /// The 2 to 8 regions of a shared directory
    #[arg(long, value_name = "REGION", value_delimiter = ',', requires = "shared")]
    regions: Vec<String>,
    #[command(flatten)]
    settings: RoundSettings,
    /// The voters, by name or number [default: up to three masters of the region]
    #[arg(long, value_name = "MASTER", value_delimiter = ',')]
    masters: Vec<String>,
    /// Check the request and show the voters, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Changed<'a> {
    schema: u32,
    dry_run: bool,
    notes: &'a [String],
    #[serde(flatten)]
    cell: &'a Summary,
}

pub(super) fn create(target: &Target, args: &CreateArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let masters = cells.masters(CellId::ROOT);
    let path = namespace_path(&cells, &args.path)?;
    let request = pb::CreateCellRequest {
        path: path.clone().into(),
        regions: args.region.iter().chain(&args.regions).map(|region| region.trim().to_owned()).collect(),
        masters: master_numbers(&masters, &args.masters)?,
        dry_run: args.dry_run,
        shared: args.shared,
        bandwidth_limit: args.settings.bandwidth,
        interval_ms: args.settings.interval_ms(),
    };
    if args.shared {
        return shared::create(&masters, &request, args.json);
    }
    let reply = admin::call_leader(&masters, &request)?;
    let mut info = reply.cells.first().context("the leader has named no cell")?.clone();
    if !args.dry_run {
        let new = Summary::new(&path, &info);
        let title = new.title();
        let voters = new.voters();
        info = wait_while(&masters, info.cell, pb::CellPhase::Creating)?
            .with_context(|| format!("{title} was removed meanwhile"))?;
        ensure!(
            info.phase() != pb::CellPhase::Creating,
            "{title} is still being created, which needs all of {voters}: check them, or give up with `mooseng cell remove {}`",
            info.cell
        );
    }
    let cell = Summary::new(&path, &info);
    if args.json {
        return output::json(&Changed { schema: 1, dry_run: args.dry_run, notes: &reply.notes, cell: &cell });
    }
    let done = if args.dry_run { "would be created" } else { "is active" };
    output::line(&format!("{} {done}, with the voters {}", cell.title(), cell.voters()));
    for note in &reply.notes {
        output::note(&output::printable(note));
    }
    Ok(())
}

/// Converts a typed path. A relative one must be on a mount.
fn namespace_path(cells: &Cells, typed: &Path) -> anyhow::Result<Vec<u8>> {
    admin::paths::require_anchored(typed)?;
    admin::from_root(cells, typed)
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    if !is_cell_number(&args.which) {
        admin::OnLocalPath::Note.check(&args.which)?;
    }
    if let Some((junction, members)) = shared::selected(&cells, args)? {
        return shared::remove(&cells, junction, &members, args);
    }
    let masters = cells.masters(CellId::ROOT);
    let info = exactly(&cells, &args.which)?;
    let path = path_of(&cells.map, info);
    let cell = Summary::new(path, info);
    let request = |dry_run| pb::RemoveCellRequest { cell: info.cell, force: args.force, dry_run };
    if args.force && !args.dry_run && !args.yes {
        // A dry run comes first, so that the user is not asked to confirm a request that the leader refuses.
        admin::call_leader(&masters, &request(true))?;
        confirm(&cell)?;
    }
    let reply = admin::call_leader(&masters, &request(args.dry_run))?;
    if !args.dry_run
        && let Some(remaining) = wait_while(&masters, info.cell, pb::CellPhase::Removing)?
    {
        let title = cell.title();
        if remaining.phase() == pb::CellPhase::Removing {
            bail!("{title} does not answer; it will be removed if it is empty when it has a leader again");
        }
        bail!(
            "{title} is not empty: it has {}, including its trash and open files; delete them and run `mooseng --cell {} trash purge --all`, or destroy them with --force",
            Summary::new(path, &remaining).contents(),
            remaining.cell
        );
    }
    if args.json {
        return output::json(&Changed { schema: 1, dry_run: args.dry_run, notes: &reply.notes, cell: &cell });
    }
    let done = if args.dry_run { "would be removed" } else { "was removed" };
    let lost = if args.force { format!(", with {}", cell.contents()) } else { String::new() };
    output::line(&format!("{} {done}{lost}", cell.title()));
    Ok(())
}

/// Whether the user has named a cell by its number, and not by its directory.
fn is_cell_number(word: &Path) -> bool {
    word.to_str().is_some_and(|word| word.parse::<u16>().is_ok())
}

/// Finds the cell to remove. A path below a cell's directory must not stand for the whole cell.
fn exactly<'a>(cells: &'a Cells, word: &Path) -> anyhow::Result<&'a pb::CellInfo> {
    let info = cells.info(cells.find(word)?).context("the cluster has no cells")?;
    if !is_cell_number(word) {
        let typed = admin::from_root(cells, word)?;
        let path = path_of(&cells.map, info);
        ensure!(
            typed == path || output::unescape(&typed) == path,
            "{} is inside {}: name the cell's own directory",
            output::path(word),
            Summary::new(path, info).title()
        );
    }
    Ok(info)
}
