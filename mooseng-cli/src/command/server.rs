//! `mooseng server`: lists chunkservers and changes their mode.

mod drain;
mod forget;
mod list;
mod maintenance;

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
    /// Unregister a permanently removed chunkserver on which no chunk has a copy
    Forget(forget::ForgetArgs),
}

pub(crate) fn run(target: &Target, command: &ServerCommand) -> anyhow::Result<ExitCode> {
    match command {
        ServerCommand::List(args) => list::run(target, args),
        ServerCommand::Drain(args) => drain::run(target, args),
        ServerCommand::Maintenance(args) => maintenance::run(target, args),
        ServerCommand::Forget(args) => forget::run(target, args),
    }
}
