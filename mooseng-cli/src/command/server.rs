//! `mooseng server`: lists chunkservers and changes their mode.

pub(super) mod drain;
mod list;
mod maintenance;
mod remove;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Chunkserver subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// List all chunkservers and whether each is safe to remove
    List(list::ListArgs),
    /// Move all copies off a chunkserver so that it can be removed
    Drain(drain::DrainArgs),
    /// Let a chunkserver be offline for a while without re-replicating its copies
    Maintenance(maintenance::MaintenanceArgs),
    /// Unregister a permanently stopped chunkserver that holds no copies
    #[command(alias = "forget")]
    Remove(remove::RemoveArgs),
}

pub(crate) fn run(target: &Target, command: &ServerCommand) -> anyhow::Result<ExitCode> {
    match command {
        ServerCommand::List(args) => list::run(target, args),
        ServerCommand::Drain(args) => drain::run(target, args),
        ServerCommand::Maintenance(args) => maintenance::run(target, args),
        ServerCommand::Remove(args) => remove::run(target, args),
    }
}
