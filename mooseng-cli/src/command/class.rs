//! `mooseng class`: manages storage classes and checks whether they can be fulfilled.

mod definition;
mod exchange;
mod explain;
mod import;
mod list;
pub(crate) mod put;
mod remove;
pub(crate) mod view;

use std::process::ExitCode;

use clap::Subcommand;

use crate::Target;

/// Storage class subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ClassCommand {
    /// List all classes and whether the online servers can fulfil them
    List(list::ListArgs),
    /// Show one class and how the online servers meet each of its goals
    Show(list::ShowArgs),
    /// Create a class
    Create(put::CreateArgs),
    /// Change a class for all objects that use it; omitted options keep their values
    Change(put::ChangeArgs),
    /// Remove an unused class
    Remove(remove::RemoveArgs),
    /// Explain where a new chunk of a file, or of a new file in a directory, would be placed
    Explain(explain::ExplainArgs),
    /// Print all classes in the format that `import` reads
    Export(exchange::ExportArgs),
    /// Create the classes defined in a file: all of them, or none
    Import(import::ImportArgs),
}

pub(crate) fn run(target: &Target, command: &ClassCommand) -> anyhow::Result<ExitCode> {
    match command {
        ClassCommand::List(args) => list::list(target, args),
        ClassCommand::Show(args) => list::show(target, args),
        ClassCommand::Create(args) => put::create(target, args),
        ClassCommand::Change(args) => put::change(target, args),
        ClassCommand::Remove(args) => remove::run(target, args),
        ClassCommand::Explain(args) => explain::run(target, args),
        ClassCommand::Export(args) => exchange::export(target, args),
        ClassCommand::Import(args) => import::import(target, args),
    }
}
