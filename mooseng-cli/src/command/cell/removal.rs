//! The arguments of `mooseng cell remove`, and the question before a removal destroys data.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use anyhow::{anyhow, ensure};
use clap::Args;

use super::show::Summary;
use crate::exit::Exit;
use crate::output;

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
