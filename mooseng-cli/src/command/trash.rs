//! `mooseng trash`: manages deleted files and directories that can still be restored.

mod contents;
mod list;
mod purge;
mod restore;
mod restorer;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Trash subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// List deleted files and directories with their deletion and expiry times
    List(list::ListArgs),
    /// Restore deleted files, and directories with their contents
    Restore(restore::RestoreArgs),
    /// Delete files and directories from the trash now to free their space
    Purge(purge::PurgeArgs),
}

pub(crate) fn run(target: &Target, command: &TrashCommand) -> anyhow::Result<ExitCode> {
    match command {
        TrashCommand::List(args) => list::run(target, args),
        TrashCommand::Restore(args) => restore::run(target, args),
        TrashCommand::Purge(args) => purge::run(target, args),
    }
}
