//! `mooseng chunk`: the chunks of files and their copies.

mod list;
mod matrix;
mod quarantine;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Chunk subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ChunkCommand {
    /// Count chunks by goal and number of live copies
    Matrix(matrix::MatrixArgs),
    /// List the chunks in a condition, with their files and copies
    List(list::ListArgs),
    /// Show one chunk with its file and copies
    Show(list::ShowArgs),
    /// Manage quarantined copies
    #[command(subcommand)]
    Quarantine(quarantine::QuarantineCommand),
}

pub(crate) fn run(target: &Target, command: &ChunkCommand) -> anyhow::Result<ExitCode> {
    match command {
        ChunkCommand::Matrix(args) => matrix::run(target, args),
        ChunkCommand::List(args) => list::list(target, args),
        ChunkCommand::Show(args) => list::show(target, args),
        ChunkCommand::Quarantine(command) => quarantine::run(target, command),
    }
}
