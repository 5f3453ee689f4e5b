//! `mooseng cell`: creates, shows and removes cells, the directories that have their own Raft groups.

mod change;
pub(super) mod removal;
pub(super) mod request;
pub(super) mod rounds;
mod shared;
mod sharing;
pub(super) mod show;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Cell subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum CellCommand {
    /// Make a new or empty directory a cell, and wait until it is active
    Create(change::CreateArgs),
    /// Add a region to a shared directory
    Add(shared::AddArgs),
    /// List the cells, also while the root cell has no leader
    List(show::ListArgs),
    /// Show a cell and its masters
    Show(show::ShowArgs),
    /// Remove an empty cell, which leaves an ordinary directory, or a region of a shared directory
    Remove(removal::RemoveArgs),
}

pub(crate) fn run(target: &Target, command: &CellCommand) -> anyhow::Result<ExitCode> {
    match command {
        CellCommand::Create(args) => change::create(target, args),
        CellCommand::Add(args) => shared::add(target, args),
        CellCommand::List(args) => show::list(target, args),
        CellCommand::Show(args) => show::show(target, args),
        CellCommand::Remove(args) => change::remove(target, args),
    }?;
    Ok(ExitCode::SUCCESS)
}
