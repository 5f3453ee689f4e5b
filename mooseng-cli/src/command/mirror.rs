//! `mooseng mirror`: keeps read-only copies of a cell in other regions, and promotes them.
//!
//! A cell and its mirrors are attached at one *junction*, a directory of the root cell. The one that accepts writes is
//! the *primary*. A mirror receives the primary's changes in *rounds*.

mod change;
mod promote;
mod status;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use mooseng_protocol::pb;

use crate::admin::{self, Cells};
use crate::{Target, output};

/// Mirror subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum MirrorCommand {
    /// Add a read-only copy of a cell in another region
    Add(change::AddArgs),
    /// Show each mirror's recovery point, progress and last error
    Status(status::StatusArgs),
    /// Change a mirror's bandwidth limit or interval
    Set(change::SetArgs),
    /// Remove a mirror and its copy of the files
    Remove(change::RemoveArgs),
    /// Make a mirror the cell that accepts writes
    Promote(promote::PromoteArgs),
}

pub(crate) fn run(target: &Target, command: &MirrorCommand) -> anyhow::Result<ExitCode> {
    match command {
        MirrorCommand::Add(args) => change::add(target, args),
        MirrorCommand::Status(args) => status::run(target, args),
        MirrorCommand::Set(args) => change::set(target, args),
        MirrorCommand::Remove(args) => change::remove(target, args),
        MirrorCommand::Promote(args) => promote::run(target, args),
    }?;
    Ok(ExitCode::SUCCESS)
}

/// The arguments of every command that changes a mirror.
#[derive(Debug, Args)]
struct MirrorArgs {
    /// The cell's directory, on a mount or from the file system root
    path: PathBuf,
    /// The mirror's region
    #[arg(long)]
    region: String,
    /// Check the request, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl MirrorArgs {
    /// Returns the junction, and its cell in the region.
    fn find<'a>(&self, cells: &'a Cells) -> anyhow::Result<(&'a pb::Junction, &'a pb::CellInfo)> {
        let junction = junction_at(cells, &self.path)?;
        let region = self.region.trim();
        let cell = cells.map.cells.iter().find(|cell| cell.junction == junction.id && cell.region == region);
        let missing =
            || format!("{} has no mirror in region {region:?}: see `mooseng mirror status`", shown(junction));
        Ok((junction, cell.with_context(missing)?))
    }
}

fn shown(junction: &pb::Junction) -> String {
    output::printable(&output::raw_name(&junction.path))
}

fn refuse_shared(junction: &pb::Junction) -> anyhow::Result<()> {
    ensure!(
        junction.kind() != pb::JunctionKind::Shared,
        "{} is a shared directory, which has no mirrors: use `mooseng cell add DIR --region REGION`, `mooseng cell remove DIR --region REGION` and `mooseng cell list`",
        shown(junction)
    );
    Ok(())
}

/// Returns the junction whose own directory is at a typed path.
fn junction_at<'a>(cells: &'a Cells, typed: &Path) -> anyhow::Result<&'a pb::Junction> {
    let literal = admin::from_root(cells, typed)?;
    let unescaped = output::unescape(&literal);
    let Some(junction) = cells.junction_at(&literal).or_else(|| cells.junction_at(&unescaped)) else {
        return Err(cells.absent(format!(
            "{} is not a cell, and only cells have mirrors: create one with `mooseng cell create DIR`, and copy the files into it",
            output::path(typed)
        )));
    };
    refuse_shared(junction)?;
    ensure!(
        junction.path == literal || junction.path == unescaped,
        "{} is inside a cell, which is mirrored as a whole: name {}",
        output::path(typed),
        shown(junction)
    );
    Ok(junction)
}
