//! The forms of `mooseng cell create`, `add` and `remove` for shared directories.
//!
//! A shared directory can be written in several regions. It has one cell in each of them, which is called a *member*.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_protocol::health::leading_report;
use mooseng_protocol::pb;
use mooseng_types::CellId;
use serde::Serialize;

use super::removal::{RemoveArgs, ask};
use super::request::{master_numbers, wait_while};
use super::rounds::RoundSettings;
use super::show::Summary;
use crate::admin::{self, Cells, Masters};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The shared directory, on a mount or from the file system root
    path: PathBuf,
    /// The region of the new member
    #[arg(long)]
    region: String,
    /// The voters, by name or number [default: up to three masters of the region]
    #[arg(long, value_name = "MASTER", value_delimiter = ',')]
    masters: Vec<String>,
    #[command(flatten)]
    settings: RoundSettings,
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
    cells: Vec<Summary>,
}

/// The members that a command has changed.
struct Outcome<'a> {
    path: &'a [u8],
    cells: &'a [pb::CellInfo],
    notes: &'a [String],
    dry_run: bool,
}

impl Outcome<'_> {
    /// Prints JSON, or for each member a line with its title and the text that `done` returns.
    fn print(&self, json: bool, done: impl Fn(&Summary) -> String) -> anyhow::Result<()> {
        let cells: Vec<_> = self.cells.iter().map(|info| Summary::new(self.path, info)).collect();
        if json {
            return output::json(&Changed { schema: 1, dry_run: self.dry_run, notes: self.notes, cells });
        }
        for (info, cell) in self.cells.iter().zip(&cells) {
            output::line(&format!("{} {}", title(self.path, info), done(cell)));
        }
        for note in self.notes {
            output::note(&output::printable(note));
        }
        Ok(())
    }

    fn print_created(&self, json: bool) -> anyhow::Result<()> {
        let done = if self.dry_run { "would be created" } else { "is active" };
        self.print(json, |cell| format!("{done}, with the voters {}", cell.voters()))
    }
}

fn shown(path: &[u8]) -> String {
    output::printable(&output::raw_name(path))
}

fn title(path: &[u8], info: &pb::CellInfo) -> String {
    format!("the member of {} in {} (cell {})", shown(path), output::printable(&info.region), info.cell)
}

/// Waits until a new member is active.
fn activated(masters: &Masters, path: &[u8], new: &pb::CellInfo) -> anyhow::Result<pb::CellInfo> {
    let info = wait_while(masters, new.cell, pb::CellPhase::Creating)?
        .with_context(|| format!("{} was removed meanwhile", title(path, new)))?;
    ensure!(
        info.phase() != pb::CellPhase::Creating,
        "{} is still being created, which needs all voters of all new members: see `mooseng cell list`, or give up with `mooseng cell remove {}`",
        title(path, new),
        info.cell
    );
    Ok(info)
}

pub(super) fn create(masters: &Masters, request: &pb::CreateCellRequest, json: bool) -> anyhow::Result<()> {
    let pb::ChangeCellsReply { mut cells, notes } = admin::call_leader(masters, request)?;
    if !request.dry_run {
        for cell in &mut cells {
            *cell = activated(masters, &request.path, cell)?;
        }
    }
    Outcome { path: &request.path, cells: &cells, notes: &notes, dry_run: request.dry_run }
        .print_created(json)
}

/// Returns the shared junction whose own directory is at a typed path.
fn junction_at<'a>(cells: &'a Cells, typed: &Path) -> anyhow::Result<&'a pb::Junction> {
    let literal = admin::from_root(cells, typed)?;
    let junction = cells.junction_of(typed)?;
    let Some(junction) = junction.filter(|junction| junction.kind() == pb::JunctionKind::Shared) else {
        return Err(cells.absent(format!(
            "{} is not a shared directory: other cells gain a region with `mooseng mirror add DIR --region REGION`, and lose it with `mooseng mirror remove DIR --region REGION`",
            output::path(typed)
        )));
    };
    ensure!(
        junction.path == literal || junction.path == output::unescape(&literal),
        "{} is inside a shared directory: name {}",
        output::path(typed),
        shown(&junction.path)
    );
    Ok(junction)
}

pub(super) fn add(target: &Target, args: &AddArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let masters = cells.masters(CellId::ROOT);
    let junction = junction_at(&cells, &args.path)?;
    let request = pb::AddMirrorRequest {
        junction: junction.id,
        region: args.region.trim().to_owned(),
        masters: master_numbers(&masters, &args.masters)?,
        bandwidth_limit: args.settings.bandwidth,
        interval_ms: args.settings.interval_ms(),
        dry_run: args.dry_run,
        member: true,
    };
    let pb::ChangeCellsReply { mut cells, mut notes } = admin::call_leader(&masters, &request)?;
    if !args.dry_run {
        let all = admin::call_leader(&masters, &pb::ListCellsRequest { current: true })?.cells;
        let new = all.iter().find(|cell| cell.junction == junction.id && cell.region == request.region);
        cells = vec![activated(&masters, &junction.path, new.context("the member was removed meanwhile")?)?];
        notes.push("mounts use the member after its first round: see `mooseng cell list`".into());
    }
    Outcome { path: &junction.path, cells: &cells, notes: &notes, dry_run: args.dry_run }
        .print_created(args.json)
}

