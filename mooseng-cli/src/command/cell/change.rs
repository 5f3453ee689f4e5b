//! `mooseng cell create` and `mooseng cell remove`. Each logs a request, and then waits for the masters to complete it.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::CellId;
use serde::Serialize;

use super::shared;
use super::show::{Summary, path_of};
use crate::admin::{self, Cells, Masters};
use crate::command::mirror::Settings;
use crate::exit::Exit;
use crate::output::Progress;
use crate::{Target, output};

/// How long the masters get to complete a change.
const TIMEOUT: Duration = Duration::from_secs(70);
const POLL_EVERY: Duration = Duration::from_millis(100);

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
    settings: Settings,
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

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command line flags")]
pub(crate) struct RemoveArgs {
    /// The cell's number or its directory, on a mount or from the file system root
    #[arg(value_name = "CELL")]
    pub(super) which: PathBuf,
    /// Remove only this region's member of a shared directory, once another member has its changes
    #[arg(long)]
    pub(super) region: Option<String>,
    /// Destroy the cell even if it has no leader, or files or changes that no other cell has
    #[arg(long)]
    pub(super) force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    /// Check the request, without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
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

pub(crate) fn master_numbers(masters: &Masters, words: &[String]) -> anyhow::Result<Vec<u64>> {
    if words.is_empty() {
        return Ok(Vec::new());
    }
    let status = admin::cluster_status(masters)?;
    let number = |word: &String| {
        let master = status.find(&status.master_word(word.trim())?);
        Ok(master.with_context(|| format!("no master is called {word:?}: see `mooseng cluster status`"))?.id)
    };
    words.iter().map(number).collect()
}

/// Waits until a cell has left a phase, or for [`TIMEOUT`]. Returns the cell, or `None` if it is gone.
pub(crate) fn wait_while(
    masters: &Masters,
    cell: u32,
    phase: pb::CellPhase,
) -> anyhow::Result<Option<pb::CellInfo>> {
    let clock = SystemClock::default();
    let _progress = Progress::new("waiting for the cell's masters", "");
    loop {
        let map = admin::call_leader(masters, &pb::ListCellsRequest { current: true })?;
        let info = map.cells.into_iter().find(|info| info.cell == cell);
        if info.as_ref().is_none_or(|info| info.phase() != phase) || clock.monotonic() >= TIMEOUT {
            return Ok(info);
        }
        clock.sleep(POLL_EVERY);
    }
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    if args.which.to_str().is_none_or(|word| word.parse::<u16>().is_err()) {
        admin::Namesake::Note.check(&args.which)?;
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
        admin::call_leader(&masters, &request(true))?;
        confirm(&cell)?;
    }
    let reply = admin::call_leader(&masters, &request(args.dry_run))?;
    if !args.dry_run
        && let Some(left) = wait_while(&masters, info.cell, pb::CellPhase::Removing)?
    {
        let title = cell.title();
        if left.phase() == pb::CellPhase::Removing {
            bail!("{title} does not answer; it will be removed if it is empty when it has a leader again");
        }
        bail!(
            "{title} is not empty: it has {}, including its trash and open files; delete them and run `mooseng --cell {} trash purge --all`, or destroy them with --force",
            Summary::new(path, &left).contents(),
            left.cell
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

/// Finds the cell to remove. A path below a cell's directory must not stand for the whole cell.
fn exactly<'a>(cells: &'a Cells, word: &Path) -> anyhow::Result<&'a pb::CellInfo> {
    let info = cells.info(cells.find(word)?).context("the cluster has no cells")?;
    if word.to_str().is_none_or(|word| word.parse::<u16>().is_err()) {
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

pub(crate) fn confirm(cell: &Summary) -> anyhow::Result<()> {
    ask(&format!("{} with {}", cell.title(), cell.contents()))
}

/// Asks whether to destroy something.
pub(super) fn ask(what: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(Exit::Usage.error(anyhow!("--force destroys {what}: confirm with --yes")));
    }
    output::note(&format!("destroy {what}? This cannot be undone. [y/N]"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was removed");
    Ok(())
}