/// Returns the shared junction that a removal is for, with the members to remove; `None` for another kind of cell.
pub(super) fn selected<'a>(
    cells: &'a Cells,
    args: &RemoveArgs,
) -> anyhow::Result<Option<(&'a pb::Junction, Vec<pb::CellInfo>)>> {
    let found = cells.find(&args.which)?;
    let is_shared = |junction: &&pb::Junction| junction.kind() == pb::JunctionKind::Shared;
    let junction = cells.junction(found).filter(is_shared);
    let is_number = args.which.to_str().is_some_and(|text| text.parse::<u16>().is_ok());
    if junction.is_none() && args.region.is_none() {
        return Ok(None);
    }
    ensure!(
        !is_number || args.region.is_none(),
        "--region needs the path of a shared directory, not a cell's number"
    );
    let junction = match junction {
        Some(junction) if is_number => junction,
        _ => junction_at(cells, &args.which)?,
    };
    let all = || cells.map.cells.iter().filter(|cell| cell.junction == junction.id);
    // `--region` names that region's member, a number names that cell, and a path alone names all members.
    let is_named = |cell: &&pb::CellInfo| match &args.region {
        Some(region) => cell.region == region.trim(),
        None => !is_number || cell.cell == u32::from(found.raw()),
    };
    let named: Vec<_> = all().filter(is_named).cloned().collect();
    ensure!(
        !named.is_empty(),
        "{} has no member in that region: see `mooseng cell list`",
        shown(&junction.path)
    );
    ensure!(
        args.region.is_none() || all().count() > 1,
        "that region has the only copy of {}: omit --region to remove the directory",
        shown(&junction.path)
    );
    // If no member has become active yet, removing any of them removes all.
    let is_being_created = all().all(|cell| cell.phase() == pb::CellPhase::Creating);
    Ok(Some((junction, if is_being_created { all().cloned().collect() } else { named })))
}

/// Removes some members of a directory, or all. Without `--force` no change is lost, and the last member must be empty.
pub(super) fn remove(
    cells: &Cells,
    junction: &pb::Junction,
    members: &[pb::CellInfo],
    args: &RemoveArgs,
) -> anyhow::Result<()> {
    let masters = cells.masters(CellId::ROOT);
    let path = &junction.path[..];
    let removes_all =
        cells.map.cells.iter().filter(|cell| cell.junction == junction.id).count() == members.len();
    let request =
        |info: &pb::CellInfo, dry_run| pb::RemoveCellRequest { cell: info.cell, force: args.force, dry_run };
    let must_be_empty = removes_all && !args.force;
    for info in members.iter().filter(|member| must_be_empty && member.phase() != pb::CellPhase::Creating) {
        let report = leading_report(info).with_context(|| format!("{} has no leader, so it may have files: start its masters, or destroy the directory with --force", title(path, info)))?;
        // An empty cell has one inode, its root directory.
        ensure!(report.inodes <= 1, "{}", not_empty(path, info));
    }
    // New members depend on older ones, so they go first: those that are being created, and then the newest.
    let mut order: Vec<_> = members.iter().rev().collect();
    order.sort_by_key(|member| member.phase() != pb::CellPhase::Creating);
    let first = *order.first().context("the directory has no member")?;
    // A dry run reveals a refusal before the user is asked to confirm.
    admin::call_leader(&masters, &request(first, true))?;
    if args.force && !args.dry_run && !args.yes {
        let fullest = members
            .iter()
            .max_by_key(|member| leading_report(member).map(|report| report.inodes))
            .unwrap_or(first);
        ask(&if removes_all {
            format!("{} in all its regions, with {}", shown(path), Summary::new(path, fullest).contents())
        } else {
            format!("{} with its trash and the changes that no other member has", title(path, first))
        })?;
    }
    if !args.dry_run {
        for info in order {
            admin::call_leader(&masters, &request(info, false))?;
            if let Some(left) = wait_while(&masters, info.cell, pb::CellPhase::Removing)? {
                bail!(why_kept(cells, path, &left)?);
            }
        }
    }
    let notes = Vec::from_iter(
        (!removes_all).then(|| "the region can return only as a new, empty member".to_owned()),
    );
    let done = if args.dry_run { "would be removed" } else { "was removed" };
    Outcome { path, cells: members, notes: &notes, dry_run: args.dry_run }
        .print(args.json, |_| done.to_owned())
}

fn not_empty(path: &[u8], info: &pb::CellInfo) -> String {
    format!(
        "{} is not empty: it has {}, including its trash and open files; delete them and run `mooseng --cell {} trash purge --all`, or destroy them with --force",
        title(path, info),
        Summary::new(path, info).contents(),
        info.cell
    )
}

/// Explains why a member is still there after an attempt at removal.
fn why_kept(cells: &Cells, path: &[u8], left: &pb::CellInfo) -> anyhow::Result<String> {
    let title = title(path, left);
    if left.phase() == pb::CellPhase::Removing {
        return Ok(format!(
            "{title} has not answered yet; it will be removed if that loses no change: see `mooseng cell list`"
        ));
    }
    // A member without peers is the last one, which is kept only if it is not empty.
    if leading_report(left)
        .and_then(|report| report.shared.as_ref())
        .is_some_and(|shared| shared.peers.is_empty())
    {
        return Ok(not_empty(path, left));
    }
    let leader = cells.masters(CellId::from_raw(left.cell.try_into()?));
    let failure =
        admin::call_leader(&leader, &pb::GetRoleRequest {}).map(|reply| reply.failure).unwrap_or_default();
    let why = if failure.is_empty() { "it may have changes that no other member has" } else { &failure };
    Ok(format!(
        "{title} was not removed: {}; try again, or discard its changes with --force",
        output::printable(why)
    ))
}
